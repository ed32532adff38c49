//! `cargo xtask sim`: runs the deterministic simulation for one seed or a range of seeds.
//!
//! The standard output of the `tests/sim` binary is passed through unchanged, so the `--trace` output of a seed is
//! reproducible. A failing seed fails the command and prints a replay command to standard error.

use crate::step;

/// Returns the arguments for the simulation, or `None` if they are invalid.
fn sim_args<'a>(args: &[&'a str]) -> Option<Vec<&'a str>> {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let seeds = match args {
        ["--voters", voters, rest @ ..] if is_number(voters) => rest,
        _ => args,
    };
    let seeds = match seeds {
        ["--via", "routed" | "forwarded", rest @ ..] => rest,
        ["--lasting", _, "--ignore-broken-links", rest @ ..] | ["--lasting", _, rest @ ..] => rest,
        ["--tight-disks", rest @ ..] => rest,
        _ => seeds,
    };
    let seeds = seeds.strip_prefix(&["--overload"]).unwrap_or(seeds);
    let is_valid = match seeds {
        ["--seed", seed] | ["--seed", seed, "--trace"] => is_number(seed),
        ["--seed", seed, "--seconds", time, "--trace"] => is_number(seed) && is_number(time),
        ["--story" | "--merge-cases", _] => true,
        ["--seeds", range] => {
            range.split_once("..").is_some_and(|(first, end)| is_number(first) && is_number(end))
        }
        _ => false,
    };
    is_valid.then(|| args.to_vec())
}

/// Runs the requested seeds. Returns `None` if the arguments are invalid.
pub fn run(args: &[&str]) -> Option<anyhow::Result<()>> {
    let sim_args = sim_args(step::tested(args).0)?;
    Some(step::root().and_then(|root| {
        step::build(&root, &["annulus-sim"])?;
        step::run_binary(&root, "annulus-sim", &sim_args)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documented_arguments_are_accepted() {
        for good in [&["--seed", "7"][..], &["--seed", "7", "--trace"], &["--seeds", "0..20"]] {
            assert_eq!(sim_args(good).as_deref(), Some(good));
        }
        assert!(sim_args(&["--voters", "5", "--seeds", "0..20"]).is_some());
        assert!(sim_args(&["--voters", "5", "--via", "forwarded", "--seed", "7"]).is_some());
        assert!(sim_args(&["--voters", "3", "--seed", "7", "--seconds", "2", "--trace"]).is_some());
        assert!(sim_args(&["--voters", "5", "--lasting", "any", "--seeds", "0..7"]).is_some());
        assert!(sim_args(&["--lasting", "link", "--ignore-broken-links", "--seed", "7"]).is_some());
        assert!(sim_args(&["--via", "routed", "--overload", "--seeds", "0..7"]).is_some());
        assert!(sim_args(&["--tight-disks", "--seeds", "0..7"]).is_some());
        for bad in [&["--seed"][..], &[], &["--seed", "x"], &["--seeds", "3"], &["--trace"]] {
            assert_eq!(sim_args(bad), None, "{bad:?}");
        }
    }
}
