//! The output of `quorate reserve`, `quorate settle` and `quorate refund`.

use serde::Serialize;

use crate::human::{count, time};
use crate::output::View;
use crate::views::check::CheckView;

/// The decision on a reservation, with its handle if it is allowed.
#[derive(Debug, Serialize)]
pub(crate) struct ReserveView {
    #[serde(flatten)]
    pub(crate) decision: CheckView,
    #[serde(flatten)]
    pub(crate) handle: Option<HandleView>,
}

#[derive(Debug, Serialize)]
pub(crate) struct HandleView {
    pub(crate) handle: String,
    pub(crate) expires_us: i64,
}

impl View for ReserveView {
    fn table(&self) -> String {
        let mut text = self.decision.table();
        if let Some(HandleView { handle, expires_us }) = &self.handle
            && self.decision.ended.is_none()
        {
            text += &format!("settle or refund it before {} with this handle:\n{handle}\n", time(*expires_us));
        }
        text
    }
}

/// The number of limits that a settlement has changed, and the state of the one with the least remaining.
#[derive(Debug, Serialize)]
pub(crate) struct SettleView {
    pub(crate) changed: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) remaining: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) used: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reset_after_us: Option<u64>,
}

impl View for SettleView {
    fn table(&self) -> String {
        let left = self.remaining.zip(self.limit).map(|(left, of)| format!("; {} of {} left", count(left), count(of)));
        format!("settled; {}{}\n", changes(self.changed), left.unwrap_or_default())
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct RefundView {
    pub(crate) changed: usize,
}

impl View for RefundView {
    fn table(&self) -> String {
        format!("refunded; {}\n", changes(self.changed))
    }
}

fn changes(limits: usize) -> String {
    match limits {
        0 => "no limit changed".to_owned(),
        1 => "1 limit changed".to_owned(),
        _ => format!("{limits} limits changed"),
    }
}
