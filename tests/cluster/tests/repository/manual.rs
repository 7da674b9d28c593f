//! The manual keeps the topics that users need, and no file sends them to an address that the project does not own.

use std::fs;

use crate::files::{self, read};

#[test]
fn each_production_control_has_a_section_with_an_example() {
    let page = read("docs/controls.md");
    for (heading, example) in [
        ("Backoff with jitter", "random.uniform("),
        ("A local ceiling", "InFlightLimit::new("),
        ("Signed identities", "SigningKeys::new("),
        ("Limits at every ingress", "$ quorate check "),
        ("A load test", "$ quorate bench --url "),
        ("Fallbacks", "set_unavailable("),
        ("Hot keys", "$ quorate keys top"),
        ("False positives", "$ quorate false-positive "),
    ] {
        let section = page.split("\n## ").find(|section| section.starts_with(heading));
        let section = section.unwrap_or_else(|| panic!("docs/controls.md needs the section `{heading}`"));
        let mut blocks = section.split("```").skip(1).step_by(2);
        assert!(blocks.any(|block| block.contains(example)), "`{heading}` needs an example with `{example}`");
    }
}

#[test]
fn guarantees_name_the_consistency_model() {
    let page = read("docs/guarantees.md");
    assert!(page.contains("are *linearizable*") && page.contains("not linearizable"));
}

/// The project does not own this address. Its owner could serve code to every reader who follows an install command.
#[test]
fn no_page_or_manifest_names_a_repository_of_the_project() {
    let address = ["github.com", "quorate"].join("/");
    for extension in ["md", "rs", "toml", "json", "yaml", "service"] {
        for file in files::with_extension(&files::root(), extension) {
            let text = fs::read(&file).expect("the file can be read");
            assert!(!String::from_utf8_lossy(&text).contains(&address), "{}", file.display());
        }
    }
}
