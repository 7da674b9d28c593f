//! Each shipped crate is a complete package: it has the licence, and reads no file that `cargo package` leaves out.

use std::fs;
use std::path::{Component, Path, PathBuf};

use crate::files::{self, read};

/// The line by which a manifest leaves out the directories that may rely on the rest of the repository.
const EXCLUDE: &str = r#"exclude = ["/benches", "/tests"]"#;

fn packages() -> Vec<PathBuf> {
    let crates = fs::read_dir(files::root().join("crates")).expect("the directory can be listed");
    let packages: Vec<_> = crates.map(|entry| entry.expect("the entry exists").path()).collect();
    assert!(packages.len() >= 6, "{packages:?}");
    packages
}

/// Returns true if `path`, relative to the package's root, is in the package.
fn is_packaged(path: &Path) -> bool {
    let mut names = Vec::new();
    let stays_inside = path.components().all(|component| match component {
        Component::Normal(name) => {
            names.push(name);
            true
        }
        Component::ParentDir => names.pop().is_some(),
        other => other == Component::CurDir,
    });
    stays_inside && !names.first().is_some_and(|name| *name == "benches" || *name == "tests")
}

/// Returns the paths outside the package that `source` refers to. `file` is its own path in the package.
fn outside_inputs<'a>(file: &Path, source: &'a str) -> Vec<&'a str> {
    let mut outside = Vec::new();
    for marker in ["include!(", "include_str!(", "include_bytes!(", "#[path =", "CARGO_MANIFEST_DIR\""] {
        for rest in source.split(marker).skip(1) {
            let Some(path) = rest.split(';').next().and_then(|statement| statement.split('"').nth(1)) else { continue };
            let resolved = match marker.starts_with("CARGO") {
                true => PathBuf::from(path.trim_start_matches('/')),
                false => file.with_file_name(path),
            };
            outside.extend((!is_packaged(&resolved)).then_some(path));
        }
    }
    outside
}

fn symlinks(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("the directory can be listed");
    let in_entry = |path: PathBuf| match (path.is_symlink(), path.is_dir()) {
        (true, _) => vec![path],
        (false, true) => symlinks(&path),
        (false, false) => Vec::new(),
    };
    entries.flat_map(|entry| in_entry(entry.expect("the entry exists").path())).collect()
}

#[test]
fn inputs_outside_a_package_are_found() {
    let source = r#"
        const A: &str = include_str!("../../README.md");
        const B: &str = include_str!("../../../docs/page.md");
        const C: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/generated.bin"));
        const D: &[u8] = include_bytes!("../../tests/data.bin");
        let e = Path::new(env!("CARGO_MANIFEST_DIR")).join("proto");
        let f = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
    "#;
    let found = outside_inputs(Path::new("src/a/b.rs"), source);
    assert_eq!(found, ["../../../docs/page.md", "../../tests/data.bin", "/../deploy"]);
}

#[test]
fn packaged_sources_read_only_packaged_files() {
    let mut outside = Vec::new();
    for package in packages() {
        assert!(read(package.join("Cargo.toml")).contains(EXCLUDE), "{} lacks `{EXCLUDE}`", package.display());
        for path in files::with_extension(&package, "rs") {
            let file = path.strip_prefix(&package).expect("the file is in the package");
            if is_packaged(file) {
                let source = read(&path);
                outside
                    .extend(outside_inputs(file, &source).iter().map(|input| format!("{}: {input}", path.display())));
            }
        }
    }
    assert!(outside.is_empty(), "inputs outside their package:\n{}", outside.join("\n"));
}

#[test]
fn copies_in_packages_match_their_originals() {
    let root = files::root();
    let licences = packages().into_iter().map(|package| ("LICENSE", package.join("LICENSE")));
    let others = [
        ("deploy/starter-policies.toml", "crates/node/src/commands/dev/starter-policies.toml"),
        ("deploy/adapter-policy.toml", "crates/node/src/commands/dev/adapter-policy.toml"),
        ("deploy/adapter-policy-aligned.toml", "crates/node/src/commands/dev/adapter-policy-aligned.toml"),
        ("LICENSE", "clients/python/LICENSE"),
        ("LICENSE", "clients/node/LICENSE"),
    ];
    for (original, copy) in licences.chain(others.map(|(original, copy)| (original, root.join(copy)))) {
        assert!(read(root.join(original)) == read(&copy), "run `cp {original} {}`", copy.display());
    }
}

/// Git for Windows checks a symlink out as a text file.
#[test]
fn packages_contain_no_symlinks() {
    assert_eq!(symlinks(&files::root().join("crates")), Vec::<PathBuf>::new());
}
