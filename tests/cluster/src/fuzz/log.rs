//! Fuzzes log recovery; the input is a concatenation of segment files. If the read-only dump accepts the log, a
//! starting node must recover the same contents and be able to append to them.
//!
//! ```text
//!  0 magic   12 base   32 node   40 number   48 end of previous   52 size   60 crc   64 records: crc, length, …, 36 payload
//! ```
//!
//! A checksum of `0xFFFFFFFF` is not corrected, so that inputs can also contain torn and corrupt records.

use bytes::Bytes;
use quorate_core::{GroupId, Index, NodeId, Term};
use quorate_node::internals::disk::{Disk, MemoryDisk};
use quorate_node::internals::identity::{ClusterId, Identity};
use quorate_node::internals::log::dump::LogDump;
use quorate_node::internals::log::{Ballot, Entry, EntryId, EntryKind, GroupLog, Log, LogSettings, Marks, SegmentId};
use tokio::sync::oneshot;

use super::{Target, block_on, crc, disk_with, mounted, put_u32, u32_at};

pub(super) const TARGET: Target = Target { name: "log", run, seeds, load: Some(load) };

const DIR: &str = "log";
const HEAD: usize = 64;
const RECORD_HEAD: usize = 36;
const WRONG: u32 = u32::MAX;

/// Each Raft group with its marks and all of its entries.
type Contents = Vec<(GroupId, Marks, Vec<Entry>)>;

fn settings() -> LogSettings {
    LogSettings {
        segment_bytes: 2048,
        tail_bytes: 200,
        queue_bytes: 1 << 20,
        may_create: false,
        ..LogSettings::default()
    }
}

fn run(bytes: &[u8]) {
    block_on(async {
        let disk = disk_with(DIR, segments(bytes, true)).await;
        let Some((identity, found)) = read_dump(mounted(&disk)).await else { return };
        // Skip logs that have reached the largest index: nothing can be appended, and no real log gets there.
        if found.iter().any(|(_, marks, _)| marks.next() == Some(Index(u64::MAX))) {
            return;
        }
        let log = Log::open(mounted(&disk), identity, settings()).await.expect("a log that the dump accepts must open");
        let mut expected = Contents::new();
        for (id, marks, mut entries) in found {
            let group = log.group(id);
            assert_eq!((group.marks(), all(&group).await), (marks, entries.clone()));
            let next = EntryId { term: Term(u64::MAX), index: marks.next().unwrap_or_default() };
            let entry = Entry { id: next, kind: EntryKind::Proposal, payload: Bytes::from_static(b"it goes on") };
            append(&group, vec![entry.clone()]).await;
            entries.push(entry);
            expected.push((id, group.marks(), entries));
        }
        log.close().await;
        drop(log);
        disk.crash();
        assert_eq!(
            read_dump(mounted(&disk)).await,
            Some((identity, expected)),
            "acknowledged appends must survive a crash"
        );
    });
}

/// Splits the input into segment files by their size fields. If `fix_checksums` is set, makes their checksums valid.
fn segments(mut bytes: &[u8], fix_checksums: bool) -> Vec<(String, Vec<u8>)> {
    // Keep segment numbers small: they would overflow at 2^32, which no real log reaches.
    let first = u32_at(bytes, 40).unwrap_or_default() % (1 << 16);
    let mut files: Vec<(String, Vec<u8>)> = Vec::new();
    let mut end = 0;
    while !bytes.is_empty() {
        let size = u32_at(bytes, 52).map_or(0, |size| size as usize).clamp(HEAD, bytes.len().max(HEAD));
        let (segment, rest) = bytes.split_at(size.min(bytes.len()));
        let (number, mut segment) = (SegmentId(first + files.len() as u32), segment.to_vec());
        if fix_checksums {
            end = fix_segment_checksums(&mut segment, number.0, end);
        }
        files.push((number.path(), segment));
        bytes = rest;
    }
    files
}

