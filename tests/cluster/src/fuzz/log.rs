//! A node's log: its segments, one after the other. What one who looks finds in them, a node that starts finds too, and goes on from.
//!
//! ```text
//!  0 magic   12 base   32 node   40 number   48 end of the one before   52 size   60 crc   64 records: crc, length, …, 36 payload
//! ```
//!
//! A checksum that is all ones is left as it is, so that there are tears and rot as well.

use bytes::Bytes;
use quorate_core::{GroupId, Index, NodeId, Term};
use quorate_node::disk::{Disk, MemoryDisk};
use quorate_node::identity::{ClusterId, Identity};
use quorate_node::log::dump::LogDump;
use quorate_node::log::{Ballot, Entry, EntryId, EntryKind, GroupLog, Log, LogSettings, Marks, SegmentId};
use tokio::sync::oneshot;

use super::{Target, block_on, crc, disk_with, mounted, put_u32, u32_at};

pub(super) const TARGET: Target = Target { name: "log", run, seeds, load: Some(load) };

const DIR: &str = "log";
const HEAD: usize = 64;
const RECORD_HEAD: usize = 36;
const WRONG: u32 = u32::MAX;

/// Each group, with its marks and all of its entries.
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
        let Some((identity, found)) = look(mounted(&disk)).await else { return };
        // No log has ever got to its last place, after which there is none.
        if found.iter().any(|(_, marks, _)| marks.next() == Some(Index(u64::MAX))) {
            return;
        }
        let log = Log::open(mounted(&disk), identity, settings()).await.expect("who looks can read it");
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
        assert_eq!(look(mounted(&disk)).await, Some((identity, expected)), "what was acknowledged is there");
    });
}

/// The segments as files, each as long as it says; with their checksums made good.
fn segments(mut bytes: &[u8], mend: bool) -> Vec<(String, Vec<u8>)> {
    // Numbers go up to 2^32, and no log has ever got there.
    let first = u32_at(bytes, 40).unwrap_or_default() % (1 << 16);
    let mut files: Vec<(String, Vec<u8>)> = Vec::new();
    let mut end = 0;
    while !bytes.is_empty() {
        let size = u32_at(bytes, 52).map_or(0, |size| size as usize).clamp(HEAD, bytes.len().max(HEAD));
        let (segment, rest) = bytes.split_at(size.min(bytes.len()));
        let (number, mut segment) = (SegmentId(first + files.len() as u32), segment.to_vec());
        if mend {
            end = mend_segment(&mut segment, number.0, end);
        }
        files.push((number.path(), segment));
        bytes = rest;
    }
    files
}

/// Gives a segment its number, the place at which the one before ended, and its checksums. Where it ends itself.
fn mend_segment(bytes: &mut [u8], number: u32, before: u32) -> u32 {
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
        // Zeros are no record.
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

/// What one finds who only looks.
async fn look(disk: Disk) -> Option<(Identity, Contents)> {
    let dump = LogDump::open(disk).await.ok()??;
    let mut contents = Contents::new();
    for (group, marks) in dump.groups() {
        let entries = dump.entries(group, 0, usize::MAX).await.expect("every entry was read once");
        assert_eq!(entries.len() as u64, marks.len());
        assert!((0..).zip(&entries).all(|(at, entry)| entry.id.index.0 == marks.first.0 + at), "without a gap");
        contents.push((group, marks, entries));
    }
    Some((dump.identity(), contents))
}

async fn all(group: &GroupLog) -> Vec<Entry> {
    group.read(0..u64::MAX, usize::MAX).await.expect("every entry was read once")
}

async fn append(group: &GroupLog, entries: Vec<Entry>) {
    let (sender, receiver) = oneshot::channel();
    let done = Box::new(move |result| drop(sender.send(result)));
    group.append(entries, done).await.expect("it follows what is there");
    receiver.await.expect("the log goes on").expect("the disk has no faults");
}

fn load(bytes: &[u8]) -> Option<String> {
    block_on(async {
        let disk = disk_with(DIR, segments(bytes, false)).await;
        look(mounted(&disk)).await.map(|found| format!("{found:?}"))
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
            let log = Log::open(mounted(&memory), identity, settings).await.expect("a log can be begun");
            let (one, two) = (log.group(GroupId(1)), log.group(GroupId(2)));
            for index in 1..=entries {
                append(&one, vec![entry(1, index, 60)]).await;
                append(&two, vec![entry(1, index, 5)]).await;
            }
            let vote = Ballot { term: Term(3), node: NodeId(2), committed: true };
            two.save_vote(vote).await.expect("the disk has no faults");
            one.save_committed(EntryId::new(1, 2)).expect("the log goes on");
            one.truncate_after(Some(EntryId::new(1, entries - 1))).expect("the log goes on");
            append(&one, vec![entry(3, entries, 9)]).await;
            two.purge(EntryId::new(1, 2)).expect("the log goes on");
            log.close().await;
            // What is being prepared is no segment yet.
            let paths = memory.paths().into_iter().filter(|path| path.ends_with(".wal"));
            paths.flat_map(|path| memory.bytes(&path)).collect::<Vec<u8>>()
        })
    };
    vec![("one", written(1200, 4)), ("two", written(900, 6))]
}
