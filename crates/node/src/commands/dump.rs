//! `quorated log dump`: prints a stopped node's log as text or JSON Lines, without modifying it.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::PathBuf;

use crate::disk::RealDisk;
use crate::log::dump::{LogDump, Payload, decode_payload};
use crate::log::{Entry, EntryId, Marks};
use clap::{ArgMatches, Args, FromArgMatches as _, ValueEnum};
use quorate_core::text::number::whole_in;
use quorate_core::{CheckKind, GroupId, ShardCommand, ShardEntry, ShardStep};
use serde_json::{Value, json};

use crate::commands::report::Failure;

/// Number of log entries read at a time.
const READ_BATCH_ENTRIES: usize = 256;

/// The arguments of `quorated log dump`.
#[derive(Debug, Args)]
pub(crate) struct DumpArgs {
    /// The stopped node's data directory
    #[arg(long, value_name = "DIR", env = "QUORATE_DATA_DIR", hide_env_values = true)]
    data_dir: PathBuf,
    /// Print only this group: 0 for the control group, or a shard number
    #[arg(long, value_name = "NUMBER", value_parser = whole_in(0..=u32::MAX))]
    group: Option<u32>,
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t, ignore_case = true)]
    output: Format,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One line of text per entry
    #[default]
    Text,
    /// One JSON object per entry
    Jsonl,
}

/// Prints the log.
pub(crate) fn run(matches: &ArgMatches) -> Result<(), Failure> {
    let args = DumpArgs::from_arg_matches(matches).map_err(Failure::usage)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::failed)?;
    let mut out = BufWriter::new(io::stdout().lock());
    match runtime.block_on(dump(&args, &mut out)) {
        Err(Stopped::OutputClosed) | Ok(()) => Ok(()),
        Err(Stopped::Failed(problem)) => Err(Failure::failed(format!("log dump: {problem}"))),
    }
}

/// The reason why the dump ended early.
enum Stopped {
    /// The reader of standard output closed the pipe.
    OutputClosed,
    Failed(String),
}

impl From<io::Error> for Stopped {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::BrokenPipe => Stopped::OutputClosed,
            _ => Stopped::Failed(format!("cannot write to standard output: {error}")),
        }
    }
}

async fn dump(args: &DumpArgs, out: &mut impl Write) -> Result<(), Stopped> {
    let failed = |problem: &dyn std::fmt::Display| Stopped::Failed(problem.to_string());
    let disk = RealDisk::open_read_only(&args.data_dir).await.map_err(|error| failed(&error))?;
    let log = LogDump::open(disk).await.map_err(|error| failed(&error))?;
    let log = log.ok_or_else(|| Stopped::Failed(format!("{} contains no log", args.data_dir.display())))?;
    let mut groups = log.groups();
    groups.retain(|(group, _)| args.group.is_none_or(|wanted| wanted == group.0));
    if let (true, Some(wanted)) = (groups.is_empty(), args.group) {
        return Err(Stopped::Failed(format!("the log has no records of group {wanted}")));
    }
    if args.output == Format::Text {
        writeln!(out, "{}", log.identity())?;
        if log.torn_bytes() > 0 {
            writeln!(out, "the log's last {} bytes are from an interrupted write", log.torn_bytes())?;
        }
    }
    for (group, marks) in groups {
        writeln!(out, "{}", group_line(args.output, group, &marks))?;
        let mut next = marks.first.0;
        loop {
            let entries = log.entries(group, next, READ_BATCH_ENTRIES).await.map_err(|error| failed(&error))?;
            let Some(last) = entries.last() else { break };
            next = last.id.index.0 + 1;
            for entry in entries {
                writeln!(out, "{}", entry_line(args.output, group, entry))?;
            }
        }
    }
    Ok(out.flush()?)
}

fn group_line(format: Format, group: GroupId, marks: &Marks) -> String {
    let id = |id: Option<EntryId>| id.map(|id| json!({ "term": id.term.0, "index": id.index.0 }));
    match format {
        Format::Jsonl => {
            let vote =
                marks.vote.map(|vote| json!({ "term": vote.term.0, "node": vote.node.0, "committed": vote.committed }));
            let (committed, purged, last) = (id(marks.committed), id(marks.purged), id(marks.last));
            json!({ "group": group.0, "vote": vote, "committed": committed, "purged": purged, "last": last })
                .to_string()
        }
        Format::Text => {
            let name = group.shard().map_or("control group".into(), |shard| format!("shard {}", shard.0));
            let id = |id: Option<EntryId>| id.map_or("none".into(), |id| id.to_string());
            let vote = marks.vote.map_or("no vote".into(), |vote| {
                format!(
                    "vote for {} in term {}{}",
                    vote.node,
                    vote.term.0,
                    if vote.committed { " (elected leader)" } else { "" }
                )
            });
            format!(
                "{name}: {vote}; committed {}, purged {}, last {}",
                id(marks.committed),
                id(marks.purged),
                id(marks.last)
            )
        }
    }
}

