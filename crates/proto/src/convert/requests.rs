//! Request IDs: their validation, and their place in a frame.

use quorate_core::{AttemptStep, Micros, Retention, caps};

use super::Malformed;
use super::frame::checks;
use crate::{IDEMPOTENCY_KEY_BYTES, v1};

/// The bit of `Frame.flags` that marks a check with a request ID, so that a node without them refuses the frame.
pub(super) const HAS_REQUEST: u32 = 64;

#[doc(hidden)]
impl v1::RequestId {
    /// Validates the request ID, and returns the retention of its record.
    pub fn retention(&self) -> Result<Retention, Malformed> {
        if !(1..=IDEMPOTENCY_KEY_BYTES).contains(&self.id.len()) {
            let problem = format!("{} bytes; expected 1 to {IDEMPOTENCY_KEY_BYTES}", self.id.len());
            return Err(Malformed::new("request_id", problem));
        }
        let ttl = self.ttl_us.map_or(caps::IDEMPOTENCY_TTL, |us| Micros(i64::try_from(us).unwrap_or(i64::MAX)));
        if !caps::REQUEST_TTL.contains(&ttl) {
            return Err(Malformed::new("request_ttl", format!("got {ttl}; expected 10 seconds to 24 hours")));
        }
        Ok(Retention::key_for(ttl))
    }

    /// Returns the step that makes the call a holder of its grant, if it has an attempt number.
    pub fn hold(&self) -> Option<AttemptStep> {
        let v1::Attempt { number, moves_on, .. } = self.attempt?;
        Some(if moves_on { AttemptStep::HoldOrMoveOn(number) } else { AttemptStep::Hold(number) })
    }
}

/// Checks that the frame lists a request ID for exactly those checks that have the flag, in their order.
pub(super) fn check_requests(frame: &v1::Frame) -> Result<(), Malformed> {
    let flagged = frame.flags.iter().take(checks(frame)).enumerate().filter(|(_, flags)| *flags & HAS_REQUEST != 0);
    let places = flagged.map(|(at, _)| frame.places.get(at).copied().unwrap_or(at as u32));
    if !places.eq(frame.requests.iter().map(|request| request.place)) {
        return Err(Malformed::new("requests", format!("expected one for each check with flag {HAS_REQUEST}")));
    }
    if frame.session == 0 && !frame.requests.is_empty() {
        return Err(Malformed::new("requests", "allowed only inside a session"));
    }
    Ok(())
}
