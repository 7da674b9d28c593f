//! Every planted fault is a block `if planted!(Name) { … }`, so that deleting the block leaves the correct code.
//!
//! Further conditions may follow with `&&`. The check is textual, and relies on rustfmt's layout.

use std::fs;

use crate::files;

const MACRO: &str = "planted!(";

/// Returns whether `lines` begin with an `if` that runs only under one planted fault, and that has no `else`.
fn is_deletable(lines: &[&str]) -> bool {
    let code = lines[0].trim_start();
    let indent = &lines[0][..lines[0].len() - code.len()];
    let Some(opening) = lines.iter().position(|line| line.ends_with('{')) else { return false };
    let condition = lines[..=opening].iter().map(|line| line.trim()).collect::<Vec<_>>().join(" ");
    let Some((before, after)) = condition.split_once(MACRO) else { return false };
    let rest = after.split_once(')').map_or("", |(_, rest)| rest);
    let closing =
        lines[opening..].iter().filter_map(|line| line.strip_prefix(indent)).find(|line| line.starts_with('}'));
    ["if ", "if crate::", "if quorate_core::"].contains(&before)
        && (rest == " {" || rest.starts_with(" && "))
        && !["||", " else "].iter().any(|alternative| outside_parentheses(rest).contains(alternative))
        && closing == Some("}")
}

fn outside_parentheses(text: &str) -> String {
    let mut depth = 0;
    let is_outside = |c: &char| {
        depth += i32::from(*c == '(') - i32::from(*c == ')');
        depth == 0
    };
    text.chars().filter(is_outside).collect()
}

/// Returns the line number of each planted fault in `source`, and whether it could be deleted.
fn faults(source: &str) -> Vec<(usize, bool)> {
    let lines: Vec<&str> = source.lines().collect();
    let has_fault = |at: &usize| lines[*at].contains(MACRO) && !lines[*at].trim_start().starts_with("//");
    (0..lines.len()).filter(has_fault).map(|at| (at + 1, is_deletable(&lines[at..]))).collect()
}

#[test]
fn only_a_leading_fault_without_an_alternative_is_deletable() {
    let cases = [
        ("if crate::planted!(A) {\n    return;\n}", true),
        ("if planted!(A) && (b || c) {\n    if d {\n    } else {\n    }\n}", true),
        ("if quorate_core::planted!(A)\n    && b\n{\n    return;\n}", true),
        ("if !planted!(A) {\n    work();\n}", false),
        ("if b && planted!(A) {\n    return;\n}", false),
        ("if planted!(A) || b {\n    return;\n}", false),
        ("if planted!(A) && b\n    || c\n{\n    return;\n}", false),
        ("if planted!(A) {\n    return;\n} else {\n    work();\n}", false),
        ("if planted!(A) && b { 0 } else { 1 }\nif c {\n}", false),
        ("let a = if planted!(A) { 0 } else { 1 };", false),
        ("Some(_) if planted!(A) => {\n    return;\n}", false),
    ];
    for (source, expected) in cases {
        assert_eq!(faults(source), [(1, expected)], "{source}");
    }
}

#[test]
fn every_planted_fault_could_be_deleted() {
    let (root, mut checked, mut misshapen) = (files::root(), 0, Vec::new());
    for file in files::with_extension(&root.join("crates"), "rs") {
        let path = file.strip_prefix(&root).expect("the file is in the repository").display();
        for (line, is_deletable) in faults(&fs::read_to_string(&file).expect("the file can be read")) {
            checked += 1;
            misshapen.extend((!is_deletable).then(|| format!("{path}:{line}")));
        }
    }
    assert!(checked > 0, "no planted faults were found");
    assert!(misshapen.is_empty(), "write these as a leading `if planted!(Name) {{ … }}`:\n{}", misshapen.join("\n"));
}
