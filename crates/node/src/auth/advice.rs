//! Advice about callers' credentials: tokens that are about to expire, and known callers that are being refused.
//!
//! A refusal is no outage, so no fallback covers it: a service whose token expires fails every check.
//!
//! Invariants:
//! - Only credentials that this cluster issued are remembered, so an unknown caller cannot cause advice.
//! - Advice holds no text that a caller chose in its call.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use quorate_core::{Micros, Stamp};
use quorate_proto::v1::{self, NodeProblem};
use tokio::time::Instant;

use crate::caps;
use crate::control::{ControlState, Token};
use crate::mutex::locked;

const TOKEN_EXPIRING: &str = "token_expiring";
pub(crate) const CREDENTIALS_REFUSED: &str = "credentials_refused";
/// The principal of advice that is about several.
pub(crate) const SEVERAL_PRINCIPALS: &str = "*";

/// The reason why a known caller is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    TokenExpired,
    TokenRevoked,
    CertificateRevoked,
    Role,
    Patterns,
}

impl Cause {
    /// Returns the cause in words, and its remedy.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Cause::TokenExpired => {
                ("its token has expired", "create a token with `quorate token create`, and give it to the caller")
            }
            Cause::TokenRevoked => (
                "its token was revoked, or replaced after it had expired",
                "give the caller a valid token, or stop it if it should have no access",
            ),
            Cause::CertificateRevoked => (
                "its certificate was revoked",
                "give the caller a certificate with a new key, or stop it if it should have no access",
            ),
            Cause::Role => (
                "its role does not allow its calls",
                "the caller's error names the role that it needs: give it such credentials, or correct its calls",
            ),
            Cause::Patterns => (
                "it uses a policy outside its patterns",
                "the caller's error names the policy: give it credentials that cover that, or correct the name",
            ),
        }
    }

    /// Returns the time for which refusals must have gone on. A single forbidden call is a slip, not a broken service.
    fn threshold(self) -> Duration {
        if matches!(self, Cause::Role | Cause::Patterns) { caps::FORBIDDEN_ADVICE_DELAY } else { Duration::ZERO }
    }
}

/// The refusals of one principal for one cause, none of them further apart than [`caps::RECENT_CALL_WINDOW`].
#[derive(Debug)]
struct Refusals {
    first: Instant,
    last: Instant,
    count: u64,
    address: Option<IpAddr>,
}

#[derive(Debug)]
struct TokenUse {
    /// Kept because the control state forgets the name of a revoked token.
    name: String,
    last: Instant,
}

/// The tokens that this node has seen, and the known callers that it has refused.
#[derive(Debug, Default)]
pub(super) struct Callers {
    tokens: Mutex<BTreeMap<u64, TokenUse>>,
    refused: Mutex<BTreeMap<(String, Cause), Refusals>>,
}

fn is_recent(time: Instant) -> bool {
    time.elapsed() < caps::RECENT_CALL_WINDOW
}

/// Makes room for one more entry, by dropping the one that was `last` active longest ago.
fn evict<K: Ord + Clone, V>(table: &mut BTreeMap<K, V>, capacity: usize, last: impl Fn(&V) -> Instant) {
    if table.len() >= capacity
        && let Some(oldest) = table.iter().min_by_key(|(_, value)| last(value)).map(|(key, _)| key.clone())
    {
        table.remove(&oldest);
    }
}

impl Callers {
    /// Records that a call or an open stream has presented `token`.
    pub(super) fn note_use(&self, token: &Token) {
        let mut tokens = locked(&self.tokens);
        if let Some(known) = tokens.get_mut(&token.info.id) {
            known.last = Instant::now();
            return;
        }
        evict(&mut tokens, caps::REMEMBERED_TOKENS, |known| known.last);
        tokens.insert(token.info.id, TokenUse { name: token.info.name.clone(), last: Instant::now() });
    }

    /// Returns the principal of the revoked token `id`. Its name is known only if this node has seen it before.
    pub(super) fn revoked_principal(&self, id: u64, state: &ControlState) -> String {
        let mut tokens = locked(&self.tokens);
        // After a restore, another token can have the ID.
        match tokens.get_mut(&id).filter(|_| state.tokens.get(id).is_none()) {
            Some(known) => {
                known.last = Instant::now();
                format!("token:{}", known.name)
            }
            None => format!("the token with ID {id}"),
        }
    }

    /// Records that a call of `principal` from `address` was refused.
    pub(super) fn note_refusal(&self, principal: String, cause: Cause, address: Option<IpAddr>) {
        let (key, now) = ((principal, cause), Instant::now());
        let mut refused = locked(&self.refused);
        if let Some(refusals) = refused.get_mut(&key).filter(|refusals| is_recent(refusals.last)) {
            *refusals = Refusals { first: refusals.first, last: now, count: refusals.count + 1, address };
            return;
        }
        evict(&mut refused, caps::REFUSED_CALLERS, |refusals| refusals.last);
        refused.insert(key, Refusals { first: now, last: now, count: 1, address });
    }

