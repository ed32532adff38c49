//! `cargo xtask jepsen`: runs real processes under injected faults, then checks the client history.
//!
//! Builds the binary with the dev profile and runs the harness (`tests/jepsen-style`), which prints the report
//! directory. This module also implements `cargo xtask load`, which measures a closed-loop workload on a release build
//! without checking it.

use crate::step;

/// Maps each option of `jepsen` to the harness's name for it.
const OPTIONS: [(&str, &str); 6] = [
    ("--workload", "--workload"),
    ("--nemesis", "--nemesis"),
    ("--minutes", "--seconds"),
    ("--seed", "--seed"),
    ("--nodes", "--nodes"),
    ("--clients", "--clients"),
];

/// Translates the arguments for the harness, or returns `None` if they are invalid. The harness validates workload and
/// nemesis names.
fn harness_args(args: &[&str]) -> Option<Vec<String>> {
    let mut harness_args = vec!["run".to_owned()];
    for pair in args.chunks(2) {
        let [name, value] = pair else { return None };
        let (_, own) = OPTIONS.iter().find(|(known, _)| known == name)?;
        let value = match *name {
            // Fractional minutes are allowed.
            "--minutes" => {
                let minutes = value.parse::<f64>().ok().filter(|minutes| *minutes > 0.0)?;
                format!("{:.0}", minutes * 60.0)
            }
            _ => (*value).to_owned(),
        };
        harness_args.extend([(*own).to_owned(), value]);
    }
    Some(harness_args)
}

/// Runs the harness once. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let (args, is_tested) = step::tested(args);
    let harness_args = harness_args(args)?;
    Some(harness(None, is_tested, &harness_args))
}

/// Runs a closed-loop workload on a release build.
pub fn load(args: &[&str]) -> anyhow::Result<()> {
    let mut harness_args = vec!["load".to_owned()];
    harness_args.extend(args.iter().map(|word| (*word).to_owned()));
    harness(Some("--release"), false, &harness_args)
}

fn harness(profile: Option<&str>, is_tested: bool, harness_args: &[String]) -> anyhow::Result<()> {
    let root = step::root()?;
    if !is_tested {
        let mut build = vec!["build", "--package", "annulus", "--bin", "annulus"];
        build.extend(profile);
        step::run_cargo(&root, &build, &[])?;
    }
    let dir = if profile.is_some() { "release" } else { "debug" };
    let program = step::binary(&root, dir, "annulus").display().to_string();
    let mut command = vec!["run", "--quiet", "--package", "annulus-harness"];
    command.extend(profile);
    command.push("--");
    command.extend(harness_args.iter().map(String::as_str));
    command.extend(["--program", &program]);
    step::run_cargo(&root, &command, &[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_are_converted_to_seconds_and_invalid_options_are_rejected() {
        let args = ["--workload", "bank", "--minutes", "0.5", "--nemesis", "kill,stop"];
        let expected = ["run", "--workload", "bank", "--seconds", "30", "--nemesis", "kill,stop"];
        assert_eq!(harness_args(&args).unwrap(), expected);
        for bad in [&["--minutes"][..], &["--minutes", "-1"], &["--x", "1"]] {
            assert_eq!(harness_args(bad), None, "{bad:?}");
        }
    }
}