fn entry_line(format: Format, group: GroupId, entry: Entry) -> String {
    let (id, bytes) = (entry.id, entry.payload.len());
    let decoded = decode_payload(group, entry);
    match format {
        Format::Text => format!("  {id}  {}", summary(decoded.as_ref(), bytes)),
        Format::Jsonl => {
            let mut line = json!({ "group": group.0, "term": id.term.0, "index": id.index.0, "payload_bytes": bytes });
            line["entry"] = detail(decoded.as_ref());
            line.to_string()
        }
    }
}

fn summary(decoded: Result<&Payload, &String>, bytes: usize) -> String {
    match decoded {
        Ok(Payload::Blank) => "blank".into(),
        Ok(Payload::Membership(membership)) => format!("membership {membership}"),
        Ok(Payload::Control(_)) => format!("control command, {bytes} bytes"),
        Ok(Payload::Shard(ShardEntry::Upgrade(version))) => format!("upgrade to version {version}"),
        Ok(Payload::Shard(entry @ ShardEntry::Steps(_))) => {
            format!("{}: {}, {bytes} bytes", steps_label(entry), count(entry))
        }
        Ok(Payload::Shard(ShardEntry::Policies { stamp, change })) => {
            format!("policies of version {} at {}, {bytes} bytes", change.version().0, stamp.0)
        }
        Ok(Payload::Shard(ShardEntry::OpenEscrow { stamp })) => format!("open escrow at {}", stamp.0),
        Ok(Payload::Shard(ShardEntry::OpenEscrowFor { stamp, policies })) => {
            let policies: Vec<String> = policies.iter().map(ToString::to_string).collect();
            format!("open escrow at {} for {}", stamp.0, policies.join(", "))
        }
        Ok(Payload::Shard(ShardEntry::CloseEscrow { sequence })) => format!("close escrow {sequence}"),
        Ok(Payload::Shard(ShardEntry::Forfeit { stamp })) => format!("forfeit at {}", stamp.0),
        Ok(Payload::Shard(ShardEntry::Split { stamp, child, at })) => {
            format!("split at {}: shard {} gets the hashes from {at:016x}", stamp.0, child.0)
        }
        Ok(other) => format!("{other:?}"),
        Err(problem) => format!("cannot be read: {problem}"),
    }
}

fn detail(decoded: Result<&Payload, &String>) -> Value {
    match decoded {
        Ok(Payload::Blank) => json!({ "kind": "blank" }),
        Ok(Payload::Membership(membership)) => {
            let voters: Vec<u64> = membership.voter_ids().map(|node| node.0).collect();
            let learners: Vec<u64> = membership.non_write_voter_ids().map(|node| node.0).collect();
            json!({ "kind": "membership", "voters": voters, "learners": learners })
        }
        Ok(Payload::Control(command)) => json!({ "kind": "control", "hex": hex(command) }),
        Ok(Payload::Shard(ShardEntry::Upgrade(version))) => json!({ "kind": "upgrade", "version": version.get() }),
        Ok(Payload::Shard(entry @ ShardEntry::Steps(_))) => {
            let steps: Vec<Value> = entry.steps().iter().map(step_detail).collect();
            json!({ "kind": "batch", "version": entry.version().get(), "sequence": entry.sequence(), "steps": steps })
        }
        Ok(Payload::Shard(ShardEntry::Policies { stamp, change })) => {
            let (version, change) = (change.version().0, format!("{change:?}"));
            json!({ "kind": "policies", "stamp_us": stamp.0, "policy_version": version, "change": change })
        }
        Ok(Payload::Shard(ShardEntry::OpenEscrow { stamp })) => json!({ "kind": "open_escrow", "stamp_us": stamp.0 }),
        Ok(Payload::Shard(ShardEntry::OpenEscrowFor { stamp, policies })) => {
            let policies: Vec<u32> = policies.iter().map(|policy| policy.0).collect();
            json!({ "kind": "open_escrow", "stamp_us": stamp.0, "policies": policies })
        }
        Ok(Payload::Shard(ShardEntry::CloseEscrow { sequence })) => {
            json!({ "kind": "close_escrow", "sequence": sequence })
        }
        Ok(Payload::Shard(ShardEntry::Forfeit { stamp })) => json!({ "kind": "forfeit", "stamp_us": stamp.0 }),
        Ok(Payload::Shard(ShardEntry::Split { stamp, child, at })) => {
            json!({ "kind": "split", "stamp_us": stamp.0, "child": child.0, "first_hash": format!("{at:016x}") })
        }
        Ok(other) => json!({ "kind": "other", "entry": format!("{other:?}") }),
        Err(problem) => json!({ "kind": "unreadable", "problem": problem }),
    }
}

