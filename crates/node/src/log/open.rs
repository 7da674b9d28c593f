//! Reading a log from its files: for a node that starts, and for one who only looks.

use std::sync::Arc;

use super::error::LogError;
use super::record::SegmentId;
use super::replay::Replay;
use super::scan::{End, Records};
use super::segment::{DIR, HEAD, Head, NOTE, SPARE};
use crate::disk::{File, Files, if_there, is_loss};
use crate::identity::Identity;

/// A log as its files have it.
#[derive(Default)]
pub(crate) struct Loaded {
    /// Whose it is; none where nothing says so.
    pub(crate) identity: Option<Identity>,
    pub(crate) replay: Replay,
    /// Its segments, the oldest first.
    pub(crate) segments: Vec<LoadedSegment>,
    /// What an interrupted write left after the last record of the last segment: from where to where.
    pub(crate) torn: Option<(u32, u64)>,
    /// The note of how far the last segment was synced is torn or rotten, and vouches for nothing.
    pub(crate) is_note_damaged: bool,
}

pub(crate) struct LoadedSegment {
    pub(crate) id: SegmentId,
    pub(crate) file: Arc<dyn File>,
    pub(crate) size: u64,
    /// Where its records end.
    pub(crate) end: u32,
}

/// Reads all segments; none if there is no log. Changes nothing. `expected` is who may read it; anyone if none.
pub(crate) fn load(files: &dyn Files, expected: Option<Identity>) -> Result<Option<Loaded>, LogError> {
    let mut log = Loaded { identity: expected, ..Loaded::default() };
    read(files, &mut log)?;
    log.replay.check()?;
    Ok((!log.segments.is_empty()).then_some(log))
}

/// What can be read of a log that may be damaged, with what the damage is. Entries may be missing in the middle of a group.
pub(crate) fn load_damaged(files: &dyn Files, identity: Identity) -> Result<(Loaded, Option<LogError>), LogError> {
    let mut log = Loaded { identity: Some(identity), ..Loaded::default() };
    let mut read_all = || {
        read(files, &mut log)?;
        log.replay.check()?;
        has_newest(files)?;
        if log.segments.is_empty() { Err(LogError::Missing) } else { Ok(()) }
    };
    let damage = match read_all() {
        Ok(()) => None,
        Err(error) if is_damage(&error) => Some(error),
        Err(error) => return Err(error),
    };
    Ok((log, damage))
}

/// Whether that is how a damaged log is found, and not what somebody could see to.
fn is_damage(error: &LogError) -> bool {
    match error {
        LogError::Rotten { .. } | LogError::Incomplete { .. } | LogError::Missing => true,
        LogError::Disk { source, .. } => is_loss(source),
        _ => false,
    }
}

/// Reads the segments into `log`. Where one is damaged or missing, or the disk cannot read it, what stands before that is there.
fn read(files: &dyn Files, log: &mut Loaded) -> Result<(), LogError> {
    let mut segments: Vec<(SegmentId, Arc<dyn File>)> = Vec::new();
    for id in segment_ids(files)? {
        let file = files.open(&id.path()).map_err(LogError::disk("opening a segment"))?;
        segments.push((id, Arc::from(file)));
    }
    let Some((newest, _)) = segments.last() else { return Ok(()) };
    let synced = synced(files, *newest);
    log.is_note_damaged = matches!(synced, Ok(None));
    let known_synced = match synced {
        Ok(Some(upto)) if !quorate_core::planted!(SyncedNoteIgnored) => upto,
        _ => 0,
    };
    for (place, (id, file)) in segments.iter().enumerate() {
        let size = length(&**file)?;
        let mut bytes = vec![0; size as usize];
        // From where the disk cannot read on there are zeros, in which nothing is found.
        let all = file.read_at(0, &mut bytes).map_err(LogError::disk("reading a segment"));
        let head = Head::decode(&bytes, *id, log.identity).map_err(|damage| all.clone().err().unwrap_or(damage))?;
        // Whoever may read it: all segments are of one node.
        log.identity = Some(head.identity);
        let next = segments.get(place + 1);
        let sealed_at = next.map(|(next, file)| sealed_at(head, *next, &**file)).transpose();
        // What it holds counts, whatever became of the next one.
        let known_end = sealed_at.as_ref().ok().copied().flatten();
        let read = read_segment(&bytes, head, known_end, known_synced, &mut log.replay);
        let end = read.as_ref().map_or(head.base, |(end, _)| *end);
        log.segments.push(LoadedSegment { id: *id, file: Arc::clone(file), size, end });
        all?;
        sealed_at?;
        let (_, tear) = read?;
        log.torn = tear.map(|upto| (end, upto as u64));
    }
    synced.map(drop)
}

/// Where the segment with that head ends, as the next one says, which was begun when it was synced.
fn sealed_at(head: Head, next: SegmentId, file: &dyn File) -> Result<u32, LogError> {
    if next != head.segment.next() {
        let what = format!("not all segments between {} and {} are there", head.segment.path(), next.path());
        return Err(LogError::Incomplete { what });
    }
    let bytes = file.read_exact_at(0, HEAD.min(length(file)? as usize));
    let bytes = bytes.map_err(LogError::disk("reading a segment's head"))?;
    Ok(Head::decode(&bytes, next, Some(head.identity))?.previous_end)
}

