//! Checks of project files that cargo's tools do not cover.
//!
//! - A `.rs` file has at most 800 lines. Split a longer file by the state that its parts own.
//! - Every `.rs` file under a `src` directory starts with a `//!` comment that states its purpose. Build scripts,
//!   integration tests and generated code are exempt.
//! - No file contains markers of unfinished work, machine-specific paths, or names that have a meaning only outside the
//!   repository.
//! - References in comments must resolve: a Markdown file must exist, and a safety rule such as `(R1 a)` must have a
//!   heading in `docs/rules.md`. Web links are allowed, but not checked.
//! - Every file with a test is a module of a target that `cargo test` runs. Cargo silently skips a file that no `mod`
//!   declares, and a target with `test = false`.
//!
//! The checks are pure functions of the files' paths and texts, and of cargo's list of targets. A file that is not
//! valid UTF-8 is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::Deserialize;

use crate::step;

const MAX_LINES: usize = 800;

/// Top-level directories that are not checked.
const SKIPPED: &[&str] = &[".git", "target"];

/// Extensions of hand-written files.
const CHECKED_EXTENSIONS: &[&str] =
    &["md", "proto", "py", "rs", "sh", "toml", "txt", "yaml", "yml"];

/// Banned words, each with the reason. They are split in two so that this file passes its own check.
const BANNED: &[(&str, &str)] = &[
    (concat!("TO", "DO"), UNFINISHED),
    (concat!("FIX", "ME"), UNFINISHED),
    (concat!("XX", "X"), UNFINISHED),
    (concat!("HA", "CK"), UNFINISHED),
    (concat!("todo", "!("), UNFINISHED),
    (concat!("unimplemented", "!("), UNFINISHED),
    (concat!("#[ign", "ore"), "a test that never runs proves nothing"),
    (concat!("/ho", "me/"), LOCAL_PATH),
    (concat!("/ro", "ot/"), LOCAL_PATH),
    (concat!("/wo", "rk/"), LOCAL_PATH),
    (concat!("crates", ".io"), "the registry belongs in cargo's configuration, not in the project"),
    (
        concat!("iss", "ue #"),
        "an issue number is ambiguous without its tracker; state the reason instead",
    ),
];

/// The page with a heading for each safety rule.
const RULES: &str = "docs/rules.md";

/// A safety rule's name is one of these letters followed by a number.
const RULE_LETTERS: &str = "WRHLNESM";

const UNFINISHED: &str = "finish the work or remove the note";
const LOCAL_PATH: &str = "machine-specific path";

/// Checks every hand-written file under `root`.
pub fn findings(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut paths = Vec::new();
    collect(root, root, &mut paths)?;
    paths.sort();
    let page = std::fs::read_to_string(root.join(RULES))
        .with_context(|| format!("cannot read {RULES}"))?;
    let rules = rules_of(&page);
    let (mut found, mut code) = (Vec::new(), BTreeMap::new());
    for path in &paths {
        let text = std::fs::read_to_string(root.join(path))
            .with_context(|| format!("cannot read {}", path.display()))?;
        found.extend(file(path, &text));
        found.extend(broken_references(path, &text, &rules, &paths));
        if path.extension().is_some_and(|end| end == "rs") {
            code.insert(path.clone(), text);
        }
    }
    found.extend(tests_that_never_run(&tested_roots(root)?, &code)?);
    Ok(found)
}

/// Lists the Rust files under `dir`.
pub fn sources(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    collect(dir, dir, &mut paths)?;
    let sources = paths.into_iter().filter(|path| path.extension().is_some_and(|end| end == "rs"));
    Ok(sources.map(|path| dir.join(path)).collect())
}

/// Lists the outermost directories called `name` that contain Rust files.
pub fn directories(root: &Path, name: &str) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut directories = BTreeSet::new();
    for path in sources(root)? {
        let inside = path.strip_prefix(root).context("listed path is outside the root")?;
        let above = inside.iter().take_while(|part| *part != name).collect::<PathBuf>();
        if above != inside {
            directories.insert(root.join(above).join(name));
        }
    }
    Ok(directories)
}

