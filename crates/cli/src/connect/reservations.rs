//! Reservations, and the corrections that take their handles.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::{Charge, Fallback, Limit, RequestId};
use quorate_core::Amounts;

use super::checks::{check_view, validated};
use super::clients::client;
use crate::exit::Failure;
use crate::global::Global;
use crate::human::micros;
use crate::views::reservation::{HandleView, RefundView, ReserveView, SettleView};

/// Reserves `limits` with a handle, so that the reservation outlasts this process.
pub(crate) async fn reserve(
    global: &Global,
    limits: Vec<Limit<'_>>,
    ttl: Duration,
    id: Option<RequestId>,
) -> Result<ReserveView, Failure> {
    validated(limits.iter().cloned().collect())?;
    let client = client(global).await?;
    let mut request = client.reserve_all(limits).ttl(ttl).with_handle();
    if let Some(id) = id {
        request = request.request_id(id);
    }
    let reserved = request.deadline(global.timeout).on_unavailable(Fallback::FailClosed).await;
    client.close().await;
    let reservation = reserved?;
    let handle = reservation.handle().map(|handle| HandleView {
        handle: handle.text.clone(),
        expires_us: handle.expires_at.duration_since(UNIX_EPOCH).map_or(0, micros) as i64,
    });
    Ok(ReserveView { decision: check_view(reservation.decision(), false), handle })
}

pub(crate) async fn settle(global: &Global, handle: &str, amounts: Amounts) -> Result<SettleView, Failure> {
    let client = client(global).await?;
    let settled = Box::pin(client.settle(handle, amounts).deadline(global.timeout).outcome()).await;
    client.close().await;
    let settled = settled?;
    Ok(SettleView {
        changed: settled.changed,
        limit: settled.limit,
        remaining: settled.remaining,
        used: settled.used,
        reset_after_us: settled.used.map(|_| micros(settled.reset_after)),
    })
}

pub(crate) async fn refund(global: &Global, handle: &str) -> Result<RefundView, Failure> {
    let client = client(global).await?;
    let changed = client.refund(Charge::from_handle(handle)).deadline(global.timeout).await;
    client.close().await;
    Ok(RefundView { changed: changed? })
}
