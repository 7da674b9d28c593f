//! Handles the frames that arrive at a fake node, and injects the scripted or random faults.

use std::time::Duration;

use quorate_core::{FrameId, ShardId};
use quorate_proto::v1::ErrorCode;
use quorate_proto::{convert, v1};
use tokio::time::sleep;

use super::Nodes;
use super::state::{ClusterState, Responder};
use crate::testing::fake_shard::Commands;
use crate::testing::outcome::FrameOutcome;

impl Nodes {
    /// Handles one frame that arrived at `node`. Returns whether the stream stays open.
    pub(super) fn handle_frame(&self, node: u64, frame: v1::Frame, answers: &Responder) -> bool {
        // A client that changes connections sends an empty frame as a barrier, which a node rejects at once.
        if frame == (v1::Frame { tag: frame.tag, ..v1::Frame::default() }) {
            let error = v1::Error { code: ErrorCode::Invalid.into(), ..Default::default() };
            return send(answers, vec![failed(&frame, error)]);
        }
        let mut state = self.lock();
        if let Some(frames) = &mut state.frames {
            frames.push(frame.clone());
        }
        let (id, commands) = match state.unpack(&frame) {
            Ok(unpacked) => unpacked,
            Err(problem) => {
                state.violations.push(problem);
                return false;
            }
        };
        if state.hung.contains(&node) {
            return true;
        }
        if let Some(&(_, error)) = state.stuck.iter().find(|(replica, _)| *replica == (node, frame.shard)) {
            drop(state);
            return self.serve(error.map_or(FrameOutcome::Lost, FrameOutcome::Refused), frame, id, commands, answers);
        }
        let leader = state.shards.get(&frame.shard).map_or(0, |fake_shard| fake_shard.leader);
        // A follower that passes a frame on to a hung leader is as silent as that leader.
        let awaits_leader = frame.relay && leader != 0 && state.held.is_some();
        if leader != node && !awaits_leader {
            let epoch = state.epoch;
            let error = v1::Error { code: ErrorCode::NotLeader.into(), leader, epoch, ..Default::default() };
            return send(answers, vec![failed(&frame, error)]);
        }
        if let Some(held) = &mut state.held {
            let answers = answers.clone();
            held.push(Box::new(move |nodes| {
                // Ignore send failures: the stream may have closed meanwhile.
                send(&answers, nodes.execute(&frame, id, commands));
            }));
            return true;
        }
        let outcome = match id.is_some() && state.overloaded.contains(&frame.shard) {
            true => FrameOutcome::Refused(ErrorCode::Overloaded),
            false => state.outcome(id.is_some()),
        };
        drop(state);
        self.serve(outcome, frame, id, commands, answers)
    }

    /// Executes and answers a frame as `outcome` prescribes. Returns whether the stream stays open.
    fn serve(
        &self,
        outcome: FrameOutcome,
        frame: v1::Frame,
        id: Option<FrameId>,
        commands: Commands,
        answers: &Responder,
    ) -> bool {
        let run = |commands: Commands| self.execute(&frame, id, commands);
        let refusal = |code: ErrorCode| {
            let error = v1::Error { code: code.into(), message: format!("scripted {code:?}"), ..Default::default() };
            vec![failed(&frame, error)]
        };
        match outcome {
            FrameOutcome::Served => send(answers, run(commands)),
            FrameOutcome::BrokenBefore => false,
            FrameOutcome::BrokenAfter => {
                run(commands);
                false
            }
            FrameOutcome::Refused(code) => send(answers, refusal(code)),
            FrameOutcome::Denounced(code) => {
                run(commands);
                send(answers, refusal(code))
            }
            FrameOutcome::Delayed(wait) => {
                let (nodes, answers) = (self.clone(), answers.clone());
                tokio::spawn(async move {
                    sleep(wait).await;
                    send(&answers, nodes.execute(&frame, id, commands));
                });
                true
            }
            FrameOutcome::AnsweredLate(wait) => {
                send_later(answers, run(commands), wait);
                true
            }
            FrameOutcome::DeniedLate(wait) => {
                send_later(answers, self.deny_unlogged(&frame, &commands), wait);
                true
            }
            FrameOutcome::Swallowed => {
                run(commands);
                true
            }
            FrameOutcome::Lost => true,
            FrameOutcome::Twice => {
                let first = run(commands.clone());
                send(answers, first) && send(answers, run(commands))
            }
            FrameOutcome::Halves(wait) => {
                let (first, second) = halves(commands);
                let stays_open = first.is_empty() || send(answers, run(first));
                send_later(answers, run(second), wait);
                stays_open
            }
            FrameOutcome::HalfThenBroken => {
                let (first, _) = halves(commands);
                if !first.is_empty() {
                    send(answers, run(first));
                }
                false
            }
        }
    }

    /// Serves the held frames and calls in arrival order, and stops holding them.
    pub fn release(&self) {
        let held = self.lock().held.take().unwrap_or_default();
        for execute in held {
            execute(self);
        }
    }

    fn execute(&self, frame: &v1::Frame, id: Option<FrameId>, mut commands: Commands) -> Vec<v1::FrameAnswer> {
        let mut state = self.lock();
        let first_uses = state.screen_requests(frame, &mut commands);
        let ClusterState { shards, forced, clock, .. } = &mut *state;
        let Some(fake_shard) = shards.get_mut(&frame.shard) else { return Vec::new() };
        let mut answers = fake_shard.execute(clock.stamp(), id, commands, forced);
        state.record_requests(frame, first_uses, &mut answers);
        convert::pack_answers(frame.tag, ShardId(frame.shard), &answers).into_vec()
    }

    fn deny_unlogged(&self, frame: &v1::Frame, commands: &Commands) -> Vec<v1::FrameAnswer> {
        let state = self.lock();
        let Some(fake_shard) = state.shards.get(&frame.shard) else { return Vec::new() };
        let answers = fake_shard.deny_unlogged(state.clock.stamp(), commands);
        convert::pack_answers(frame.tag, ShardId(frame.shard), &answers).into_vec()
    }
}

fn halves(mut commands: Commands) -> (Commands, Commands) {
    let second = commands.split_off(commands.len() / 2);
    (commands, second)
}

fn failed(frame: &v1::Frame, error: v1::Error) -> v1::FrameAnswer {
    v1::FrameAnswer { tag: frame.tag, shard: frame.shard, error: Some(error), ..Default::default() }
}

/// Sends responses on a stream. Returns `false` if the stream is closed or full.
fn send(answers: &Responder, all: Vec<v1::FrameAnswer>) -> bool {
    all.into_iter().all(|answer| answers.try_send(Ok(answer)).is_ok())
}

fn send_later(answers: &Responder, all: Vec<v1::FrameAnswer>, wait: Duration) {
    let answers = answers.clone();
    tokio::spawn(async move {
        sleep(wait).await;
        send(&answers, all);
    });
}
