//! A member's status, metrics, warnings and advice, and the task that monitors its disk.
//!
//! Warnings and advice have a code and a remedy, and are also sent as text. `docs/cli.md` lists the
//! codes. The disk's warnings are built by [`DiskGuard`](crate::node::disk_guard::DiskGuard).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_core::{BudgetStatus, Micros, Stamp};
use quorate_proto::v1::{self, NodeProblem};
use tokio::time::Instant;

use super::RunningMember;
use super::recovery::saved_state;
use crate::clock::lag;
use crate::control::SERVING_VERSION;
use crate::control::placement::pool;
use crate::control::placement::repair::{DISK_FULL, DISK_HUNG};
use crate::disk::Files;
use crate::metrics::{MemberReading, ShardMetrics};
use crate::mutex::locked;
use crate::node::disk_guard::{SyncSample, log_slow_disk, refuses_files};
use crate::node::member_file::MemberFile;
use crate::node::replica::{Replica, status_to_wire};
use crate::node::upgrade::UPGRADE_PENDING;
use crate::raft::{config, snapshots};
use crate::shares::{Pressure, ReplicaShares, Totals};
use crate::{caps, memory};

impl RunningMember {
    /// Returns advice if the shards that this node leads keep fewer totals than `keep_usage` asks for.
    fn dropped_totals(&self) -> Option<v1::NodeProblem> {
        let count: u64 = self.replicas().values().map(Replica::recently_dropped_totals).sum();
        (count > 0).then(|| {
            v1::NodeProblem::new(
                "totals_dropped",
                format!("its shards have dropped {count} old totals of usage before their `keep_usage` had passed, to make space for new ones"),
                "export the usage now, and raise `memory.state_bytes` or shorten `keep_usage`",
            )
        })
    }

    /// Returns the status of this node and its replicas.
    pub(in crate::node) fn status(&self) -> v1::NodeStatus {
        let mut replicas = vec![status_to_wire(0, &self.control.status())];
        replicas.extend(self.replicas().values().map(|replica| replica.status(self.state_bytes())));
        let me = self.identity().node.0;
        let led = replicas.iter().filter(|replica| replica.leader == me);
        let time = led.map(|replica| Stamp(replica.stamp_us)).max();
        let (warnings, state) = (self.warnings(), self.state());
        pool::add_ceilings(&state, self.identity().node, self.state_bytes(), &mut replicas);
        let time_ahead = time.and_then(|time| self.clock().time_ahead_problem(time));
        let pressure = Pressure::of(self.shares());
        let behind = self.time_behind();
        let entries_lost = saved_state::problem(self.metrics.diverged_files.load(Ordering::Relaxed));
        let of_shards = [time_ahead, lag::advice(behind), lag::problem(behind), entries_lost, self.dropped_totals()];
        let advice: Vec<_> = self.advice().chain(of_shards.into_iter().flatten()).chain(pressure.advice()).collect();
        let fitness = Some(self.fitness().status(Instant::now()));
        v1::NodeStatus {
            fitness,
            missing_replicas: missing_replicas(me, state.wanted_replicas(), &replicas),
            id: me,
            state_bytes: self.state_bytes(),
            clock_offset_us: self.clock().status().own_offset_us,
            log_bytes: self.log.usage().bytes,
            replicas,
            warnings: warnings.iter().map(ToString::to_string).collect(),
            advice: advice.iter().map(ToString::to_string).collect(),
            warning_details: warnings,
            advice_details: advice,
            memory_pressure: pressure.listed,
            memory_pressure_unlisted: pressure.unlisted,
            // A node that replaces its former self is listed twice for a while.
            members: state.nodes.values().map(|node| &node.address).collect::<BTreeSet<_>>().len() as u32,
            splits: state.layout(),
            last_backup_us: state.last_backup_us().unwrap_or_default(),
            splitting: state.splits.pending.is_some(),
            stops: self.is_stopping.load(Ordering::Relaxed),
            ..v1::NodeStatus::default()
        }
    }

    /// Returns the longest time by which a shard that this node leads is behind the cluster clock.
    fn time_behind(&self) -> Micros {
        let now = self.clock().now();
        let replicas = self.replicas();
        let led = replicas.values().filter(|replica| replica.group().leads());
        led.map(|replica| replica.lag(now)).max().unwrap_or_default()
    }

    /// Collects the current values for the metrics endpoint.
    pub(in crate::node) fn reading(&self) -> MemberReading {
        self.metrics.time_behind_us.store(self.time_behind().0, Ordering::Relaxed);
        MemberReading {
            status: self.status(),
            policies: self.state().policy_defs().clone(),
            space: locked(&self.disk_guard).space(),
            tally: Arc::clone(&self.metrics),
            log_syncs: self.log.sync_times(),
        }
    }

