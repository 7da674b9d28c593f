//! Shard logs of versions 5 to 7, as seeds: request IDs and their attempts, corrections, floors, resizes, splits and
//! forfeited fractions.

use quorate_core::policy::file::parse_file;
use quorate_core::{
    Assignment, AttemptStep, Charge, Check, CheckKind, CommandList, Cost, Floor, HashRange, IdempotencyKey, Index,
    Limit, LimitOptions, Micros, PolicyDefs, PolicyId, PolicyVersion, Receipt, RecordClass, RecordOptions, Resize,
    Retention, Shard, ShardCommand, ShardEntry, ShardId, ShardVersion, Stamp, Term, TimeLag,
};
use quorate_law::log_generator::replacement;
use quorate_law::subject::{assign, fingerprint, key_text};

const POLICY: PolicyId = PolicyId(1);
const NOW: Stamp = Stamp(1_000_000);
const TTL: Micros = Micros(60_000_000);

/// A log, whose indexes start at 1, and the shard that has applied it.
pub(super) struct Log {
    pub(super) entries: Vec<ShardEntry>,
    pub(super) shard: Shard,
}

impl Log {
    fn new(version: ShardVersion) -> Log {
        let mut log = Log { entries: Vec::new(), shard: Shard::new(ShardId(1), HashRange::WHOLE) };
        log.append(ShardEntry::Upgrade(version));
        log.install(1, "");
        log
    }

    /// Applies `entry`, and returns the receipt of its first command.
    fn append(&mut self, entry: ShardEntry) -> Option<Receipt> {
        let index = Index(self.entries.len() as u64 + 1);
        let applied = self.shard.apply_log_entry(Term(1), index, &entry, true).expect("the entry is valid");
        self.entries.push(entry);
        Some(applied.groups.first()?.first()?.receipt)
    }

    fn run(&mut self, command: ShardCommand) -> Receipt {
        let entry = ShardEntry::batch(self.shard.version(), NOW, [CommandList::of([command])]);
        self.append(entry).expect("a command has an answer")
    }

    /// Runs `command` under the request ID `id`.
    fn run_once(&mut self, id: u8, command: ShardCommand, edit: impl FnOnce(&mut RecordOptions)) -> Receipt {
        let mut options = RecordOptions::new("token:shop");
        edit(&mut options);
        let key = IdempotencyKey::new([id; 16], [id; 16], Retention::key_for(TTL));
        self.run(command.once(key).expect("the command can be wrapped").with_record_options(options))
    }

    /// Runs `command` as the follow-up of `grant`.
    fn correct(&mut self, grant: &Receipt, command: ShardCommand) {
        let mut options = RecordOptions::new("token:shop");
        options.follow(grant);
        let key = IdempotencyKey::of_follow_up(grant, [9; 16], NOW.saturating_add(TTL));
        self.run(command.once(key).expect("the command can be wrapped").with_record_options(options));
    }

    fn install(&mut self, version: u64, plan_numbers: &str) {
        let text = format!(
            "policy = [{{ name = 'p', algorithm = 'fixed_window', limit = 100, calendar = 'day', escrow = '20%' }}]
            plan = [{{ name = 'pro', limits.p = {{ {plan_numbers} }} }}]"
        );
        let def = parse_file(&text, "seed").expect("the file is valid").defs.remove(0).with_id(POLICY);
        let change = replacement(&PolicyDefs::new(PolicyVersion(version), [def]));
        self.append(ShardEntry::Policies { stamp: NOW, change });
    }
}

fn check(key: usize, kind: CheckKind, options: &[LimitOptions]) -> ShardCommand {
    let limits = [Limit { policy: POLICY, key: fingerprint(0, key), cost: Cost::ONE }].into();
    ShardCommand::from_check(Check { limits, ..Check::default() }, kind, options)
}

fn requests(version: ShardVersion) -> Log {
    let mut log = Log::new(version);
    log.run(Resize { generation: 0, bounds: [1 << 20; 4] }.into());
    let charge = Charge { policy: POLICY, key: fingerprint(0, 0), cost: Cost::ONE, mark: None };

    let grant = log.run_once(1, check(0, CheckKind::Reserve(TTL), &[]), |options| options.reserve = Some(TTL));
    let actual = [Cost::new(3).expect("the cost is valid")].into();
    let settle =
        ShardCommand::Settle { receipt: grant.position(), at: NOW, ttl: TTL, charges: [charge].into(), actual };
    log.correct(&grant, settle);

    let grant = log.run_once(2, check(0, CheckKind::Check, &[]), |options| options.reserve = Some(TTL));
    let refund = ShardCommand::Refund { receipt: grant.position(), at: NOW, charges: [charge].into() };
    log.correct(&grant, refund.clone());
    log.run_once(3, refund, |options| options.class = RecordClass::Release);

    let floor = LimitOptions { floor: Floor::from_parts(99, 300_000), ..LimitOptions::default() };
    log.run_once(4, check(0, CheckKind::Check, &[floor]), |options| options.provisional = true);
    let fixed = LimitOptions { is_fixed: true, ..LimitOptions::default() };
    log.run_once(5, check(1, CheckKind::Reserve(TTL), &[fixed]), |options| options.skips_denial = true);

    if version.rules().time_lag {
        log.append(ShardEntry::Lag(TimeLag::between(NOW, NOW.saturating_add(TTL))));
    }
    // The split comes last, so that the snapshot has its unfinished sweep of the records.
    log.append(ShardEntry::Split { stamp: NOW, child: ShardId(2), at: u64::MAX });
    log
}

/// Returns a log in which a forfeit follows two keys into another window. Only one of them has state.
fn fractions() -> Log {
    let mut log = Log::new(ShardVersion::V5);
    for key in 0..2 {
        log.run(assign(key, Some(Assignment::new(key_text(key), "pro")), false));
    }
    log.run(check(0, CheckKind::Check, &[]));
    log.append(ShardEntry::OpenEscrowFor { stamp: NOW, policies: vec![POLICY] });
    log.append(ShardEntry::Forfeit { stamp: NOW });
    log.install(2, "window = '7d'");
    log
}

/// Returns a log with each step of an attempt, and a rollback.
fn attempts() -> Log {
    let mut log = Log::new(ShardVersion::V7);
    for (id, step) in [(1, AttemptStep::Hold(1)), (1, AttemptStep::HoldOrMoveOn(2)), (2, AttemptStep::Hold(3))] {
        log.run_once(id, check(0, CheckKind::Check, &[]), |options| options.attempt = Some(step));
    }
    for (id, step) in [(1, AttemptStep::GiveUp(1)), (2, AttemptStep::GiveUp(3)), (2, AttemptStep::Supersede(NOW))] {
        let mut options = RecordOptions::new("token:shop");
        options.attempt = Some(step);
        let key = IdempotencyKey::new([id; 16], [id; 16], Retention::key_for(TTL));
        log.run(ShardCommand::claim(key).with_record_options(options));
    }

    let grant = log.run(check(1, CheckKind::Check, &[]));
    let charge = Charge { policy: POLICY, key: fingerprint(0, 1), cost: Cost::ONE, mark: None };
    log.run(ShardCommand::Refund { receipt: grant.position(), at: NOW, charges: [charge].into() }.into_rollback());
    log
}

pub(super) fn logs() -> [(&'static str, Log); 4] {
    [
        ("requests-5", requests(ShardVersion::for_cluster(5))),
        ("requests-6", requests(ShardVersion::for_cluster(6))),
        ("fractions", fractions()),
        ("attempts", attempts()),
    ]
}