fn steps_label(entry: &ShardEntry) -> String {
    let steps = entry.steps();
    match (entry.sequence(), steps.first()) {
        (Some(sequence), _) => {
            let early = steps.iter().filter(|step| step.early).count();
            format!("escrowed {sequence}, {early} of {} steps early", steps.len())
        }
        (None, Some(first)) => format!("batch at {}", first.stamp.0),
        (None, None) => "empty batch".to_owned(),
    }
}

fn step_detail(step: &ShardStep) -> Value {
    let frame = step.group.frame.map(|frame| {
        let (session, sequence, lowest) = (frame.session.0, frame.sequence.0, frame.lowest_unanswered.0);
        json!({ "session": session, "sequence": sequence, "lowest_unanswered": lowest })
    });
    let command = |(place, command): &(u32, ShardCommand)| json!({ "place": place, "kind": kind(command), "command": format!("{command:?}") });
    let commands: Vec<Value> = step.group.commands.iter().map(command).collect();
    json!({ "stamp_us": step.stamp.0, "early": step.early, "frame": frame, "commands": commands })
}

/// Lists how often each kind of command occurs in `entry`.
fn count(entry: &ShardEntry) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let commands = entry.steps().iter().flat_map(|step| &step.group.commands);
    commands.for_each(|(_, command)| *counts.entry(kind(command)).or_default() += 1);
    counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect::<Vec<_>>().join(", ")
}