    /// Returns the memory that each policy and principal holds on this node.
    pub(in crate::node) fn memory_totals(&self) -> Totals {
        Totals::of(self.shares())
    }

    /// Returns the use of the memory budgets of each replica.
    pub(in crate::node) fn budgets(&self) -> Vec<BudgetStatus> {
        self.replicas().values().flat_map(Replica::budgets).collect()
    }

    /// Reads the shares of one replica after the other.
    fn shares(&self) -> impl Iterator<Item = ReplicaShares> {
        let (now, replicas) = (self.clock().now(), Vec::from_iter(self.replicas().values().cloned()));
        replicas.into_iter().map(move |replica| replica.shares(now))
    }

    /// Returns the counters of this node's shards.
    pub(in crate::node) fn shard_metrics(&self) -> Arc<ShardMetrics> {
        Arc::clone(&self.metrics)
    }

    /// Sets whether the node's status reports that it is about to stop.
    pub(in crate::node) fn set_stopping(&self, stops: bool) {
        self.is_stopping.store(stops, Ordering::Relaxed);
    }

    /// Sets whether the node's status reports that DNS caches may hold its previous IP address.
    pub(in crate::node) fn set_dns_stale(&self, is_stale: bool) {
        self.is_dns_stale.store(is_stale, Ordering::Relaxed);
    }

    /// Records why the cluster has not reached the version at which this node serves. Returns whether that is new.
    pub(in crate::node) fn set_upgrade_obstacle(&self, obstacle: &str) -> bool {
        locked(&self.upgrade_obstacle).replace(obstacle.to_owned()).is_none_or(|old| old != obstacle)
    }

    /// Returns the warning of a node that serves nothing, because the cluster version is too low.
    fn upgrade_warning(&self) -> Option<NodeProblem> {
        let state = self.state();
        (state.is_initialized() && !state.is_served()).then(|| {
            let version = state.cluster_version;
            let summary = format!("it serves only from cluster version {SERVING_VERSION} on, but that is {version}");
            let obstacle = locked(&self.upgrade_obstacle);
            NodeProblem::new(
                UPGRADE_PENDING,
                summary,
                obstacle.as_deref().unwrap_or("wait until it has raised the version"),
            )
        })
    }

    /// Returns the problems that make this node unfit. A node with warnings receives no new replicas, and its
    /// leaderships move to other nodes where possible.
    pub(super) fn warnings(&self) -> Vec<NodeProblem> {
        let clock = self.clock().status();
        let skew = clock.own_offset_us;
        let skew = (skew.unsigned_abs() > caps::CLOCK_SKEW_THRESHOLD.0.unsigned_abs()).then(|| {
            let summary = format!("its clock is {:.1} s off the cluster's", skew as f64 / 1e6);
            NodeProblem::new("clock_skew", summary, "check its time synchronization")
        });
        let isolated = clock.estimate.is_cut_off.then(|| {
            NodeProblem::new(
                "isolated",
                "it cannot reach a majority of the voters in time, so leaderships move to other nodes where possible",
                "check its firewall and DNS, or start the other nodes",
            )
        });
        let stops =
            self.is_stopping.load(Ordering::Relaxed).then(|| NodeProblem::new("stopping", "it is about to stop", ""));
        let is_withholding_votes = self.control.is_withholding_votes()
            || self.replicas().values().any(|replica| replica.group().is_withholding_votes());
        let starting = is_withholding_votes
            .then(|| NodeProblem::new("starting", "it has just started and does not vote yet", "wait a second"));
        let dns_stale = self.is_dns_stale.load(Ordering::Relaxed).then(|| {
            let summary = "it has just started, and DNS caches may still hold its previous IP address";
            NodeProblem::new("starting", summary, "wait until its `dns_cache_ms` has passed")
        });
        let starting = dns_stale.or(starting);
        let hung = self.log.is_hung().then(|| {
            NodeProblem::new(DISK_HUNG, "its disk hangs, so it counts toward no quorum", "check or replace the disk")
        });
        let full = self.log.waits_for_space().then(|| {
            let summary = "its log waits for disk space, so it stores no entry and counts toward no quorum";
            NodeProblem::new(DISK_FULL, summary, "free space or inodes on its disk, and it resumes by itself")
        });
        let others = [hung, full, skew, isolated, stops, starting, self.upgrade_warning(), self.fitness().warning()];
        locked(&self.disk_guard).warnings().chain(others.into_iter().flatten()).collect()
    }

