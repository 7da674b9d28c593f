//! The engine's event loop: waits for inputs, hands each to the part that it concerns, and then runs a pass.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quorate_core::{NodeId, ShardId};
use quorate_proto::convert::decisions;
use quorate_proto::v1;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use super::connections::Generation;
use super::topology_watch::{SwitchNode, TopologyReport};
use super::{Engine, Event};

/// An input of the engine other than a queued command or a response.
enum RareInput {
    Close(Option<oneshot::Sender<()>>),
    Event(Event),
    Report(Box<TopologyReport>),
    Timer,
}

impl Engine {
    pub(super) async fn run(mut self) {
        let far = Duration::from_secs(24 * 3600);
        let timer = tokio::time::sleep(far);
        tokio::pin!(timer);
        while !self.poll_shutdown() {
            let wake = self.next_timer.unwrap_or_else(|| Instant::now() + far);
            if timer.deadline() != wake {
                timer.as_mut().reset(wake);
                self.rare_inputs.set();
            }
            let has_commands = poll_fn(|cx| self.poll_inputs(cx, timer.as_mut())).await;
            if has_commands && std::mem::take(&mut self.decided) > 1 {
                // Callers that were woken together tend to return together. Let them run, so that they share frames.
                tokio::task::yield_now().await;
                self.drain_wakeups();
            }
            self.run_pass();
        }
    }

    /// Handles a bounded number of inputs, so that one pass serves them all. Returns whether callers have queued
    /// commands, or `Pending` if there was no input.
    fn poll_inputs(&mut self, cx: &mut Context<'_>, timer: Pin<&mut Sleep>) -> Poll<bool> {
        let mut received = std::mem::take(&mut self.received);
        self.connections.poll_streams(cx, &mut received);
        let has_responses = !received.is_empty();
        for (node, generation, response) in received.drain(..) {
            match response {
                Ok(answer) => self.on_response(node, generation, &answer),
                Err(why) => self.on_broken(node, generation, why),
            }
        }
        self.received = received;
        let has_rare_input = self.poll_rare_input(cx, timer).map(|input| self.on_rare_input(input)).is_ready();
        if let Poll::Ready(Some(shard)) = self.wakeup_rx.poll_recv(cx) {
            self.on_queued(shard);
            self.drain_wakeups();
            return Poll::Ready(true);
        }
        if has_responses || has_rare_input { Poll::Ready(false) } else { Poll::Pending }
    }

    fn poll_rare_input(&mut self, cx: &Context<'_>, timer: Pin<&mut Sleep>) -> Poll<RareInput> {
        self.rare_inputs.poll(cx, |cx| {
            if self.closing.is_none()
                && let Poll::Ready(request) = self.close.poll_recv(cx)
            {
                Poll::Ready(RareInput::Close(request))
            } else if let Poll::Ready(Some(event)) = self.events.poll_recv(cx) {
                Poll::Ready(RareInput::Event(event))
            } else if let Poll::Ready(Some(report)) = self.reports.poll_recv(cx) {
                Poll::Ready(RareInput::Report(Box::new(report)))
            } else {
                timer.poll(cx).map(|()| RareInput::Timer)
            }
        })
    }

    fn on_rare_input(&mut self, input: RareInput) {
        match input {
            RareInput::Close(request) => self.start_closing(request),
            RareInput::Event(Event::Dialed(node, generation, Ok(frames))) => {
                self.connections.opened(node, generation, frames);
                self.all_dirty = true;
            }
            RareInput::Event(Event::Dialed(node, generation, Err(why))) => self.on_broken(node, generation, why),
            RareInput::Event(Event::PolicyMissing) => self.stale_topology.report_missing_policy(),
            RareInput::Event(Event::Stalled(address)) => {
                if self.stale_topology.may_switch(Instant::now()) {
                    drop(self.switch_node.try_send(SwitchNode::Stalled(Some(address))));
                }
            }
            RareInput::Report(report) => self.on_report(*report),
            RareInput::Timer => {}
        }
    }

    fn on_response(&mut self, node: NodeId, generation: Generation, answer: &v1::FrameAnswer) {
        self.connections.on_response(node, generation);
        self.cluster_change.clear();
        self.stale_topology.on_response(answer, self.switch_timeout);
        self.decided = self.decided.saturating_add(decisions(answer));
        let shard = ShardId(answer.shard);
        self.dirty.push(shard);
        self.last_response = Instant::now();
        let (senders, mut ctx) = self.senders_and_context(self.last_response);
        if let Some(sender) = senders.get_mut(&shard) {
            sender.on_response(node, answer, &mut ctx);
        }
    }

    fn drain_wakeups(&mut self) {
        while let Ok(shard) = self.wakeup_rx.try_recv() {
            self.on_queued(shard);
        }
    }

    fn on_queued(&mut self, shard: ShardId) {
        if let Some(sender) = self.senders.get_mut(&shard) {
            sender.on_queued();
            self.dirty.push(shard);
        }
    }
}
