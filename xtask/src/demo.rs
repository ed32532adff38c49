//! `cargo xtask demo`: builds the programs as the tests need them, and runs `annulus demo`.
//!
//! This is the README's first command. `cargo xtask test` reuses everything that it compiles.

use crate::step;

/// Passes the arguments on to `annulus demo`.
pub fn run(args: &[&str]) -> anyhow::Result<()> {
    let root = step::root()?;
    step::build(&root, &["annulus"])?;
    step::run_binary(&root, "annulus", &[&["demo"], args].concat())?;
    let directory = step::target(&root).join("debug");
    println!("{}", next_steps(&directory.to_string_lossy()));
    Ok(())
}

fn next_steps(directory: &str) -> String {
    let directory = directory.replace('\'', r"'\''");
    format!(
        "
To try the README's session with these programs, run this in each terminal:
  export PATH='{directory}':\"$PATH\"
They are not optimised. To install optimised ones for real use, run this in the checkout:
  cargo install --locked --path annulus"
    )
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn printed_command_works_in_a_directory_with_any_name() {
        let directory = "/my projects/it's $HOME/target/debug";
        let text = next_steps(directory);
        let export = text.lines().find(|line| line.contains("export")).unwrap();
        let script = format!("PATH=/bin; {export}; printf %s \"$PATH\"");
        let path = step::output(Command::new("sh").args(["-c", &script])).unwrap();
        assert_eq!(path, format!("{directory}:/bin"));
    }
}
