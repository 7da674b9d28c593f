//! Every relative link in the docs leads to an existing file and heading, so a guarantee cannot lose its test.

use std::fs;
use std::path::Path;

use crate::files;

/// Returns the targets of the inline links and link definitions in `markdown`.
fn link_targets(markdown: &str) -> impl Iterator<Item = &str> {
    let inline = markdown.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let definitions = markdown.lines().filter_map(|line| Some(line.strip_prefix('[')?.split_once("]: ")?.1));
    inline.chain(definitions).filter(|target| !target.contains("://"))
}

/// Returns true if `page` has a heading with the GitHub-style `anchor`.
fn has_heading(page: &Path, anchor: &str) -> bool {
    let markdown = fs::read_to_string(page).unwrap_or_default();
    markdown.lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "") == anchor
    })
}

#[test]
fn relative_links_in_the_docs_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for page in files::with_extension(&files::root(), "md") {
        let markdown = fs::read_to_string(&page).expect("the page can be read");
        for target in link_targets(&markdown) {
            let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            if !file.exists() || !(anchor.is_empty() || has_heading(&file, anchor)) {
                broken.push(format!("{}: {target}", page.display()));
            }
            checked += 1;
        }
    }
    assert!(checked > 0, "no links were found");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}
