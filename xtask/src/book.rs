//! `cargo xtask book`: builds the users' manual and the contributors' guide with mdBook, and checks their links and
//! anchors with lychee.
//!
//! Both books take their pages from `docs`, where pages link to each other by their file paths, as a code host needs.
//! The guide is built into a subdirectory of the manual, and a preprocessor redirects each link to a page of the other
//! book. A link to a page that neither table of contents lists fails the check.

#![expect(clippy::disallowed_methods, reason = "xtask does not use runtime::Disk")]

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use anyhow::Context as _;
use serde_json::Value;

use crate::step;

/// The built books, and the Markdown files outside them.
const CHECKED: &[&str] = &[
    "target/book/**/*.html",
    "*.md",
    "docs/SUMMARY*.md",
    "deploy/*.md",
    "client/python/*.md",
    "proto/**/*.md",
];
/// The guide's directory within the built manual.
const GUIDE: &str = "contributors";
/// A copy of `docs` with the guide's table of contents, because mdBook accepts only one name for that file.
const GUIDE_SOURCE: &str = "target/book-source";

/// Returns `None` if the arguments are invalid. mdBook calls the `preprocess` forms.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    match args {
        [] => Some(build()),
        ["preprocess"] => Some(preprocess()),
        ["preprocess", "supports", _] => Some(Ok(())),
        _ => None,
    }
}

fn build() -> anyhow::Result<()> {
    let root = step::root()?;
    let source = root.join(GUIDE_SOURCE);
    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    copy_pages(&root.join("docs"), &source)?;
    fs::rename(source.join("SUMMARY-contributors.md"), source.join("SUMMARY.md"))?;

    // The manual comes first, because mdBook empties its output directory.
    run_tool(&root, "mdbook", &["build"], &[])?;
    let guide = [("MDBOOK_BOOK__SRC", GUIDE_SOURCE), ("MDBOOK_BOOK__TITLE", "Annulus internals")];
    run_tool(&root, "mdbook", &["build", "--dest-dir", &format!("target/book/{GUIDE}")], &guide)?;
    let lychee = ["--offline", "--include-fragments", "--no-progress", "--exclude-path=404.html"];
    run_tool(&root, "lychee", &[&lychee, CHECKED].concat(), &[])?;

    let built = root.join("target/book");
    println!("{}", built.join("index.html").display());
    println!("{}", built.join(GUIDE).join("index.html").display());
    Ok(())
}

fn run_tool(root: &Path, tool: &str, args: &[&str], env: &[(&str, &str)]) -> anyhow::Result<()> {
    let status = Command::new(tool).args(args).envs(env.iter().copied()).current_dir(root).status();
    let status = status
        .with_context(|| format!("cannot run {tool}; try `cargo install --locked {tool}`"))?;
    anyhow::ensure!(status.success(), "{tool} failed: {status}");
    Ok(())
}

/// Copies a directory to a place one level deeper in the repository, and adjusts the paths of included files.
fn copy_pages(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_pages(&from, &to)?;
        } else if from.extension().is_some_and(|extension| extension == "md") {
            let page = fs::read_to_string(from)?;
            fs::write(to, page.replace("{{#include ../", "{{#include ../../"))?;
        } else {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

fn preprocess() -> anyhow::Result<()> {
    let (context, book): (Value, Value) = serde_json::from_reader(io::stdin().lock())?;
    let mut book = book.to_string();
    anyhow::ensure!(!book.contains("{{#include"), "a page includes a file that does not exist");
    // Some pages include a file from outside `docs`, whose links lead there from its own directory.
    for depth in 0..=3 {
        book = book.replace(&format!("]({}docs/", "../".repeat(depth)), "](");
    }

    let mut book: Value = serde_json::from_str(&book)?;
    let is_guide = context["config"]["book"]["src"] == GUIDE_SOURCE;
    let other_book = if is_guide { ".." } else { GUIDE };
    let mut pages = BTreeSet::new();
    for_each_page(&mut book["items"], &mut |path, _| {
        pages.insert(path.to_owned());
    });
    for_each_page(&mut book["items"], &mut |path, text| {
        *text = redirect_links(text, path, &pages, other_book);
    });
    println!("{book}");
    Ok(())
}

/// Calls `visit` with the path and the text of each chapter in mdBook's list of items.
fn for_each_page(items: &mut Value, visit: &mut impl FnMut(&str, &mut String)) {
    for item in items.as_array_mut().into_iter().flatten() {
        let Some(chapter) = item.get_mut("Chapter") else { continue };
        let path = chapter["path"].as_str().unwrap_or_default().replace('\\', "/");
        if let Value::String(text) = &mut chapter["content"] {
            visit(&path, text);
        }
        for_each_page(&mut chapter["sub_items"], visit);
    }
}

/// Points the links of the page at `path` to `other_book`, unless they lead to one of this book's `pages`.
fn redirect_links(text: &str, path: &str, pages: &BTreeSet<String>, other_book: &str) -> String {
    let up = "../".repeat(path.matches('/').count());
    let mut parts = text.split("](");
    let mut redirected = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (link, rest) = part.split_at(part.find([')', '#']).unwrap_or(0));
        redirected.push_str("](");
        match linked_page(path, link) {
            Some(page) if !pages.contains(&page) => {
                redirected.extend([up.as_str(), other_book, "/", page.as_str(), rest]);
            }
            _ => redirected.push_str(part),
        }
    }
    redirected
}

/// The path within `docs` of the page that `link` names on the page at `path`, or `None` for any other link.
fn linked_page(path: &str, link: &str) -> Option<String> {
    if link.contains(':') || Path::new(link).extension()? != "md" {
        return None;
    }
    let mut page: Vec<&str> = path.split('/').collect();
    page.pop();
    for name in link.split('/') {
        match name {
            "." => {}
            ".." => {
                page.pop()?;
            }
            _ => page.push(name),
        }
    }
    Some(page.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_to_the_other_book_are_redirected() {
        let pages = BTreeSet::from(["kvctl.md".to_owned(), "operations/tls.md".to_owned()]);
        let redirect = |text| redirect_links(text, "operations/disks.md", &pages, GUIDE);
        let kept =
            "[a](tls.md#x) [b](../kvctl.md) [c](#x) [d](a.png) [e](https://example.org/a.md)";
        assert_eq!(redirect(kept), kept);
        assert_eq!(redirect("[L7](../rules.md#log)."), "[L7](../contributors/rules.md#log).");
    }
}
