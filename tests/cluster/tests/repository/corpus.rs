//! Replays the fuzz corpus, one archive per target in `tests/fuzz/corpus`, on stable Rust and without a fuzzer.
//!
//! `QUORATE_BLESS=1 cargo test -p quorate-tests --test repository` rewrites the seeds in the archives, and `just fuzz`
//! adds the inputs that the fuzzer finds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use quorate_tests::fuzz::{TARGETS, Target};

/// Seeds up to this size are tested with each of their bits flipped.
const MAX_BIT_FLIP_BYTES: usize = 1500;

/// The inputs of one fuzz target, by file name.
type Corpus = BTreeMap<String, Vec<u8>>;

fn corpus_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus")
}

fn archive_path(target: &Target) -> PathBuf {
    corpus_directory().join(format!("{}.tar.gz", target.name))
}

fn read_corpus(target: &Target) -> io::Result<Corpus> {
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(archive_path(target))?));
    let mut corpus = Corpus::new();
    for entry in archive.entries()? {
        let (mut entry, mut input) = (entry?, Vec::new());
        entry.read_to_end(&mut input)?;
        corpus.insert(entry.path()?.display().to_string(), input);
    }
    Ok(corpus)
}

/// Adds the target's current seeds to its archive, creating the archive if needed. Leaves it alone if nothing changes.
fn bless_seeds(target: &Target) -> io::Result<()> {
    let old = if archive_path(target).exists() { read_corpus(target)? } else { Corpus::new() };
    let mut corpus = old.clone();
    corpus.extend((target.seeds)().into_iter().map(|(name, seed)| (name.to_owned(), seed)));
    if corpus == old {
        return Ok(());
    }
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::best()));
    for (name, input) in &corpus {
        let mut header = tar::Header::new_ustar();
        header.set_size(input.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, input.as_slice())?;
    }
    // The other tests may be reading the archive, so replace it atomically.
    let staged = archive_path(target).with_extension("new");
    fs::write(&staged, archive.into_inner()?.finish()?)?;
    fs::rename(staged, archive_path(target))
}

#[test]
fn every_target_has_a_corpus_with_its_current_seeds() {
    if std::env::var_os("QUORATE_BLESS").is_some() {
        TARGETS.iter().try_for_each(bless_seeds).expect("the archives can be rewritten");
    }
    let archives = fs::read_dir(corpus_directory()).expect("the corpus directory exists");
    let archives: BTreeSet<_> = archives.map(|entry| entry.expect("the directory can be listed").path()).collect();
    assert_eq!(archives, TARGETS.iter().map(archive_path).collect());
    for target in TARGETS {
        let corpus = read_corpus(target).expect("the archive can be read");
        for (name, seed) in (target.seeds)() {
            assert!(
                corpus.get(name) == Some(&seed),
                "seed {}/{name} has changed: give a changed format a new version, then rerun with QUORATE_BLESS=1",
                target.name
            );
        }
    }
}

#[test]
#[allow(clippy::print_stderr, reason = "a failure must show which input caused it")]
fn every_corpus_input_passes_its_target() {
    for target in TARGETS {
        for (name, bytes) in read_corpus(target).expect("the archive can be read") {
            eprintln!("{}/{name}", target.name);
            (target.run)(&bytes);
        }
    }
}

#[test]
fn flipped_bit_never_changes_what_a_file_loads_as() {
    for target in TARGETS {
        let Some(load) = target.load else { continue };
        let mut loaded = 0;
        // Seeds only: a fuzzer's log may end in unsynced records, which a flipped bit legitimately truncates.
        for (name, mut bytes) in (target.seeds)().into_iter().filter(|(_, bytes)| bytes.len() <= MAX_BIT_FLIP_BYTES) {
            let intact = load(&bytes).expect("a seed loads");
            loaded += 1;
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                let damaged = load(&bytes);
                assert!(damaged.is_none_or(|damaged| damaged == intact), "bit {bit} of {}/{name}", target.name);
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        }
        assert!(loaded > 0, "{} has no small seed", target.name);
    }
}
