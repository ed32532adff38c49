//! `cargo xtask book`: builds the manual with mdBook, and checks its links and anchors with lychee.

use std::io;
use std::process::Command;

use anyhow::Context as _;
use serde_json::Value;

use crate::step;

/// The built book, and the Markdown files outside it.
const CHECKED: &[&str] =
    &["target/book/**/*.html", "*.md", "deploy/*.md", "client/python/*.md", "proto/**/*.md"];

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
    let lychee = ["--offline", "--include-fragments", "--no-progress", "--exclude-path=404.html"];
    for (tool, args) in [("mdbook", vec!["build"]), ("lychee", [&lychee, CHECKED].concat())] {
        let status = Command::new(tool).args(args).current_dir(&root).status();
        let status = status
            .with_context(|| format!("cannot run {tool}; try `cargo install --locked {tool}`"))?;
        anyhow::ensure!(status.success(), "{tool} failed: {status}");
    }
    println!("{}", root.join("target/book/index.html").display());
    Ok(())
}

/// Some pages include a file from outside `docs`, whose links lead there from its own directory. This makes them
/// relative to the book.
fn preprocess() -> anyhow::Result<()> {
    let (_context, book): (Value, Value) = serde_json::from_reader(io::stdin().lock())?;
    let mut book = book.to_string();
    anyhow::ensure!(!book.contains("{{#include"), "a page includes a file that does not exist");
    for depth in 0..=3 {
        book = book.replace(&format!("]({}docs/", "../".repeat(depth)), "](");
    }
    println!("{book}");
    Ok(())
}
