//! Loads a log from its segment files, both at node startup and for read-only inspection.

use std::sync::Arc;

use super::error::LogError;
use super::record::SegmentId;
use super::replay::Replay;
use super::scan::{End, Records};
use super::segment::{CHECKPOINT_BYTES, DIR, HEADER_BYTES, SPARE_PATH, SegmentHeader};
use crate::disk::{File, Files, ignore_not_found, is_data_loss};
use crate::identity::Identity;

/// The result of loading a log from disk.
#[derive(Default)]
pub(crate) struct Loaded {
    /// The cluster and the node that the log belongs to, if known.
    pub(crate) identity: Option<Identity>,
    pub(crate) replay: Replay,
    /// The segments, oldest first.
    pub(crate) segments: Vec<LoadedSegment>,
    /// The start and end offsets of a torn write after the last record of the last segment.
    pub(crate) torn: Option<(u32, u64)>,
    /// True if the last segment's sync checkpoint is torn or corrupt, and so proves nothing.
    pub(crate) is_checkpoint_corrupt: bool,
}

pub(crate) struct LoadedSegment {
    pub(crate) id: SegmentId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) size: u64,
    /// The offset at which the segment's records end.
    pub(crate) end: u32,
}

/// Reads all segments without modifying anything. Returns `None` if there is no log. If `expected` is given, the log
/// must belong to that identity.
pub(crate) fn load(files: &dyn Files, expected: Option<Identity>) -> Result<Option<Loaded>, LogError> {
    let mut log = Loaded { identity: expected, ..Loaded::default() };
    read(files, &mut log)?;
    log.replay.check()?;
    Ok((!log.segments.is_empty()).then_some(log))
}

/// Reads as much as possible of a log that may be corrupt, and returns it with the corruption found. A group may lack
/// entries in the middle of its range.
pub(crate) fn load_damaged(files: &dyn Files, identity: Identity) -> Result<(Loaded, Option<LogError>), LogError> {
    let mut log = Loaded { identity: Some(identity), ..Loaded::default() };
    let mut read_all = || {
        read(files, &mut log)?;
        log.replay.check()?;
        check_newest_present(files)?;
        if log.segments.is_empty() { Err(LogError::Missing) } else { Ok(()) }
    };
    let damage = match read_all() {
        Ok(()) => None,
        Err(error) if is_damage(&error) => Some(error),
        Err(error) => return Err(error),
    };
    Ok((log, damage))
}

/// Returns true if the error means that log data is lost, as opposed to a problem that the operator can fix.
fn is_damage(error: &LogError) -> bool {
    match error {
        LogError::Rotten { .. } | LogError::Incomplete { .. } | LogError::Missing => true,
        LogError::Disk { source, .. } => is_data_loss(source),
        _ => false,
    }
}

/// Reads the segments into `log`. If a segment is corrupt, missing or unreadable, `log` still holds everything before
/// that point.
fn read(files: &dyn Files, log: &mut Loaded) -> Result<(), LogError> {
    let mut segments: Vec<(SegmentId, Arc<dyn File>)> = Vec::new();
    for id in segment_ids(files)? {
        let file = files.open(&id.path()).map_err(LogError::disk("opening a segment"))?;
        segments.push((id, Arc::from(file)));
    }
    let Some((newest, _)) = segments.last() else { return Ok(()) };
    let synced = read_checkpoint(files, *newest);
    log.is_checkpoint_corrupt = matches!(synced, Ok(None));
    let mut known_synced = synced.as_ref().ok().copied().flatten().unwrap_or(0);
    if quorate_core::planted!(SyncedMarkIgnored) {
        known_synced = 0;
    }
    for (position, (id, file)) in segments.iter().enumerate() {
        let size = length(&**file)?;
        let mut bytes = vec![0; size as usize];
        // After a read error the rest of the buffer stays zeroed, so no records are found in it.
        let all = file.read_at(0, &mut bytes).map_err(LogError::disk("reading a segment"));
        let header =
            SegmentHeader::decode(&bytes, *id, log.identity).map_err(|damage| all.clone().err().unwrap_or(damage))?;
        // Even if the caller accepts any identity, all segments must have the same one.
        log.identity = Some(header.identity);
        let next = segments.get(position + 1);
        let sealed_at = next.map(|(next, file)| sealed_at(header, *next, &**file)).transpose();
        // Replay this segment's records even if the next segment is missing or corrupt.
        let known_end = sealed_at.as_ref().ok().copied().flatten();
        let read = read_segment(&bytes, header, known_end, known_synced, &mut log.replay);
        let end = read.as_ref().map_or(header.base, |(end, _)| *end);
        log.segments.push(LoadedSegment { id: *id, file: Arc::clone(file), size, end });
        all?;
        sealed_at?;
        let (_, tear) = read?;
        log.torn = tear.map(|upto| (end, upto as u64));
    }
    synced.map(drop)
}

/// Returns the end offset of the segment with `header`, as recorded in the next segment. The next segment was created
/// only after this one was fully synced.
fn sealed_at(header: SegmentHeader, next: SegmentId, file: &dyn File) -> Result<u32, LogError> {
    if next != header.segment.next() {
        let what = format!("segments are missing between {} and {}", header.segment.path(), next.path());
        return Err(LogError::Incomplete { what });
    }
    let bytes = file.read_exact_at(0, HEADER_BYTES.min(length(file)? as usize));
    let bytes = bytes.map_err(LogError::disk("reading a segment header"))?;
    Ok(SegmentHeader::decode(&bytes, next, Some(header.identity))?.previous_end)
}

