//! Converts between the calls of the services and the commands in frames.

use std::collections::BTreeMap;

use quorate_core::{Cost, Fingerprint, Micros, PolicyDefs, PolicyId, ShardCommand};

use super::from_us;
use crate::convert::{FramePacker, LimitRef};
use crate::v1;

/// Packs one shard's part of a check, or of a reservation if it has a `ttl`. Each limit comes with its policy and the units
/// to ask for. A reservation is peeked at as a check.
pub fn pack_check(
    limits: &[(PolicyId, &v1::CallerLimit, u64)],
    ttl: Option<Micros>,
    peek: bool,
    max_delay: Option<Micros>,
) -> FramePacker {
    let refs = Vec::from_iter(limits.iter().map(|&(policy, limit, cost)| LimitRef {
        policy,
        key: limit.key.as_bytes(),
        cost: Cost::new(cost).unwrap_or(Cost::MAX),
    }));
    let mut packer = FramePacker::default();
    match ttl {
        Some(ttl) if !peek => packer.reserve(0, &refs, ttl, max_delay),
        _ => packer.check(0, &refs, peek, max_delay),
    }
    packer.supply(limits.iter().map(|(_, limit, _)| limit.options()));
    packer
}

/// Packs an adjustment under `policy`.
pub fn pack_adjustment(policy: PolicyId, call: &v1::LimitsAdjustRequest) -> FramePacker {
    let mut packer = FramePacker::default();
    packer.adjust(0, policy, call.key.as_bytes(), call.units);
    packer.supply([call.options()].into_iter());
    packer
}

/// Packs a block of `key`.
pub fn pack_block(policy: PolicyId, key: &str, duration_us: u64) -> FramePacker {
    let mut packer = FramePacker::default();
    packer.block(0, policy, key.as_bytes(), from_us(duration_us));
    packer
}

/// Adds to `commands` the text of the keys whose policies record usage. `texts` has the keys by their table hashes.
pub fn with_recorded_keys(
    commands: Vec<(u32, ShardCommand)>,
    texts: &BTreeMap<u64, impl AsRef<[u8]>>,
    policies: &PolicyDefs,
) -> Vec<(u32, ShardCommand)> {
    if !policies.records_usage() {
        return commands;
    }
    let text = |policy, key: Fingerprint| {
        if policies.get(policy)?.record_usage { texts.get(&key.table).map(AsRef::as_ref) } else { None }
    };
    commands.into_iter().map(|(place, command)| (place, command.named(text))).collect()
}

/// Returns the call of `Requests` that equals a check. No split can divide its keys, so its record needs no layout.
pub fn content_of(
    command: &ShardCommand,
    texts: &BTreeMap<u64, impl AsRef<[u8]>>,
    policies: &PolicyDefs,
) -> Option<v1::LimitsCheckRequest> {
    let command = command.unwrapped().as_check()?;
    let check = command.check();
    if check.peek || check.limits.iter().any(|limit| limit.key.ring != check.limits[0].key.ring) {
        return None;
    }
    let mut limits = Vec::with_capacity(check.limits.len());
    for (at, limit) in check.limits.iter().enumerate() {
        // The shard refuses a policy that it lacks, whatever the digest.
        let policy = policies.get(limit.policy).map(|policy| policy.name.clone()).unwrap_or_default();
        let key = std::str::from_utf8(texts.get(&limit.key.table)?.as_ref()).ok()?;
        limits.push(v1::CallerLimit::new(policy, key.to_owned(), Some(limit.cost.get()), command.options(at)));
    }
    let max_delay_us = check.max_delay.map(|delay| delay.0.unsigned_abs());
    Some(v1::LimitsCheckRequest { limits, max_delay_us, ..Default::default() })
}
