//! The top-level modules of a crate must not import each other in a cycle.
//!
//! The check is textual: it follows `crate::module` paths outside comments and test code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::files;

/// Each top-level module with the top-level modules that it imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the first segment of each `crate::` path in `source`, up to its inline test module.
fn imported_modules(source: &str) -> BTreeSet<String> {
    let production = source.split("\nmod tests {").next().unwrap_or_default();
    let code: String = production.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let first_segment =
        |path: &str| path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        match path.strip_prefix('{').and_then(|list| list.split(';').next()) {
            Some(list) => modules.extend(list.split(',').map(first_segment)),
            None => modules.extend([first_segment(path)]),
        }
    }
    modules
}

fn import_graph(src: &Path) -> Graph {
    let mut graph = Graph::new();
    for file in files::with_extension(src, "rs") {
        let path = file.strip_prefix(src).expect("the file is under src").with_extension("");
        let parts: Vec<_> = path.iter().map(|part| part.to_string_lossy()).collect();
        if parts[0] != "bin" && !parts.iter().any(|part| part.ends_with("tests")) {
            let imports = imported_modules(&fs::read_to_string(&file).expect("the file can be read"));
            graph.entry(parts[0].to_string()).or_default().extend(imports.into_iter().filter(|to| *to != parts[0]));
        }
    }
    graph
}

/// Repeatedly removes the modules that cannot be on a cycle, and returns the rest.
fn cyclic_part(mut graph: Graph) -> Graph {
    loop {
        let imported: BTreeSet<String> = graph.values().flatten().cloned().collect();
        let before = graph.clone();
        graph.values_mut().for_each(|imports| imports.retain(|to| before.contains_key(to)));
        graph.retain(|module, imports| !imports.is_empty() && imported.contains(module));
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn cycle_is_found_through_grouped_imports() {
    let sources = [("a", "use crate::{b::B, d};"), ("b", "use crate::a::A;"), ("c", "use crate::a;"), ("d", "")];
    let graph = sources.map(|(module, source)| (module.to_owned(), imported_modules(source))).into();
    assert_eq!(cyclic_part(graph).into_keys().collect::<Vec<_>>(), ["a", "b"]);
}

#[test]
fn no_crate_has_an_import_cycle() {
    let libraries = files::with_extension(&files::root(), "rs").into_iter().filter(|file| file.ends_with("src/lib.rs"));
    let mut checked = 0;
    for library in libraries {
        let src = library.parent().expect("lib.rs is in src");
        assert_eq!(cyclic_part(import_graph(src)), Graph::new(), "import cycle in {}", src.display());
        checked += 1;
    }
    assert!(checked > 0, "no crates were found");
}