/// Sets a segment's number, the end offset of the previous segment, and all checksums. Returns the segment's own end
/// offset.
fn fix_segment_checksums(bytes: &mut [u8], number: u32, before: u32) -> u32 {
    if bytes.len() < HEAD {
        return 0;
    }
    if u32_at(bytes, 60) != Some(WRONG) {
        put_u32(bytes, 40, number);
        put_u32(bytes, 48, before);
        let sum = crc(&[&bytes[..60]]);
        put_u32(bytes, 60, sum);
    }
    let mut at = HEAD;
    while let (Some(sum), Some(length)) = (u32_at(bytes, at), u32_at(bytes, at + 4)) {
        let end = at + (RECORD_HEAD + length as usize).next_multiple_of(4);
        // An all-zero header marks the end of the records.
        if end > bytes.len() || bytes[at..at + RECORD_HEAD].iter().all(|byte| *byte == 0) {
            break;
        }
        if sum != WRONG {
            let sum = crc(&[&number.to_le_bytes(), &(at as u32).to_le_bytes(), &bytes[at + 4..end]]);
            put_u32(bytes, at, sum);
        }
        at = end;
    }
    at as u32
}

/// Reads the log with the read-only dump. Returns `None` if there is no valid log.
async fn read_dump(disk: Disk) -> Option<(Identity, Contents)> {
    let dump = LogDump::open(disk).await.ok()??;
    let mut contents = Contents::new();
    for (group, marks) in dump.groups() {
        let entries = dump.entries(group, 0, usize::MAX).await.expect("entries that were scanned can be read");
        assert_eq!(entries.len() as u64, marks.len());
        assert!(
            (0..).zip(&entries).all(|(at, entry)| entry.id.index.0 == marks.first.0 + at),
            "indexes must be consecutive"
        );
        contents.push((group, marks, entries));
    }
    Some((dump.identity(), contents))
}

async fn all(group: &GroupLog) -> Vec<Entry> {
    group.read(0..u64::MAX, usize::MAX).await.expect("entries that were scanned can be read")
}

async fn append(group: &GroupLog, entries: Vec<Entry>) {
    let (sender, receiver) = oneshot::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    group.append(entries, done).await.expect("the entry follows the last one");
    receiver.await.expect("the log is open").expect("the disk has no faults");
}

fn load(bytes: &[u8]) -> Option<String> {
    block_on(async {
        let disk = disk_with(DIR, segments(bytes, false)).await;
        read_dump(mounted(&disk)).await.map(|found| format!("{found:?}"))
    })
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let entry = |term, index, length: usize| {
        let payload = Bytes::from(vec![index as u8; length]);
        Entry { id: EntryId::new(term, index), kind: EntryKind::Proposal, payload }
    };
    let written = |segment_bytes, entries: u64| {
        block_on(async move {
            let memory = MemoryDisk::new(1);
            let identity = Identity { cluster: ClusterId(77), node: NodeId(3) };
            let settings = LogSettings { segment_bytes, may_create: true, ..settings() };
            let log = Log::open(mounted(&memory), identity, settings).await.expect("a log can be created");
            let (one, two) = (log.group(GroupId(1)), log.group(GroupId(2)));
            for index in 1..=entries {
                append(&one, vec![entry(1, index, 60)]).await;
                append(&two, vec![entry(1, index, 5)]).await;
            }
            let vote = Ballot { term: Term(3), node: NodeId(2), committed: true };
            two.save_vote(vote).await.expect("the disk has no faults");
            one.save_committed(EntryId::new(1, 2)).expect("the log is open");
            one.truncate_after(Some(EntryId::new(1, entries - 1))).expect("the log is open");
            append(&one, vec![entry(3, entries, 9)]).await;
            two.purge(EntryId::new(1, 2)).expect("the log is open");
            log.close().await;
            // Skip the preallocated spare file, which is not a segment yet.
            let paths = memory.paths().into_iter().filter(|path| path.ends_with(".wal"));
            paths.flat_map(|path| memory.bytes(&path)).collect::<Vec<u8>>()
        })
    };
    vec![("one", written(1200, 4)), ("two", written(900, 6))]
}
