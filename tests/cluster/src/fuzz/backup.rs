//! Fuzzes the backup reader. Whatever it accepts must read the same as a stream, and again after being rewritten.
//!
//! ```text
//!  0 magic   8 version   12 frames: length, kind, number, crc, payload
//! ```

use std::io::Read as _;

use quorate_backup::{BackupError, Group, Head, Item, Reader, Writer};
use quorate_core::{GroupId, Index, Term};

use super::{Target, crc, put_u32, u32_at};

pub(super) const TARGET: Target = Target { name: "backup", run, seeds, load: Some(load) };

const FRAMES: usize = 12;
const FRAME_HEAD: usize = 16;

/// The header of a backup, and each Raft group with its data.
type Contents = (Head, Vec<(Group, Vec<u8>)>);

fn run(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    fix_checksums(&mut bytes);
    let Ok(contents) = read(&bytes) else { return };
    assert_eq!(streamed(&bytes).as_ref(), Some(&contents), "streaming must yield the same data");
    assert_eq!(read(&written(&contents)).ok().as_ref(), Some(&contents));
}

/// Sets the sequence number and checksum of every frame to valid values.
fn fix_checksums(bytes: &mut [u8]) {
    let (mut at, mut number) = (FRAMES, 0);
    while let Some(length) = u32_at(bytes, at).map(|length| length as usize)
        && let Some(end) = at.checked_add(FRAME_HEAD + length).filter(|end| *end <= bytes.len())
    {
        put_u32(bytes, at + 8, number);
        let sum = crc(&[&bytes[at..at + 12], &bytes[at + FRAME_HEAD..end]]);
        put_u32(bytes, at + 12, sum);
        (at, number) = (end, number + 1);
    }
}

fn read(bytes: &[u8]) -> Result<Contents, BackupError> {
    let mut reader = Reader::open(bytes)?;
    let mut groups: Vec<(Group, Vec<u8>)> = Vec::new();
    while let Some(item) = reader.next()? {
        match (item, groups.last_mut()) {
            (Item::Group(group), _) => groups.push((group, Vec::new())),
            (Item::Data(piece), Some((_, data))) => data.extend(piece),
            (Item::Data(_), None) => panic!("the reader returned data before any group"),
        }
    }
    Ok((reader.head().clone(), groups))
}

/// Like `read`, but streams each group's data through a second reader that resumes at the group's position.
fn streamed(bytes: &[u8]) -> Option<Contents> {
    let mut reader = Reader::open(bytes).ok()?;
    let (head, mut groups) = (reader.head().clone(), Vec::new());
    while let Some(group) = reader.next_group().ok()? {
        let position = reader.position();
        let mut again = Reader::resume(&bytes[position.offset() as usize..], head.clone(), position);
        let mut data = Vec::new();
        again.group_data().read_to_end(&mut data).ok()?;
        groups.push((group, data));
    }
    Some((head, groups))
}

fn written((head, groups): &Contents) -> Vec<u8> {
    let mut writer = Writer::begin(Vec::new(), head).expect("a header that was read can be written");
    for (group, data) in groups {
        writer.group(group).and_then(|()| writer.data(data)).expect("writing to a Vec cannot fail");
    }
    writer.end().expect("writing to a Vec cannot fail")
}

fn load(bytes: &[u8]) -> Option<String> {
    read(bytes).ok().map(|contents| format!("{contents:?}"))
}

fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let head =
        Head { cluster_id: [7; 16], cluster_name: "quorate".into(), saved_at_us: 1 << 50, version: "0.1.0".into() };
    let group = |id| Group { id: GroupId(id), term: Term(2), index: Index(300 + u64::from(id)) };
    let groups = [(1, "a shard"), (2, ""), (0, "the control state")];
    let groups = groups.map(|(id, data)| (group(id), data.as_bytes().to_vec())).to_vec();
    vec![("cluster", written(&(head.clone(), groups))), ("empty", written(&(head, vec![])))]
}
