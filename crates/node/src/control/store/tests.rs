//! Tests of the sled-backed control store, including its detection of corrupt files.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

use tokio::time::sleep;

use super::*;

fn changes(pairs: &[(&str, Option<&'static [u8]>)]) -> BTreeMap<String, Option<Bytes>> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), value.map(Bytes::from_static))).collect()
}

fn sled_of(store: &SledControlStore) -> sled::Db {
    store.open.try_lock().unwrap().as_ref().unwrap().database.clone()
}

#[tokio::test]
async fn rewrite_keeps_the_parts_and_no_earlier_value() {
    fn has_text(path: &Path) -> bool {
        match std::fs::read_dir(path) {
            Ok(mut entries) => entries.any(|entry| has_text(&entry.unwrap().path())),
            Err(_) => std::fs::read(path).unwrap().windows(15).any(|window| window == b"ann@example.org"),
        }
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("a", Some(b"ann@example.org")), ("b", Some(b"2"))])).await.unwrap();
    store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
    std::fs::create_dir(path.join(files::DAMAGED)).unwrap();
    std::fs::copy(path.join(files::LOG), path.join(files::DAMAGED).join(files::LOG)).unwrap();
    assert!(has_text(&path.join(files::LOG)));

    store.rewrite().await.unwrap();
    assert!(!has_text(&path));
    store.commit(changes(&[("c", Some(b"3"))])).await.unwrap();
    drop(store);
    let parts = SledControlStore::open(&path).await.unwrap().load().await.unwrap();
    let parts: Vec<_> = parts.iter().map(|(name, part)| (name.as_str(), &part[..])).collect();
    assert_eq!(parts, [("a", &b"1"[..]), ("b", b"2"), ("c", b"3")]);
}

#[tokio::test]
async fn commits_survive_reopening() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("a", Some(b"1")), ("b", Some(b"2"))])).await.unwrap();
    store.commit(changes(&[("a", None), ("c", Some(b"3"))])).await.unwrap();
    drop(store);
    let parts = SledControlStore::open(&path).await.unwrap().load().await.unwrap();
    let parts: Vec<_> = parts.iter().map(|(name, part)| (name.as_str(), &part[..])).collect();
    assert_eq!(parts, [("b", &b"2"[..]), ("c", b"3")]);
}

#[tokio::test]
async fn unfinished_sled_snapshot_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
    let parts = store.load().await.unwrap();
    drop(store);
    // The file that a start on a full disk leaves behind.
    std::fs::write(path.join("snap.7FFFFFFFFFFFFFFF.generating"), "").unwrap();
    assert_eq!(SledControlStore::open(&path).await.unwrap().load().await.unwrap(), parts);
}

#[tokio::test]
async fn read_copy_reads_the_store_without_opening_it() {
    let directory = tempfile::tempdir().unwrap();
    let (path, copy_dir) = (directory.path().join("control"), directory.path().join("aside"));
    assert_eq!(
        SledControlStore::read_copy(&path, &copy_dir).await.unwrap(),
        Some(Parts::new()),
        "a missing store reads as empty"
    );
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
    let parts = store.load().await.unwrap();
    // Reading a copy works even while the store is open and locked.
    assert_eq!(SledControlStore::read_copy(&path, &copy_dir).await.unwrap(), Some(parts));
    sled_of(&store).insert("a", vec![2]).unwrap();
    sled_of(&store).flush().unwrap();
    assert_eq!(SledControlStore::read_copy(&path, &copy_dir).await.unwrap(), None, "a corrupt store reads as None");
    assert!(path.exists() && !copy_dir.exists());
}

#[tokio::test]
async fn open_waits_for_the_lock() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    assert!(SledControlStore::try_open(&path).await.unwrap_err().is_locked());
    let waiting = async { SledControlStore::open(&path).await.unwrap() };
    let leaving = async {
        sleep(caps::CONTROL_LOCK_TIMEOUT / 20).await;
        drop(store);
    };
    tokio::join!(waiting, leaving);
}

#[tokio::test]
async fn any_flipped_bit_in_a_part_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("policies", Some(b"all of them"))])).await.unwrap();
    let mut sealed = sled_of(&store).get("policies").unwrap().unwrap().to_vec();
    for bit in 0..sealed.len() * 8 {
        sealed[bit / 8] ^= 1 << (bit % 8);
        sled_of(&store).insert("policies", &sealed[..]).unwrap();
        let error = store.load().await.unwrap_err();
        assert!(matches!(&error, StoreError::Damaged { part, .. } if part == "policies"), "bit {bit}: {error}");
        sealed[bit / 8] ^= 1 << (bit % 8);
    }
}

