//! What fuzzers found interesting, on every machine and without a fuzzer: each target over its corpus in `tests/fuzz/corpus`.
//!
//! `QUORATE_BLESS=1 cargo test -p quorate-tests --test corpus` writes the seeds anew, which are real encodings; `just fuzz` adds to
//! them. Small files that have checksums are also read with each of their bits turned over.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quorate_tests::fuzz::{TARGETS, Target};

/// Files up to that many bytes are damaged bit by bit.
const SMALL: usize = 1500;

fn corpora() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus")
}

/// The files of a target's corpus, by name.
fn corpus(target: &Target) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(corpora().join(target.name)).expect("every target has a corpus");
    let file = |path: PathBuf| {
        let name = path.file_name().expect("a file has a name").to_string_lossy().into_owned();
        (name, fs::read(&path).expect("it can be read"))
    };
    entries.map(|entry| file(entry.expect("it can be listed").path())).collect()
}

#[test]
fn every_target_has_its_seeds_and_every_corpus_its_target() {
    if std::env::var_os("QUORATE_BLESS").is_some() {
        for target in TARGETS {
            let directory = corpora().join(target.name);
            fs::create_dir_all(&directory).expect("it can be made");
            for (name, seed) in (target.seeds)() {
                fs::write(directory.join(name), seed).expect("it can be written");
            }
        }
    }
    let corpora = fs::read_dir(corpora()).expect("there are corpora");
    let corpora: BTreeSet<_> = corpora.map(|entry| entry.expect("it can be listed").file_name()).collect();
    assert_eq!(corpora, TARGETS.iter().map(|target| target.name.into()).collect());
    for target in TARGETS {
        let corpus = corpus(target);
        for (name, seed) in (target.seeds)() {
            let said =
                "is what it was: a format that changed needs a version, and QUORATE_BLESS=1 writes the seeds anew";
            assert!(corpus.get(name) == Some(&seed), "{}/{name} {said}", target.name);
        }
    }
}

#[test]
#[allow(clippy::print_stderr, reason = "which file it was, where it fails")]
fn whatever_was_found_once_holds() {
    for target in TARGETS {
        for (name, bytes) in corpus(target) {
            eprintln!("{}/{name}", target.name);
            (target.run)(&bytes);
        }
    }
}

#[test]
fn a_file_with_a_flipped_bit_is_never_taken_for_another() {
    for target in TARGETS {
        let Some(load) = target.load else { continue };
        let mut loaded = 0;
        // Not what fuzzers found: of that, a log may end in what nothing vouches for, as after a crash.
        for (name, mut bytes) in (target.seeds)().into_iter().filter(|(_, bytes)| bytes.len() <= SMALL) {
            let whole = load(&bytes).expect("a real encoding is whole");
            loaded += 1;
            for bit in 0..bytes.len() * 8 {
                bytes[bit / 8] ^= 1 << (bit % 8);
                let damaged = load(&bytes);
                assert!(damaged.is_none_or(|damaged| damaged == whole), "bit {bit} of {}/{name}", target.name);
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
        }
        assert!(loaded > 0, "{} has no small file", target.name);
    }
}
