//! Polls the cluster. Each kind of call has its own schedule, so that a slow one does not hold up the others.

use std::cell::RefCell;
use std::time::Duration;

use quorate_client::admin::TopQuery;
use tokio::time::MissedTickBehavior;

use super::state::{State, Timing, Update};
use crate::connect;
use crate::exit::Failure;
use crate::global::Global;
use crate::views::cluster::StatusView;

/// The source of [`Update`]s.
pub(crate) struct Poller<'g> {
    configured: &'g Global,
    /// The options with the endpoints to use: the configured ones, and the nodes of the latest status.
    current: RefCell<Global>,
    timing: Timing,
}

impl<'g> Poller<'g> {
    /// Contacts the cluster, and returns a state with its status. Only this first call is allowed to fail.
    pub(crate) async fn connect(global: &'g Global, timing: Timing) -> Result<(Poller<'g>, State), Failure> {
        let poller = Poller { configured: global, current: RefCell::new(global.clone()), timing };
        let mut state = State::new(timing);
        state.apply(Update::Status(Ok(poller.status().await?)));
        Ok((poller, state))
    }

    /// Measures one interval.
    pub(crate) async fn once(&self, state: &mut State) {
        state.apply(self.activity().await);
        tokio::time::sleep(self.timing.interval).await;
        let count = crate::caps::LISTED_ITEMS as u32;
        let updates = tokio::join!(self.activity(), self.keys(false, count), self.keys(true, count));
        <[Update; 3]>::from(updates).into_iter().for_each(|update| state.apply(update));
    }

    /// Passes the result of each poll to `send`, and never ends.
    pub(super) async fn run(&self, send: impl Fn(Update)) {
        let (interval, keys_interval) = (self.timing.interval, self.timing.keys_interval());
        tokio::join!(
            every(interval, async || send(Update::Status(self.status().await))),
            every(interval, async || send(self.activity().await)),
            every(keys_interval, async || send(self.keys(false, connect::TOP_KEYS_MAX).await)),
            every(keys_interval, async || send(self.keys(true, connect::TOP_KEYS_MAX).await)),
        );
    }

    fn admin(&self) -> Result<quorate_client::admin::Admin, Failure> {
        connect::admin(&self.current.borrow())
    }

    async fn status(&self) -> Result<StatusView, Failure> {
        let status = StatusView::from(Box::pin(self.admin()?.status()).await?);
        if status.in_cluster {
            self.current.replace(connect::with_all_nodes(self.configured, &status));
        }
        Ok(status)
    }

    async fn activity(&self) -> Update {
        Update::Activity(async { Ok(Box::pin(self.admin()?.activity()).await?) }.await)
    }

    async fn keys(&self, denied: bool, count: u32) -> Update {
        let mut query = TopQuery::default();
        (query.denied, query.window, query.count) = (denied, Some(self.timing.window), Some(count));
        let keys = async { Ok(Box::pin(self.admin()?.keys_top(query)).await?) }.await;
        if denied { Update::DeniedKeys(keys) } else { Update::HotKeys(keys) }
    }
}

async fn every(interval: Duration, poll: impl AsyncFn()) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        poll().await;
    }
}