fn kind(command: &ShardCommand) -> &'static str {
    use ShardCommand as C;
    if let Some(command) = command.as_check() {
        return match command.kind() {
            CheckKind::Check if command.check().peek => "peek",
            CheckKind::Check => "check",
            CheckKind::Reserve(_) => "reserve",
            CheckKind::Lease(_) => "lease",
        };
    }
    match command {
        C::Tick => "tick",
        C::Refund { .. } => "refund",
        C::Settle { .. } => "settle",
        C::Adjust { .. } => "adjust",
        C::Renew { .. } => "renew",
        C::Block { .. } => "block",
        C::Reset { .. } | C::ResetAndCount { .. } | C::Clear { .. } => "reset",
        C::SetOverride { .. } => "set_override",
        C::RemoveOverride { .. } => "remove_override",
        C::ChangePolicies(change) if change.is_amendment() => "amend",
        C::ChangePolicies(_) => "install",
        C::OpenNextSession | C::OpenSession => "open_session",
        C::CloseSession(_) => "close_session",
        C::Bounds(_) => "bounds",
        // These may have an idempotency record.
        _ => match command.unwrapped() {
            C::Credit(credit) if credit.change.units.is_some() => "add_credits",
            C::Credit(_) => "void_credits",
            C::Unblock { .. } => "unblock",
            C::Assign(assign) if assign.reads_revision() => "read_revision",
            C::Assign(assign) if assign.as_sync().is_some() => "sync_plan",
            C::Erase(_) => "erase",
            _ => "other",
        },
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use crate::log::EntryKind;
    use bytes::Bytes;
    use quorate_core::{
        Check, CommandList, Fingerprint, Index, PolicyChange, PolicyDefs, PolicyId, ShardVersion, Stamp, Term,
    };

    use super::*;

    fn entry(kind: EntryKind, payload: Bytes) -> Entry {
        Entry { id: EntryId { term: Term(2), index: Index(9) }, kind, payload }
    }

    #[test]
    fn each_entry_prints_as_one_line() {
        let check = || ShardCommand::Check(Check::default());
        let batch =
            ShardEntry::batch(ShardVersion::FIRST, Stamp(5), [CommandList::of([check(), ShardCommand::Tick, check()])]);
        let mut bytes = Vec::new();
        batch.encode(&mut bytes);
        let length = bytes.len();
        let payload = Bytes::from(bytes);
        let line = entry_line(Format::Text, GroupId(1), entry(EntryKind::Proposal, payload.clone()));
        assert_eq!(line, format!("  2.9  batch at 5: 2 check, 1 tick, {length} bytes"));
        let line = entry_line(Format::Jsonl, GroupId(1), entry(EntryKind::Proposal, payload));
        assert!(line.contains(r#""index":9"#) && line.contains(r#""kind":"tick""#), "{line}");
        assert_eq!(entry_line(Format::Text, GroupId(1), entry(EntryKind::Blank, Bytes::new())), "  2.9  blank");
        let line = entry_line(Format::Text, GroupId(1), entry(EntryKind::Proposal, Bytes::from_static(b"\xff\xff")));
        assert!(line.starts_with("  2.9  cannot be read: "), "{line}");
    }

    #[test]
    fn entries_of_later_shard_versions_are_printed() {
        let line = |format, shard_entry: &ShardEntry| {
            let mut bytes = Vec::new();
            shard_entry.encode(&mut bytes);
            entry_line(format, GroupId(1), entry(EntryKind::Proposal, bytes.into()))
        };
        let version = ShardVersion::for_cluster(3);
        let upgrade = ShardEntry::Upgrade(version);
        assert_eq!(line(Format::Text, &upgrade), "  2.9  upgrade to version 3");
        assert!(line(Format::Jsonl, &upgrade).contains(r#"{"kind":"upgrade","version":3}"#));
        let batch = ShardEntry::batch(version, Stamp(5), []);
        assert!(line(Format::Jsonl, &batch).contains(r#""kind":"batch","sequence":null,"steps":[],"version":3"#));

        let (stamp, change) = (Stamp(5), PolicyChange::new(&PolicyDefs::default(), &PolicyDefs::default()));
        let step = |early| ShardStep::new(stamp, CommandList::of([ShardCommand::Tick]), early);
        let escrowed = ShardEntry::escrowed(4, vec![step(true), step(false)]);
        for (entry, text, json) in [
            (ShardEntry::Policies { stamp, change }, "policies of version 0 at 5, 7 bytes", r#""kind":"policies""#),
            (ShardEntry::OpenEscrow { stamp }, "open escrow at 5", r#"{"kind":"open_escrow","stamp_us":5}"#),
            (
                ShardEntry::OpenEscrowFor { stamp, policies: [2, 7].map(quorate_core::PolicyId).to_vec() },
                "open escrow at 5 for p2, p7",
                r#"{"kind":"open_escrow","policies":[2,7],"stamp_us":5}"#,
            ),
            (escrowed, "escrowed 4, 1 of 2 steps early: 2 tick, 18 bytes", r#""sequence":4,"steps":[{"commands""#),
            (ShardEntry::CloseEscrow { sequence: 5 }, "close escrow 5", r#"{"kind":"close_escrow","sequence":5}"#),
            (
                ShardEntry::Split { stamp, child: quorate_core::ShardId(4), at: 1 << 62 },
                "split at 5: shard 4 gets the hashes from 4000000000000000",
                r#"{"child":4,"first_hash":"4000000000000000","kind":"split","stamp_us":5}"#,
            ),
            (ShardEntry::Forfeit { stamp }, "forfeit at 5", r#"{"kind":"forfeit","stamp_us":5}"#),
        ] {
            assert_eq!(line(Format::Text, &entry), format!("  2.9  {text}"));
            assert!(line(Format::Jsonl, &entry).contains(json), "{}", line(Format::Jsonl, &entry));
        }
    }

    #[test]
    fn operations_are_printed_with_the_commands() {
        let reset = ShardCommand::ResetAndCount { policy: PolicyId(1), key: Fingerprint::default() };
        let commands = CommandList::of([ShardCommand::Tick, reset]);
        let payload = Payload::Shard(ShardEntry::batch(ShardVersion::NEWEST, Stamp(5), [commands]));
        assert_eq!(summary(Ok(&payload), 9), "batch at 5: 1 reset, 1 tick, 9 bytes");
        assert_eq!(detail(Ok(&payload))["steps"][0]["commands"][1]["kind"], "reset");
    }

    #[test]
    fn each_group_header_prints_as_one_line() {
        let line = group_line(Format::Text, GroupId(0), &Marks::default());
        assert_eq!(line, "control group: no vote; committed none, purged none, last none");
        assert!(group_line(Format::Jsonl, GroupId(3), &Marks::default()).starts_with(r#"{"committed":null,"group":3"#));
    }
}