/// Appends the hand-written files under `dir` to `paths`, relative to `root`. Does not follow symbolic links.
fn collect(root: &Path, dir: &Path, paths: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    let listing =
        std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    for entry in listing {
        let entry = entry.with_context(|| format!("cannot list {}", dir.display()))?;
        let path = entry.path();
        let relative = path.strip_prefix(root).context("listed path is outside the root")?;
        let kind = entry
            .file_type()
            .with_context(|| format!("cannot get the file type of {}", path.display()))?;
        if kind.is_dir() {
            if !SKIPPED.iter().any(|skipped| relative == Path::new(skipped)) {
                collect(root, &path, paths)?;
            }
        } else if kind.is_file() && is_hand_written(relative) {
            paths.push(relative.to_path_buf());
        }
    }
    Ok(())
}

fn is_hand_written(path: &Path) -> bool {
    // CI scripts have no extension.
    path.starts_with(".ci")
        || path
            .extension()
            .is_some_and(|end| CHECKED_EXTENSIONS.iter().any(|written| end == *written))
}

/// Checks one file's length, module comment and use of banned words.
fn file(path: &Path, text: &str) -> Vec<String> {
    let shown = path.display();
    let mut found = Vec::new();
    if path.extension().is_some_and(|end| end == "rs") {
        let lines = text.lines().count();
        if lines > MAX_LINES {
            found.push(format!("{shown}: {lines} lines, the maximum is {MAX_LINES}"));
        }
        let is_module = path.components().any(|part| part.as_os_str() == "src");
        if is_module && !text.starts_with("//!") {
            found.push(format!(
                "{shown}:1: start the module with a `//!` comment that states its purpose"
            ));
        }
    }
    for (number, line) in text.lines().enumerate() {
        for (word, reason) in BANNED {
            if has(line, word) {
                found.push(format!("{shown}:{}: `{word}`: {reason}", number + 1));
            }
        }
    }
    found
}

/// The safety rules that have a heading in `page`.
fn rules_of(page: &str) -> BTreeSet<&str> {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    headings.flat_map(|line| line.split(' ').nth(1)?.strip_suffix(':')).collect()
}

/// Reports references in a file's comments that are not in `rules` or `paths`. Ignores web links.
fn broken_references(
    path: &Path,
    text: &str,
    rules: &BTreeSet<&str>,
    paths: &[PathBuf],
) -> Vec<String> {
    let mark = match path.extension().and_then(|end| end.to_str()) {
        Some("rs" | "proto") => "//",
        Some("sh" | "toml" | "yaml" | "yml") => "#",
        _ => return Vec::new(),
    };
    let mut found = Vec::new();
    for (number, line) in text.lines().enumerate() {
        // Drop links, whose parts can look like a comment mark, a Markdown file or a rule name.
        let words: Vec<&str> = line.split_whitespace().filter(|it| !it.contains("://")).collect();
        let line = words.join(" ");
        let Some((_, comment)) = line.split_once(mark) else { continue };
        let mut report = |cited: &str, reason: &str| {
            found.push(format!("{}:{}: `{cited}`: {reason}", path.display(), number + 1));
        };
        for word in comment.split(|c: char| !c.is_alphanumeric() && c != '_') {
            if is_rule(word) && !rules.contains(word) {
                report(word, "docs/rules.md has no such rule");
            }
        }
        for word in comment.split(|c: char| !c.is_alphanumeric() && !"_-./".contains(c)) {
            let word = word.trim_end_matches('.');
            let is_page = word.ends_with(".md") && word.len() > ".md".len();
            if is_page && !paths.iter().any(|path| path == Path::new(word)) {
                report(word, "no such file; use a path relative to the repository root");
            }
        }
    }
    found
}

/// Whether `word` looks like the name of a safety rule.
fn is_rule(word: &str) -> bool {
    word.strip_prefix(|c| RULE_LETTERS.contains(c))
        .is_some_and(|number| !number.is_empty() && number.chars().all(|c| c.is_ascii_digit()))
}

/// Whether `line` contains `word` as a whole word.
fn has(line: &str, word: &str) -> bool {
    let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let open_end = word.chars().next_back().is_some_and(is_word_char);
        !(before.is_some_and(is_word_char) || open_end && after.is_some_and(is_word_char))
    })
}