/// However sled's files are corrupted, loading returns either a state that was committed as a whole or an error.
#[tokio::test]
async fn corrupt_files_yield_a_committed_state_or_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    let mut states = vec![store.load().await.unwrap()];
    for round in 0..40_u8 {
        let value = |part: u8| Bytes::from(vec![round ^ part; 900]);
        let mut parts: BTreeMap<_, _> =
            (0..6).map(|part| (format!("part{part}"), (round % 6 != part).then(|| value(part)))).collect();
        parts.insert("applied".to_owned(), Some(Bytes::from(vec![round; 8])));
        store.commit(parts).await.unwrap();
        states.push(store.load().await.unwrap());
    }
    drop(store);
    // sled closes its files from a background thread. A successful reopen proves that it has finished.
    let whole = SledControlStore::open(&path).await.unwrap();
    assert_eq!(Some(&whole.load().await.unwrap()), states.last());
    let files = ["db", "conf"].map(|name| (name, std::fs::read(path.join(name)).unwrap()));
    let snaps: Vec<_> = std::fs::read_dir(&path)
        .unwrap()
        .flatten()
        .filter(|entry| entry.path().is_file() && files.iter().all(|(name, _)| entry.file_name() != *name))
        .map(|entry| (entry.file_name(), std::fs::read(entry.path()).unwrap()))
        .collect();
    // The end of the region that sled has written to.
    let used = files[0].1.iter().rposition(|byte| *byte != 0).unwrap();
    let (mut old, mut refused) = (0, 0);
    for (round, at) in (0..used).step_by(used / 150).enumerate() {
        let damaged = directory.path().join("damaged");
        std::fs::create_dir(&damaged).unwrap();
        for (name, bytes) in &files {
            let mut bytes = bytes.clone();
            let place = at.min(bytes.len() - 1);
            match (round % 5, *name) {
                (0 | 1, "db") => bytes[place] ^= 1 << (round % 8),
                (2, "db") => bytes.truncate(place),
                (3, "conf") => bytes.truncate(at % bytes.len()),
                _ => {}
            }
            std::fs::write(damaged.join(name), bytes).unwrap();
        }
        snaps.iter().for_each(|(name, bytes)| std::fs::write(damaged.join(name), bytes).unwrap());
        let loaded = match SledControlStore::open(&damaged).await {
            Ok(store) => store.load().await,
            Err(error) => Err(error),
        };
        match loaded {
            Ok(parts) if Some(&parts) == states.last() => {}
            Ok(_) if round % 5 == 4 => panic!("an intact database did not return the last commit"),
            Err(error) if round % 5 == 4 => panic!("an intact database failed to load: {error}"),
            Ok(parts) => {
                assert!(states.contains(&parts), "corruption at byte {at} produced a state that was never committed");
                old += 1;
            }
            Err(_) => refused += 1,
        }
        std::fs::remove_dir_all(&damaged).unwrap();
    }
    assert!(old + refused > 10, "too few corruptions had an effect: {old} older states, {refused} errors");
}

#[tokio::test]
async fn part_from_an_older_commit_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let store = SledControlStore::open(&path).await.unwrap();
    store.commit(changes(&[("a", Some(b"1")), ("b", Some(b"1"))])).await.unwrap();
    let before = sled_of(&store).get("a").unwrap().unwrap();
    store.commit(changes(&[("a", Some(b"2")), ("b", Some(b"2"))])).await.unwrap();
    sled_of(&store).insert("a", before).unwrap();
    assert!(matches!(store.load().await, Err(StoreError::Mixed(_))));
    sled_of(&store).remove("a").unwrap();
    assert!(matches!(store.load().await, Err(StoreError::Mixed(_))));
}

/// Commits parts that make sled move pages into blobs, and returns the store with the state after each commit.
async fn store_with_blobs(path: &Path) -> (SledControlStore, Vec<Parts>) {
    let (store, mut states) = (SledControlStore::open(path).await.unwrap(), vec![Parts::new()]);
    for round in 0..12_u8 {
        let part = |part: u8| (format!("part{part}"), Some(Bytes::from(vec![round ^ part; 40 << 10])));
        store.commit((0..5).map(part).collect()).await.unwrap();
        let synced = crate::mutex::locked(&store.open.try_lock().unwrap().as_ref().unwrap().blobs).0.clone();
        assert!(blob_names(path).is_subset(&synced), "commit {round} left a blob unsynced");
        states.push(store.load().await.unwrap());
    }
    assert!(!blob_names(path).is_empty());
    (store, states)
}