    /// Returns advice on the callers that this node is refusing, those with the most refusals first.
    pub(super) fn advice_on_refusals(&self) -> Vec<NodeProblem> {
        let refused = locked(&self.refused);
        let mut lasting = Vec::from_iter(refused.iter().filter(|((_, cause), refusals)| {
            is_recent(refusals.last) && refusals.last.duration_since(refusals.first) >= cause.threshold()
        }));
        lasting.sort_by_key(|(_, refusals)| std::cmp::Reverse(refusals.count));
        let advice = lasting.into_iter().map(|((principal, cause), refusals)| {
            let (why, remedy) = cause.describe();
            let calls = if refusals.count == 1 { "1 call".to_owned() } else { format!("{} calls", refusals.count) };
            let from = refusals.address.map(|address| format!(" from {address}")).unwrap_or_default();
            let ago = refusals.last.elapsed().as_secs();
            let summary = format!("it refuses {principal}, because {why} ({calls}, the last{from} {ago}s ago)");
            about(principal, NodeProblem::new(CREDENTIALS_REFUSED, summary, remedy))
        });
        bounded(advice, CREDENTIALS_REFUSED, "more callers are refused", "see the lines `refused a call` in its log")
    }

    /// Returns advice on the tokens that expire soon after `now`, the earliest first.
    ///
    /// All nodes have the same tokens, so only the control group's leader reports one that has no successor. A token
    /// that has one is reported by the nodes at which it is still in use.
    pub(super) fn advice_on_expiry(&self, state: &ControlState, now: Stamp, is_leader: bool) -> Vec<NodeProblem> {
        let mut expiring = Vec::from_iter(state.tokens.iter().filter(|token| expires_soon(token, now)));
        if expiring.is_empty() {
            return Vec::new();
        }
        expiring.sort_by_key(|token| token.info.expires_us);
        let mut last_expiry: BTreeMap<&str, i64> = BTreeMap::new();
        for v1::TokenInfo { name, expires_us, .. } in state.tokens.iter().map(|token| &token.info) {
            let last = last_expiry.entry(name).or_default();
            *last = (*last).max(if *expires_us == 0 { i64::MAX } else { *expires_us });
        }
        let advice = expiring.into_iter().filter_map(|token| {
            let v1::TokenInfo { id, name, expires_us, .. } = &token.info;
            let (left, at) = (rounded(expires_us - now.0), quorate_tls::format_time(expires_us / 1_000_000));
            let summary = format!("token:{name} (ID {id}) expires in {left}, at {at}");
            let revoke = format!("`quorate token revoke {name} --id {id}`");
            let (summary, remedy) = if last_expiry[name.as_str()] > *expires_us {
                locked(&self.tokens).get(id).filter(|known| is_recent(known.last))?;
                let remedy = format!("give its callers the newer token of that name, and then run {revoke}");
                (format!("{summary}, and is still in use"), remedy)
            } else if is_leader {
                let remedy = format!(
                    "no fallback covers refused calls, so run `quorate token create {name} --rotate` with the same \
                     rights, and give the callers the new token. If nobody needs it, run {revoke}"
                );
                (summary, remedy)
            } else {
                return None;
            };
            Some(about(&format!("token:{name}"), NodeProblem::new(TOKEN_EXPIRING, summary, &remedy)))
        });
        bounded(advice, TOKEN_EXPIRING, "more tokens expire soon", "`quorate token ls` lists them")
    }
}

/// Returns whether `token` is within [`caps::TOKEN_EXPIRY_NOTICE`] of its expiry, and in the last quarter of its life.
fn expires_soon(token: &Token, now: Stamp) -> bool {
    let v1::TokenInfo { created_us, expires_us, .. } = token.info;
    let notice = caps::TOKEN_EXPIRY_NOTICE.0.min(expires_us.saturating_sub(created_us) / 4);
    expires_us != 0 && !token.is_expired(now) && expires_us.saturating_sub(now.0) < notice
}

/// Rounds `us` down to whole days, hours, minutes or seconds: the largest unit of which there are at least two.
fn rounded(us: i64) -> Micros {
    let units = [86_400, 3_600, 60].map(|seconds| seconds * 1_000_000);
    let unit = units.into_iter().find(|unit| us >= 2 * unit).unwrap_or(1_000_000);
    Micros((us / unit).max(1) * unit)
}

fn about(principal: &str, advice: NodeProblem) -> NodeProblem {
    NodeProblem { principal: principal.to_owned(), ..advice }
}

/// Returns the first [`caps::ADVISED_PRINCIPALS`] of `advice`, followed by one piece that counts the rest.
fn bounded(mut advice: impl Iterator<Item = NodeProblem>, code: &str, more: &str, remedy: &str) -> Vec<NodeProblem> {
    let mut listed = Vec::from_iter(advice.by_ref().take(caps::ADVISED_PRINCIPALS));
    let rest = advice.count();
    if rest > 0 {
        listed.push(about(SEVERAL_PRINCIPALS, NodeProblem::new(code, format!("{rest} {more}"), remedy)));
    }
    listed
}