/// The root files of the targets that `cargo test` runs, relative to `root`.
fn tested_roots(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    #[derive(Deserialize)]
    struct Metadata {
        workspace_root: PathBuf,
        packages: Vec<Package>,
    }
    #[derive(Deserialize)]
    struct Package {
        targets: Vec<Target>,
    }
    #[derive(Deserialize)]
    struct Target {
        src_path: PathBuf,
        test: bool,
    }

    let Metadata { workspace_root, packages } = step::metadata(root)?;
    let tested = packages.iter().flat_map(|package| &package.targets).filter(|target| target.test);
    tested.map(|target| Ok(target.src_path.strip_prefix(&workspace_root)?.to_owned())).collect()
}

/// Reports the files in `code` that have tests, but that no chain of `mod` declarations connects to one of `roots`.
fn tests_that_never_run(
    roots: &[PathBuf],
    code: &BTreeMap<PathBuf, String>,
) -> anyhow::Result<Vec<String>> {
    let mut compiled = BTreeSet::new();
    // Each file is paired with the directory of its submodules.
    let mut next: Vec<_> = roots.iter().map(|root| (root.clone(), parent(root))).collect();
    while let Some((path, dir)) = next.pop() {
        let Some(text) = code.get(&path) else { continue };
        if compiled.insert(path.clone()) {
            let parsed = syn::parse_file(text).with_context(|| path.display().to_string())?;
            next.extend(module_files(&parsed.items, &dir, &parent(&path)));
        }
    }
    let is_test = |line: &str| line.starts_with("#[test]") || line.starts_with("#[tokio::test");
    let skipped = code.iter().filter(|(path, text)| {
        !compiled.contains(*path) && text.lines().map(str::trim_start).any(is_test)
    });
    let advice = "declare the file with `mod` in a target that does not have `test = false`";
    Ok(skipped
        .map(|(path, _)| format!("{}: its tests never run; {advice}", path.display()))
        .collect())
}

/// The files that can hold the modules declared in `items`, each with the directory of its own submodules. Modules are
/// in `dir`, unless they have a `path` attribute, which is relative to `base`.
fn module_files(items: &[syn::Item], dir: &Path, base: &Path) -> Vec<(PathBuf, PathBuf)> {
    let mut files = Vec::new();
    for item in items {
        let syn::Item::Mod(module) = item else { continue };
        let inner = dir.join(module.ident.to_string());
        if let Some((_, items)) = &module.content {
            files.extend(module_files(items, &inner, &inner));
        } else if let Some(relative) = module.attrs.iter().find_map(path_attribute) {
            let path = relative.split('/').fold(base.to_owned(), |path, part| match part {
                ".." => parent(&path),
                _ => path.join(part),
            });
            files.push((path.clone(), parent(&path)));
        } else {
            files.push((inner.with_extension("rs"), inner.clone()));
            files.push((inner.join("mod.rs"), inner));
        }
    }
    files
}

fn path_attribute(attribute: &syn::Attribute) -> Option<String> {
    let pair = attribute.meta.require_name_value().ok()?;
    let syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. }) = &pair.value else {
        return None;
    };
    pair.path.is_ident("path").then(|| text.value())
}