/// Fails if the newest segment is missing. The remaining segments would otherwise look like a complete log.
pub(crate) fn check_newest_present(files: &dyn Files) -> Result<(), LogError> {
    let (names, last) = (names(files)?, segment_ids(files)?.pop());
    let marked = names.iter().filter_map(|name| SegmentId::from_newest(name)).max();
    match marked.filter(|marked| last < Some(*marked)) {
        Some(missing) => {
            Err(LogError::Incomplete { what: format!("its newest segment, {}, is missing", missing.path()) })
        }
        None => Ok(()),
    }
}

/// Returns the offset up to which the newest segment was synced, according to its checkpoint file. Returns `None` if
/// the checkpoint is corrupt.
fn read_checkpoint(files: &dyn Files, newest: SegmentId) -> Result<Option<u32>, LogError> {
    if quorate_core::planted!(CorruptLogTruncated) {
        return Ok(Some(0));
    }
    let (path, disk_error) = (newest.newest_path(), LogError::disk("reading the sync checkpoint"));
    if !names(files)?.iter().any(|name| path.ends_with(name)) {
        return Ok(Some(0));
    }
    let file = files.open(&path).map_err(&disk_error)?;
    let mut checkpoint = [0; CHECKPOINT_BYTES];
    let read = file.read_at(0, &mut checkpoint).map_err(&disk_error)?;
    Ok(newest.decode_checkpoint(&checkpoint[..read]))
}

/// Drops the newest segment's cached pages, so that reads return what is really on disk. If the previous process
/// stopped because a sync failed, the page cache still shows entries that would not survive a crash. Older segments
/// were fully synced before the newest one was created.
pub(crate) fn drop_cached_pages(files: &dyn Files) -> Result<(), LogError> {
    let Some(last) = segment_ids(files)?.pop() else { return Ok(()) };
    files.open(&last.path()).and_then(|file| file.settle()).map_err(LogError::disk("syncing the newest segment"))
}

fn length(file: &dyn File) -> Result<u64, LogError> {
    file.len().map_err(LogError::disk("opening a segment"))
}

fn segment_ids(files: &dyn Files) -> Result<Vec<SegmentId>, LogError> {
    Ok(names(files)?.iter().filter_map(|name| SegmentId::from_name(name)).collect())
}

fn names(files: &dyn Files) -> Result<Vec<String>, LogError> {
    ignore_not_found(files.list(DIR)).map_err(LogError::disk("listing the segments"))
}

/// Replays a segment's records, which must extend at least to `sealed_at` or, in the newest segment, to `synced`.
/// Returns the offset at which the records end, and the end offset of a torn write after them, if any.
fn read_segment(
    bytes: &[u8],
    header: SegmentHeader,
    sealed_at: Option<u32>,
    synced: u32,
    replay: &mut Replay,
) -> Result<(u32, Option<usize>), LogError> {
    let corrupt = |offset: usize, why: &str| LogError::Rotten {
        file: header.segment.path(),
        offset: offset as u64,
        why: why.to_string(),
    };
    if bytes.len() < header.size as usize {
        return Err(corrupt(bytes.len(), "the file is truncated"));
    }
    // The prefix that is known to have been synced. It includes the initial state of every group, and all of a segment
    // that has a successor.
    let known = sealed_at.unwrap_or(synced).max(header.base) as usize;
    let mut records = Records::new(bytes, header.segment, HEADER_BYTES);
    while sealed_at.is_none_or(|end| records.offset() < end as usize) {
        let Some(found) = records.next() else { break };
        replay.apply(header.segment, &found).map_err(|error| corrupt(found.offset as usize, &error.to_string()))?;
    }
    let at = records.offset();
    if at < known {
        return Err(corrupt(at, records.why()));
    }
    if sealed_at.is_some() {
        return if at == known {
            Ok((at as u32, None))
        } else {
            Err(corrupt(at, "a record extends past the segment's recorded end"))
        };
    }
    match records.end() {
        End::Clean => Ok((at as u32, None)),
        End::Torn { upto } => Ok((at as u32, Some(upto))),
        End::Corrupt { why } => Err(corrupt(at, why)),
    }
}

/// Removes a log of another identity that was never written to. Such a log remains if the node crashed while it was
/// assuming an identity that it has since abandoned. If the log has been used, keeps it and returns the error `found`.
pub(crate) fn remove_unused(files: &dyn Files, found: LogError) -> Result<(), LogError> {
    if load(files, None)?.is_some_and(|log| !log.replay.groups.is_empty()) {
        return Err(found);
    }
    let remove = || {
        // Names are sorted, so the `.newest` marker is removed before the segment that it requires.
        files.list(DIR)?.iter().try_for_each(|name| files.remove(&format!("{DIR}/{name}")))?;
        files.sync_dir(DIR)
    };
    remove().map_err(LogError::disk("removing a log that was never used"))
}

/// Makes the loaded state durable and prepares the files for the writer: zeroes any torn write, and removes a leftover
/// preallocated segment.
pub(crate) fn finish_recovery(files: &dyn Files, loaded: &Loaded) -> Result<(), LogError> {
    let done = || {
        ignore_not_found(files.remove(SPARE_PATH))?;
        let Some(last) = loaded.segments.last() else { return Ok(()) };
        if let Some((from, upto)) = loaded.torn {
            let mut at = u64::from(from);
            while at < upto {
                let piece = (upto - at).min(1 << 20);
                last.file.write_at(at, &vec![0; piece as usize])?;
                at += piece;
            }
        }
        last.file.sync()?;
        files.sync_dir(DIR)
    };
    done().map_err(LogError::disk("recovering the end of the log"))
}