/// Refuses a log whose newest segment is gone: what else is there would pass for the whole.
pub(crate) fn has_newest(files: &dyn Files) -> Result<(), LogError> {
    let (names, last) = (names(files)?, segment_ids(files)?.pop());
    let said = names.iter().filter_map(|name| SegmentId::from_newest(name)).max();
    match said.filter(|said| last < Some(*said)) {
        Some(gone) => Err(LogError::Incomplete { what: format!("its newest segment, {}, is not there", gone.path()) }),
        None => Ok(()),
    }
}

/// Up to where the newest segment was synced, as far as that was written down beside it; none where that note is damaged.
fn synced(files: &dyn Files, newest: SegmentId) -> Result<Option<u32>, LogError> {
    if quorate_core::planted!(RotCutOff) {
        return Ok(Some(0));
    }
    let (path, told) = (newest.newest_path(), LogError::disk("reading how far the newest segment was synced"));
    if !names(files)?.iter().any(|name| path.ends_with(name)) {
        return Ok(Some(0));
    }
    let file = files.open(&path).map_err(&told)?;
    let mut note = [0; NOTE];
    let read = file.read_at(0, &mut note).map_err(&told)?;
    Ok(newest.synced(&note[..read]))
}

/// Has the newest segment say what the disk holds of it. The process before may have ended because a sync had failed: then the system
/// shows entries that no crash would leave. All older segments were synced before it was begun.
pub(crate) fn settle(files: &dyn Files) -> Result<(), LogError> {
    let Some(last) = segment_ids(files)?.pop() else { return Ok(()) };
    files.open(&last.path()).and_then(|file| file.settle()).map_err(LogError::disk("settling the newest segment"))
}

fn length(file: &dyn File) -> Result<u64, LogError> {
    file.len().map_err(LogError::disk("opening a segment"))
}

fn segment_ids(files: &dyn Files) -> Result<Vec<SegmentId>, LogError> {
    Ok(names(files)?.iter().filter_map(|name| SegmentId::from_name(name)).collect())
}

fn names(files: &dyn Files) -> Result<Vec<String>, LogError> {
    if_there(files.list(DIR)).map_err(LogError::disk("listing the segments"))
}

/// Follows a segment's records, which go on at least to where it was sealed, or the newest was `synced`. Where they end, and up to where an interrupted write left
/// something after them.
fn read_segment(
    bytes: &[u8],
    head: Head,
    sealed_at: Option<u32>,
    synced: u32,
    replay: &mut Replay,
) -> Result<(u32, Option<usize>), LogError> {
    let rotten = |offset: usize, why: &str| LogError::Rotten {
        file: head.segment.path(),
        offset: offset as u64,
        why: why.to_string(),
    };
    if bytes.len() < head.size as usize {
        return Err(rotten(bytes.len(), "it was cut short"));
    }
    // What is known to have been on disk: the state of every group, and all of a segment that has a successor.
    let known = sealed_at.unwrap_or(synced).max(head.base) as usize;
    let mut records = Records::new(bytes, head.segment, HEAD);
    while sealed_at.is_none_or(|end| records.offset() < end as usize) {
        let Some(found) = records.next() else { break };
        replay.enter(head.segment, &found).map_err(|why| rotten(found.offset as usize, &why))?;
    }
    let at = records.offset();
    if at < known {
        return Err(rotten(at, records.why()));
    }
    if sealed_at.is_some() {
        return if at == known { Ok((at as u32, None)) } else { Err(rotten(at, "it goes on where it should end")) };
    }
    match records.end() {
        End::Clean => Ok((at as u32, None)),
        End::Torn { upto } => Ok((at as u32, Some(upto))),
        End::Rotten { why } => Err(rotten(at, why)),
    }
}

/// Removes another identity's log to which nobody wrote: the node died as it took up a place, which it has given up since. Any other one
/// stays, and is the error that was `found`.
pub(crate) fn remove_unused(files: &dyn Files, found: LogError) -> Result<(), LogError> {
    if load(files, None)?.is_some_and(|log| !log.replay.groups.is_empty()) {
        return Err(found);
    }
    let remove = || {
        // By name, the segment goes after the file that says that it has to be there.
        files.list(DIR)?.iter().try_for_each(|name| files.remove(&format!("{DIR}/{name}")))?;
        files.sync_dir(DIR)
    };
    remove().map_err(LogError::disk("removing a log that was never used"))
}

/// Makes what was read the durable truth, and the files as a writer wants them: nothing is left of an interrupted write,
/// nor of a segment that was being prepared.
pub(crate) fn make_good(files: &dyn Files, loaded: &Loaded) -> Result<(), LogError> {
    let done = || {
        if_there(files.remove(SPARE))?;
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
    done().map_err(LogError::disk("making the log's end good"))
}
