//! Tests of deadlines and of the checks of global options.

use annulus_types::MayHaveApplied;
use clap::Parser;

use super::*;
use crate::cli::Cli;

fn context(line: &str) -> Result<Context, Error> {
    let cli = Cli::try_parse_from(line.split_whitespace()).unwrap();
    Context::new(&cli.global, Format::Table, None, "unknown")
}

#[test]
fn client_calls_time_out_before_the_whole_command_does() {
    let ms = Duration::from_millis;
    for (limit, passed, left) in
        [(5_000, 0, 4_900), (5_000, 1_000, 3_900), (200, 50, 140), (200, 500, 1), (1, 0, 1)]
    {
        assert_eq!(budget(ms(limit), ms(passed)), ms(left), "{limit} {passed}");
    }
}

#[test]
fn timeout_leaves_the_outcome_unknown_only_after_a_mutation_starts() {
    let context = context("kvctl --endpoints a:1 put k v").unwrap();
    assert_eq!(context.timeout_error().may_have_applied, MayHaveApplied::No);
    assert!(context.mutation_budget() <= context.limit);
    assert_eq!(context.timeout_error().may_have_applied, MayHaveApplied::Unknown);
}

#[test]
fn endpoints_are_trimmed_and_invalid_options_are_rejected() {
    let spaced = ["kvctl", "get", "k", "--endpoints", " a:1 ,,b:2"];
    let cli = Cli::try_parse_from(spaced).unwrap();
    let context_of = Context::new(&cli.global, Format::Json, None, "unknown").unwrap();
    assert_eq!(context_of.endpoints, ["a:1", "b:2"]);
    assert!(context("kvctl --hex get k --base64 --endpoints a:1").is_err());
    assert!(context("kvctl get k --endpoints ,").is_err());
}

#[tokio::test]
async fn restart_renews_the_timeout_but_does_not_read_the_credentials_again() {
    let mut context = context("kvctl --endpoints a:1 --ca used-up-pipe node drain 1").unwrap();
    context.builder = OnceCell::new_with(Some(Client::builder()));
    context.started_us = u64::MAX;
    context.restart();
    assert!(context.started_us <= context.clock.monotonic_us());
    assert!(context.builder().await.is_ok());
}
