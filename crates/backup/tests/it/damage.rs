//! Tests that a backup round-trips, and that any change to the file is detected.

use std::io::Read as _;

use quorate_backup::{BackupError, Group, Head, Item, Reader, Writer};
use quorate_core::{GroupId, Index, Term};

fn head() -> Head {
    Head { cluster_id: [9; 16], cluster_name: "quorate".into(), saved_at_us: 1_234_567, version: "1.2.3".into() }
}

fn group(id: u32) -> Group {
    Group { id: GroupId(id), term: Term(7), index: Index(1_000 + u64::from(id)) }
}

fn written(data: &[u8]) -> Vec<u8> {
    let mut writer = Writer::begin(vec![], &head()).unwrap();
    for id in [1, 2, 0] {
        writer.group(&group(id)).unwrap();
        writer.data(&data[..data.len() / (id as usize + 1)]).unwrap();
    }
    writer.end().unwrap()
}

/// Reads the header and all items of a backup.
fn read(bytes: &[u8]) -> Result<(Head, Vec<Item>), BackupError> {
    let mut reader = Reader::open(bytes)?;
    let mut items = Vec::new();
    while let Some(item) = reader.next()? {
        items.push(item);
    }
    assert!(matches!(reader.next(), Ok(None)), "reading past the end keeps returning None");
    Ok((reader.head().clone(), items))
}

#[test]
fn backup_round_trips() {
    let data: Vec<u8> = (0..5_000_000_u32).map(|at| at as u8).collect();
    let bytes = written(&data);
    let mut reader = Reader::open(bytes.as_slice()).unwrap();
    assert_eq!(reader.head(), &head());
    for id in [1, 2, 0] {
        assert_eq!(reader.next_group().unwrap(), Some(group(id)));
        let mut state = Vec::new();
        reader.group_data().read_to_end(&mut state).unwrap();
        assert_eq!(state, data[..data.len() / (id as usize + 1)]);
    }
    assert_eq!(reader.next_group().unwrap(), None);

    let mut reader = Reader::open(bytes.as_slice()).unwrap();
    let ids: Vec<_> = std::iter::from_fn(|| reader.next_group().unwrap()).map(|group| group.id.0).collect();
    assert_eq!(ids, [1, 2, 0], "next_group skips unread data");
}

#[test]
fn every_flipped_bit_is_reported_as_corruption() {
    let bytes = written(b"the state of a shard");
    assert_eq!(read(&bytes).unwrap().1.len(), 6);
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let error = read(&flipped).unwrap_err();
        let is_expected = match bit / 8 {
            0..8 => matches!(error, BackupError::NotABackup),
            8..12 => matches!(error, BackupError::Version(_)),
            _ => matches!(error, BackupError::Damaged { .. }),
        };
        assert!(is_expected, "bit {bit}: {error}");
    }
}

#[test]
fn truncation_and_trailing_data_are_detected() {
    let bytes = written(b"the state of a shard");
    for length in 0..bytes.len() {
        let error = read(&bytes[..length]).unwrap_err();
        assert!(matches!(error, BackupError::Cut(_) | BackupError::NotABackup), "{length}: {error}");
    }
    let longer = [&bytes[..], &[0]].concat();
    assert!(matches!(read(&longer), Err(BackupError::Damaged { .. })));
}

#[test]
fn missing_duplicated_or_swapped_frame_is_detected() {
    let bytes = written(b"the state of a shard");
    let mut frames = vec![];
    let mut at = 12;
    while at < bytes.len() {
        let length = 16 + u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
        frames.push(&bytes[at..at + length]);
        at += length;
    }
    let put = |frames: &[&[u8]]| [&bytes[..12], &frames.concat()].concat();
    assert!(read(&put(&frames)).is_ok());
    for left_out in 0..frames.len() {
        let mut fewer = frames.clone();
        fewer.remove(left_out);
        assert!(read(&put(&fewer)).is_err(), "without frame {left_out}");
        let mut doubled = frames.clone();
        doubled.insert(left_out, frames[left_out]);
        assert!(read(&put(&doubled)).is_err(), "frame {left_out} twice");
    }
    let mut swapped = frames.clone();
    swapped.swap(2, 4);
    assert!(read(&put(&swapped)).is_err());
}

#[test]
fn newer_format_version_is_reported() {
    let mut bytes = written(b"state");
    bytes[8] = 2;
    assert!(matches!(read(&bytes), Err(BackupError::Version(2))));
    let message = read(&bytes).unwrap_err().to_string();
    assert!(
        message.contains("newer version") && message.contains("corrupt"),
        "a flipped bit looks the same: {message}"
    );
}