fn parent(path: &Path) -> PathBuf {
    path.parent().unwrap_or(path).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings_of(path: &str, text: &str) -> usize {
        file(Path::new(path), text).len()
    }

    #[test]
    fn source_file_without_a_module_comment_is_reported() {
        assert_eq!(findings_of("crates/wal/src/lib.rs", "//! The log.\n"), 0);
        assert_eq!(findings_of("crates/wal/src/lib.rs", "use std::fmt;\n"), 1);
        assert_eq!(findings_of("crates/wal/src/core/tests.rs", ""), 1);
        assert_eq!(findings_of("proto/build.rs", "fn main() {}\n"), 0);
        assert_eq!(findings_of("docs/src/page.md", "No module.\n"), 0);
    }

    #[test]
    fn file_over_the_line_limit_is_reported() {
        let full = "//! x\n".repeat(MAX_LINES);
        assert_eq!(findings_of("ring/src/lib.rs", &full), 0);
        assert_eq!(findings_of("ring/src/lib.rs", &format!("{full}//! x\n")), 1);
        assert_eq!(findings_of("ring/tests/long.rs", &format!("{full}//! x\n")), 1);
        assert_eq!(findings_of("docs/long.md", &format!("{full}//! x\n")), 0);
    }

    #[test]
    fn banned_words_are_reported_only_as_whole_words() {
        for (word, _) in BANNED {
            let found = file(Path::new("a.md"), &format!("fine\nsee {word}1 or {word} here\n"));
            assert!(found.len() == 1 && found[0].starts_with("a.md:2: "), "{word}: {found:?}");
            assert_eq!(findings_of("a.md", &format!("a{word}\n")), 0, "{word}");
        }
    }

    #[test]
    fn comment_that_cites_a_missing_rule_or_file_is_reported() {
        let rules =
            rules_of("# Rules\n\nL1: no heading.\n\n### R1: One leader\n\n### W4: One attempt\n");
        assert_eq!(rules, BTreeSet::from(["R1", "W4"]));
        let paths = [PathBuf::from("docs/rules.md")];
        // Some cases are split in two so that this file passes its own check.
        for (path, line, expected) in [
            ("a.rs", "/// Counts votes (R1 a), see W4.", 0),
            ("a.rs", "//! Invariants (L1, W4, L2):", 2),
            ("a.rs", "let x = 1; // L1", 1),
            ("a.rs", "fn f<L1>() {}", 0),
            ("a.rs", "// IPv4, R1x, XR7, V1 and E are no names of rules.", 0),
            ("a.proto", concat!("  // Default: 0 (rule N", "10)."), 1),
            ("a.toml", "# L1", 1),
            ("a.md", "// L1", 0),
            ("a.rs", "/// See `docs/rules.md`.", 0),
            ("a.rs", concat!("/// See `docs/nowhere", ".md`, or design", ".md."), 2),
            ("a.rs", "// From https://example.org.", 0),
            ("a.rs", "/// See <https://example.org/design.md#L10>.", 0),
            ("a.toml", "# See https://example.org/spec.md.", 0),
            ("a.rs", "// See https://example.org and rule L1.", 1),
            ("a.rs", "let url = \"http://{addr}/x\"; let other = \"http://{addr}/y\";", 0),
        ] {
            let found =
                broken_references(Path::new(path), &format!("//! x\n{line}\n"), &rules, &paths);
            assert_eq!(found.len(), expected, "{path}: {line}: {found:?}");
            assert!(found.iter().all(|it| it.starts_with(&format!("{path}:2: "))), "{found:?}");
        }
    }

    #[test]
    fn test_that_no_target_runs_is_reported() {
        let (test, async_test) = ("#[test] fn t() {}", "  #[tokio::test] async fn t() {}");
        let root = "mod a; mod b; mod inline { mod c; } // mod forgotten;";
        let code = [
            ("p/tests/main.rs", root),
            ("p/tests/a.rs", "mod inner; #[path = \"../shared.rs\"] mod other;"),
            ("p/tests/a/inner.rs", test),
            ("p/tests/a/forgotten.rs", test),
            ("p/tests/b/mod.rs", async_test),
            ("p/tests/inline/c.rs", test),
            ("p/tests/forgotten.rs", async_test),
            ("p/shared.rs", test),
            ("p/src/main.rs", test),
            ("p/examples/plain.rs", "fn main() {}"),
        ];
        let code = code.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
        let found = tests_that_never_run(&["p/tests/main.rs".into()], &code.into()).unwrap();
        let paths: Vec<&str> = found.iter().filter_map(|line| line.split(':').next()).collect();
        assert_eq!(paths, ["p/src/main.rs", "p/tests/a/forgotten.rs", "p/tests/forgotten.rs"]);
    }

    #[test]
    fn only_hand_written_files_are_checked() {
        for (path, written) in [
            ("README.md", true),
            (".ci/run", true),
            ("xtask/src/main.rs", true),
            ("Cargo.toml", true),
            ("Cargo.lock", false),
            ("LICENSE", false),
        ] {
            assert_eq!(is_hand_written(Path::new(path)), written, "{path}");
        }
    }
}