fn blob_names(store: &Path) -> BTreeSet<OsString> {
    files::file_names(&store.join(files::BLOBS)).unwrap()
}

/// Copies a store, and applies `damage` to each blob of the copy.
fn copy_with_damaged_blobs(store: &Path, copy: &Path, damage: impl Fn(&Path)) {
    files::copy(store, copy).unwrap();
    blob_names(copy).iter().for_each(|name| damage(&copy.join(files::BLOBS).join(name)));
}

#[tokio::test]
async fn blobs_are_synced_and_copied() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let (store, states) = store_with_blobs(&path).await;
    let copied = SledControlStore::read_copy(&path, &directory.path().join("copy")).await.unwrap();
    assert!(copied.as_ref() == states.last());
    drop(store);
    let store = SledControlStore::open_or_reset(&path).await.unwrap();
    assert!(Some(&store.load().await.unwrap()) == states.last());
    assert!(!path.join(files::DAMAGED).exists());
}

#[tokio::test]
async fn damaged_blobs_are_reported_and_the_store_is_reset() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control");
    let _store = store_with_blobs(&path).await;
    let damages: [fn(&mut Vec<u8>); 4] =
        [Vec::clear, |blob| blob.truncate(4_096), |blob| blob.fill(0), |blob| blob[70_000] ^= 1];
    for (nth, damage) in damages.into_iter().enumerate() {
        let copy = directory.path().join(nth.to_string());
        copy_with_damaged_blobs(&path, &copy, |blob| {
            let mut bytes = std::fs::read(blob).unwrap();
            damage(&mut bytes);
            std::fs::write(blob, bytes).unwrap();
        });
        let error = SledControlStore::open(&copy).await.unwrap_err();
        assert!(matches!(&error, StoreError::Damaged { part, .. } if part.starts_with("blobs/")), "{error}");
        assert_eq!(SledControlStore::read_copy(&copy, &directory.path().join("aside")).await.unwrap(), None);

        let damaged_blobs = blob_names(&copy);
        let store = SledControlStore::open_or_reset(&copy).await.unwrap();
        assert_eq!(store.load().await.unwrap(), Parts::new());
        assert_eq!(blob_names(&copy.join(files::DAMAGED)), damaged_blobs);
        store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
        drop(store);
        assert_eq!(SledControlStore::open_or_reset(&copy).await.unwrap().load().await.unwrap()["a"], &b"1"[..]);
    }
}

#[tokio::test]
async fn missing_blobs_yield_a_committed_state() {
    let directory = tempfile::tempdir().unwrap();
    let (path, copy) = (directory.path().join("control"), directory.path().join("copy"));
    let (_store, states) = store_with_blobs(&path).await;
    copy_with_damaged_blobs(&path, &copy, |blob| std::fs::remove_file(blob).unwrap());
    let store = SledControlStore::open_or_reset(&copy).await.unwrap();
    assert!(states.contains(&store.load().await.unwrap()));
    store.commit(changes(&[("a", Some(b"1"))])).await.unwrap();
    assert_eq!(store.load().await.unwrap()["a"], &b"1"[..]);
}

#[tokio::test]
async fn store_that_cannot_be_accessed_is_not_reset() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join(files::LOG)).unwrap();
    let error = SledControlStore::open_or_reset(directory.path()).await.unwrap_err();
    assert!(matches!(&error, StoreError::Database { source: sled::Error::Io(_), .. }), "{error}");
    assert!(!directory.path().join(files::DAMAGED).exists());
}

#[tokio::test]
async fn panic_in_sled_is_reported_as_damage() {
    let error = blocking::blocking::<()>(Path::new("control"), || panic!("inconsistent")).await.unwrap_err();
    assert!(error.is_damage());
    assert!(error.to_string().starts_with("the control store control failed: sled cannot read its files; "), "{error}");
}

#[tokio::test]
async fn oversized_part_is_rejected() {
    let large = Bytes::from(vec![0; caps::CONTROL_PART_BYTES + 1]);
    let error = MemoryControlStore::default().commit([("x".to_owned(), Some(large))].into()).await.unwrap_err();
    assert!(matches!(error, StoreError::TooLarge(_)));
}
