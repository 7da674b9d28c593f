//! Every relative link in the docs leads to an existing file and heading, so a guarantee cannot lose its test.
//! Every page is in the book.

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

/// mdBook leaves out a page that its summary does not list, and links to that page then break.
#[test]
fn summary_links_to_every_page() {
    let docs = files::root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let markdown = fs::read_to_string(&summary).expect("the summary can be read");
    let listed: Vec<_> = link_targets(&markdown).map(|target| docs.join(target)).collect();
    let mut missing = files::with_extension(&docs, "md");
    missing.retain(|page| *page != summary && !listed.contains(page));
    assert!(missing.is_empty(), "add these pages to docs/SUMMARY.md: {missing:?}");
}
