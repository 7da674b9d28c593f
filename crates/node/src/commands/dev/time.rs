//! Keeps the shards' time at this machine's clock.
//!
//! A laptop's virtual machine is often paused for hours, and its clock is then stepped forward. A production cluster
//! leaves the jump to its operator, because it ends bans and request IDs early. A development cluster has no operator.

use std::convert::Infallible;
use std::time::Duration;

use quorate_client::admin::Admin;

use crate::commands::report::print_notice;

/// Interval at which the shards are asked for their lag.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Makes the shards' time jump whenever it is behind the clock.
pub(super) async fn follow_clock(admin: Admin) -> Infallible {
    loop {
        // The call fails while a shard has no leader, and is repeated in any case.
        if let Ok(advance) = admin.advance_time().await
            && advance.shards > 0
        {
            let seconds = advance.longest.as_secs();
            print_notice(format!("dev: the clock was stepped forward, so the shards' time has jumped by {seconds} s"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