    /// Returns configuration problems, and delays that may be no fault. Unlike warnings, they keep no replica away.
    fn advice(&self) -> impl Iterator<Item = NodeProblem> {
        let (state, set) = (self.state(), &self.settings.zone);
        let known = state.nodes.get(&self.identity().node).map(|node| &node.zone);
        let zone = known.filter(|known| !set.is_empty() && set != *known).map(|known| {
            NodeProblem::new(
                "zone_mismatch",
                format!("its `zone` is set to {set:?}, but the cluster recorded {known:?} when it joined"),
                "restore the old setting, or replace the node with one that joins in the new zone",
            )
        });
        let memory = self.replicas().values().any(Replica::has_foreign_bounds).then(|| {
            NodeProblem::new(
                "memory_mismatch",
                "its shards' capacity was set by a node with a different memory budget",
                "set `memory.state_bytes` to the same value on all nodes",
            )
        });
        let low_memory = memory::shortfall(&self.settings, self.env.memory, Some(state.shards.len()));
        let distance = self.fitness().advice_on_distance(config::supported_round_trip(&self.settings.raft));
        let mut fitness = self.fitness().advice(Instant::now());
        let disk = locked(&self.disk_guard);
        fitness.take_if(|advice| disk.warnings().chain(disk.advice()).any(|other| other.code == advice.code));
        zone.into_iter().chain(memory).chain(low_memory).chain(disk.advice()).chain(fitness).chain(distance)
    }

    /// Samples the disk periodically, and fails the node if its data directory was emptied. Transfers all leaderships
    /// once when the disk becomes nearly full; any that come back for lack of a better node are kept.
    pub(super) async fn monitor_disk(self: Arc<Self>) {
        let mut had_space = true;
        while self.log.failed().borrow().is_none() {
            let sample = |files: &dyn Files| {
                let transient = snapshots::transient_bytes(files).unwrap_or_default();
                Ok((MemberFile::exists(files).ok(), files.space().ok(), transient, saved_state::list(files).ok()))
            };
            let (exists, space, transient, saved) = self.env.disk.run(sample).await.unwrap_or_default();
            if let Some(saved) = saved {
                self.metrics.diverged_files.store(saved.len() as u64, Ordering::Relaxed);
            }
            if exists == Some(false) {
                return self.fail(format!(
                    "its data directory was emptied while it ran, so its acknowledged writes are lost: remove it with \
                     `quorate node remove {}`, then start it with `join`",
                    self.identity().node
                ));
            }
            if let Some(space) = space {
                let syncs =
                    SyncSample { slowest: self.log.slowest_sync(), sustained: self.log.sustained_sync_latency() };
                // The log tries again only when it needs the next segment, so its failure may be out of date.
                let is_suspect = self.log.is_out_of_space() && space.free >= caps::DISK_RESERVE_BYTES;
                let is_refusing =
                    is_suspect && self.env.disk.run(|files| Ok(refuses_files(files))).await.is_ok_and(|it| it);
                let (has_space, slow) = {
                    let mut guard = locked(&self.disk_guard);
                    guard.set_refuses_files(is_refusing);
                    guard.record_sample(space, transient, syncs);
                    (guard.has_space(), guard.take_slow_report(Instant::now()))
                };
                if let Some(latency) = slow {
                    log_slow_disk(latency);
                }
                // After a slow sync, keep an idle log measuring until the disk is fast again. Skip this on a full disk,
                // whose last space is needed for purging.
                if has_space
                    && !self.log.is_syncing()
                    && self.log.sync_latency() >= caps::SUSTAINED_SYNC_ADVICE_THRESHOLD
                {
                    self.log.probe_sync();
                }
                if has_space != had_space {
                    let message =
                        if has_space { "the disk has enough free space again" } else { "the disk is nearly full" };
                    tracing::warn!(node = self.identity().node.0, free = space.free, "{message}");
                }
                if std::mem::replace(&mut had_space, has_space) && !has_space {
                    self.transfer_leaderships().await;
                }
            }
            tokio::time::sleep(caps::DISK_CHECK_INTERVAL).await;
        }
    }
}

/// Returns how many more working replicas the shards that node `me` leads would need to have `wanted` each.
fn missing_replicas(me: u64, wanted: usize, replicas: &[v1::ReplicaStatus]) -> u32 {
    let missing = |replica: &v1::ReplicaStatus| {
        let voters = replica.voters.iter().flat_map(|set| &set.nodes);
        let working = BTreeSet::from_iter(voters.filter(|node| !replica.lagging.contains(node)));
        wanted.saturating_sub(working.len()) as u32
    };
    replicas.iter().filter(|replica| replica.shard != 0 && replica.leader == me).map(missing).sum()
}
