//! Checks that the architecture page leads to code that exists.
//!
//! A span in backticks is a path if it has no space, and either contains a slash or names a source file. It must start
//! at the repository's root. In a table, the cell after one with a single Rust file lists functions of that file.

use std::path::Path;

use anyhow::Context as _;

const PAGE: &str = "docs/architecture.md";
const SOURCE_EXTENSIONS: [&str; 3] = ["proto", "py", "rs"];

pub fn findings(root: &Path) -> anyhow::Result<Vec<String>> {
    let page = std::fs::read_to_string(root.join(PAGE));
    let page = page.with_context(|| format!("cannot read {PAGE}"))?;
    let mut found = Vec::new();
    for (line, number) in page.lines().zip(1..) {
        let problems = missing_paths(root, line).chain(missing_functions(root, line));
        found.extend(problems.map(|problem| format!("{PAGE}:{number}: {problem}")));
    }
    Ok(found)
}

fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn is_path(span: &str) -> bool {
    let extension = Path::new(span).extension().unwrap_or_default();
    let is_source = SOURCE_EXTENSIONS.iter().any(|source| extension == *source);
    !span.contains(' ') && (span.contains('/') || is_source)
}

fn missing_paths(root: &Path, line: &str) -> impl Iterator<Item = String> {
    let missing = spans(line).filter(|span| is_path(span) && !root.join(span).exists());
    missing
        .map(|path| format!("`{path}`: no such file; use a path relative to the repository root"))
}

fn missing_functions(root: &Path, line: &str) -> Vec<String> {
    let cells: Vec<&str> = line.split('|').collect();
    let mut found = Vec::new();
    for [file_cell, function_cell] in cells.array_windows() {
        let [path] = Vec::from_iter(spans(file_cell))[..] else { continue };
        if Path::new(path).extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        // A missing file has its own finding.
        let Ok(code) = std::fs::read_to_string(root.join(path)) else { continue };
        for name in spans(function_cell) {
            if !code.contains(&format!("fn {name}(")) && !code.contains(&format!("fn {name}<")) {
                found.push(format!("`{name}`: {path} has no such function"));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]
    fn missing_paths_and_functions_are_reported_with_their_line() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| std::fs::write(root.path().join(path), text).unwrap();
        std::fs::create_dir(root.path().join("docs")).unwrap();
        write("docs/a.rs", "fn append() {} fn send<T>() {}");
        for (line, missing) in [
            ("See `docs/a.rs`, `docs`, `Put`, `a / b` and the `.proto` files.", None),
            ("| sync | `docs/a.rs` | `append`, `send` |", None),
            ("See `a.rs`.", Some("a.rs")),
            ("See `docs/old/`.", Some("docs/old/")),
            ("| sync | `docs/b.rs` | `append` |", Some("docs/b.rs")),
            ("| sync | `docs/a.rs` | `app` |", Some("app")),
        ] {
            write(PAGE, &format!("# Architecture\n{line}\n"));
            let found = findings(root.path()).unwrap();
            let named: Vec<&str> = found.iter().filter_map(|text| spans(text).next()).collect();
            assert_eq!(named, Vec::from_iter(missing), "{line}");
            assert!(found.iter().all(|text| text.starts_with(&format!("{PAGE}:2: "))), "{found:?}");
        }
    }
}
