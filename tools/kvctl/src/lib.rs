//! `kvctl`, the Annulus command-line client, as a library. It backs both the `kvctl` binary and `annulus kvctl`.
//!
//! A command is parsed (`cli`), run through the client library (`commands`) and printed in one piece (`output`). A
//! failure becomes an exit code and one line or JSON document (`errors`). The client library handles routing and
//! retries, and determines whether an operation may have been applied.
//!
//! Imports run one way: `dispatch`, `properties` and `cli` use the commands, which use the remaining modules.
//!
//! Invariants:
//! - `--timeout` bounds the whole command, including closing the client, and starts once the input has been read. For
//!   bulk commands, such as `scan` and `bench`, and for waiting ones, such as `watch`, it bounds each request instead.
//! - `main` exits the process, with the code that [`run`] returns. The one exception is `lock`, if the arguments are a
//!   suffix of the process's own: it may then start the program again, replace it with the command, or die of SIGINT.

mod cli;
mod commands;
mod consent;
mod context;
mod credentials;
mod dispatch;
mod errors;
mod exit;
mod input;
mod metrics;
mod options;
pub mod output;
mod progress;
mod properties;
mod receipt;
mod session;
mod signals;
mod stages;
mod status_lines;
mod suggest;
#[cfg(test)]
mod testing;
mod transfer;

use std::ffi::OsString;
use std::io::IsTerminal;

use annulus_transfer::files::without_secrets;
use annulus_transfer::import::redis;
use annulus_types::MayHaveApplied;
use clap::CommandFactory;

pub use annulus_text::spelling::nearest;
pub use annulus_text::{decode as text, names, units};

pub use crate::credentials::Credentials;
pub use crate::progress::progress_bars;

use crate::cli::Cli;
use crate::commands::version::version;
use crate::dispatch::execute;
use crate::output::{Answer, Format};

/// The clap definition of the command line, for help texts and embedding.
#[must_use]
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs one command, prints its output and returns the exit code. `args` starts with the program name, like
/// [`std::env::args_os`]. Requires a tokio runtime with timers and I/O.
///
/// If the process's own arguments end with those after the program name, `lock` takes over the process, and starts the
/// program again to supervise the command. Otherwise it runs the command from here, as with `--close`.
pub async fn run(args: Vec<OsString>) -> u8 {
    run_with_commit(args, "unknown").await
}

/// Like [`run`], for a binary that was built from `commit`.
pub async fn run_with_commit(args: Vec<OsString>, commit: &'static str) -> u8 {
    // A program may run several commands.
    signals::set_hurried(false);
    answer(&args, std::io::stdout().is_terminal(), commit).await.deliver_unless_stopped().await
}

async fn answer(args: &[OsString], terminal: bool, commit: &'static str) -> Answer {
    let cli = match cli::parse(args) {
        Ok(cli) => cli,
        Err(error) if error.kind() == clap::error::ErrorKind::DisplayVersion => {
            return version(Format::Table, commit);
        }
        Err(error) => {
            let suggestion = suggest::suggestion(&command(), &error, args);
            let is_lookup = args.iter().skip_while(|it| *it != "op").any(|it| it == "status");
            let applied = if is_lookup { MayHaveApplied::Unknown } else { MayHaveApplied::No };
            let mut answer = errors::arguments(&error, suggestion, asks_for_json(args), applied);
            // The message may quote a misplaced URL.
            for url in args.iter().filter_map(|it| it.to_str()).filter(|it| redis::is_url(it)) {
                let escaped = format!("{url:?}");
                for form in [url, escaped.trim_matches('"')] {
                    answer.err = answer.err.replace(form, &without_secrets(url));
                }
            }
            return answer;
        }
    };
    let default = if terminal { Format::Table } else { Format::Json };
    let format = cli.global.output.unwrap_or(default);
    let done = execute(&cli, format, terminal, commit).await;
    let endpoints = &cli.global.endpoints;
    done.unwrap_or_else(|error| match cli.action.looked_up() {
        Some(op) => errors::failed_lookup(&errors::in_doubt(error, op), format, endpoints),
        None => errors::answer(&error, format, endpoints, cli.action.properties().check_hint),
    })
}

/// Whether an unparsable command line requested JSON, so that its error can be JSON too.
fn asks_for_json(args: &[OsString]) -> bool {
    let words: Vec<_> = args.iter().map(|word| word.to_string_lossy()).collect();
    let is_json = |format: &str| format == "json" || format == "jsonl";
    let options = words.iter().take_while(|word| *word != "--");
    options.zip(words.iter().skip(1).map(Some).chain([None])).any(|(word, next)| match &**word {
        "-o" | "--output" => next.is_some_and(|format| is_json(format)),
        joined => joined
            .strip_prefix("--output=")
            .or_else(|| joined.strip_prefix("-o"))
            .is_some_and(|format| is_json(format.trim_start_matches('='))),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split_whitespace().map(OsString::from).collect()
    }

    async fn run_line(line: &str) -> Answer {
        answer(&words(line), false, "abc1234").await
    }

    fn error_of(answer: &Answer) -> Value {
        serde_json::from_str(&answer.err).unwrap()
    }

    #[tokio::test]
    async fn invalid_command_line_exits_with_2() {
        for line in [
            "kvctl",
            "kvctl fly",
            "kvctl get",
            "kvctl get k --consistency strong",
            "kvctl get k --consistency bounded:0ms",
            "kvctl get k --session /",
            "kvctl get k --timeout 5",
            "kvctl ring",
            "kvctl explain",
            "kvctl incr k --min",
            "kvctl txn",
            "kvctl expire k",
            "kvctl expire k 0s",
            "kvctl put k v --keep-ttl --ttl 1s",
            "kvctl get a b --atomic --consistency any",
            "kvctl batch",
            "kvctl batch -f /no/such/file",
            "kvctl op status",
            "kvctl op status op1-nothing",
            "kvctl get zz --hex",
            "kvctl get abc --base64",
            "kvctl get 00 --hex --base64",
            "kvctl get k --endpoints ,",
            "kvctl node drain 2",
            "kvctl node weight 2 1.234 --yes",
            "kvctl rebalance pause",
            "kvctl settings set rebalance sometimes --yes",
            "kvctl settings set speed 3 --yes",
            "kvctl settings set growth maybe --yes",
            "kvctl settings set max_group_bytes 4G --yes",
            "kvctl settings set replication 0 --yes",
            "kvctl settings set leader_zones a,,b --yes",
            "kvctl quota set a/ --evict --yes",
            "kvctl quota set a/ --bytes 0 --yes",
            "kvctl quota set a/ --bytes 1G --yes",
            "kvctl quota set annulus/ --yes",
            "kvctl moves --wait --all",
            "kvctl moves --wait cancel 3 --yes",
            "kvctl verify --shard x",
            "kvctl bench --workload g",
            "kvctl bench --in-flight 0",
            "kvctl bench --seconds 0",
            "kvctl bench --rate 0",
            "kvctl bench --value-bytes 19",
            "kvctl bench --keys 10000001",
            "kvctl bench --remove all",
            "kvctl completions",
            "kvctl completions csh",
            "kvctl status -o value",
            "kvctl get a b --raw",
            "kvctl keys",
            "kvctl append {q}/",
            "kvctl lock status",
            "kvctl lock k --status -- true",
            "kvctl lock k --status --try",
            "kvctl unlock k --token x",
            "kvctl put k v --lease 7",
            "kvctl put k v --lease 5c1e09af-8d20b7e4-12 --ttl 1s",
            "kvctl put k v --fence 12",
            "kvctl delete --prefix p --yes --fence k@12",
            "kvctl auth enable",
            "kvctl auth status -o value",
            "kvctl auth role grant r read --yes",
            "kvctl auth role grant r read --prefix= --yes",
            "kvctl auth user revoke ada --yes",
            "kvctl get k --cert /no/such/file",
            "kvctl get k --ca /no/such/file",
        ] {
            let answer = run_line(line).await;
            assert_eq!((answer.code, answer.out.len()), (2, 0), "{line}: {}", answer.err);
            assert!(!answer.err.is_empty(), "{line}");
        }
    }

    #[tokio::test]
    async fn usage_error_is_one_json_document_with_json_output() {
        for line in [
            "kvctl -o json get k --consistency strong",
            "kvctl get k --consistency strong --output=jsonl",
            "kvctl get k --consistency strong -ojson",
        ] {
            let answer = run_line(line).await;
            let error = error_of(&answer);
            assert_eq!((answer.code, &error["kind"]), (2, &Value::from("BadRequest")), "{line}");
            assert_eq!(error["may_have_applied"], "no", "{line}");
            let message = error["message"].as_str().unwrap();
            assert!(message.contains("expected linearizable, session"), "{message}");
        }
        let error = error_of(&run_line("kvctl -o json get zz --hex").await);
        assert_eq!(error["field"], "key");
        assert!(!asks_for_json(&words("kvctl get k -o table")));
        assert!(!asks_for_json(&words("kvctl put k -- -ojson")));
        assert!(!asks_for_json(&words("kvctl get k -o")));
    }

    #[tokio::test]
    async fn help_and_version_exit_with_0() {
        for (line, text) in [
            ("kvctl --help", "Exit codes"),
            ("kvctl get --help", "kvctl get user:1 --receipt"),
            ("kvctl explain key --help", "--endpoints"),
            ("kvctl batch --help", r#"{"op": "put", "key": "{bank}:ada", "value": "90"}"#),
            ("kvctl op status --help", "op1-"),
            ("kvctl --version", concat!(env!("CARGO_PKG_VERSION"), " (abc1234)\n")),
            ("kvctl -o table version", "kvctl "),
            ("kvctl version -o json", "{\"version\":\""),
            ("kvctl version -o value", concat!(env!("CARGO_PKG_VERSION"), "\n")),
            ("kvctl verify --help", "3  some replicas could not be checked"),
            ("kvctl bench --help", "kvctl-bench:RUN:NUMBER"),
            ("kvctl completions fish", "complete -c kvctl"),
        ] {
            let answer = run_line(line).await;
            let out = String::from_utf8(answer.out).unwrap();
            assert_eq!((answer.code, answer.err.as_str()), (0, ""), "{line}");
            assert!(out.contains(text), "{line}: {out}");
        }
    }

    #[tokio::test]
    async fn default_format_depends_on_the_terminal() {
        for (line, terminal, json) in [
            ("kvctl version", false, true),
            ("kvctl version", true, false),
            ("kvctl version -o json", true, true),
            ("kvctl version -o table", false, false),
        ] {
            let answer = answer(&words(line), terminal, "abc1234").await;
            assert_eq!(answer.out.starts_with(b"{"), json, "{line} {terminal}");
        }
    }

    #[tokio::test]
    async fn failed_op_status_never_says_that_nothing_was_applied() {
        use annulus_client::{ClusterId, OpIdText, Revision, ShardId, Token};

        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = silent.local_addr().unwrap();
        let (cluster, shard, writer) = (ClusterId([0xab; 16]), ShardId(5), Revision(7));
        let op = OpIdText { cluster, shard, writer, seq: 2, token: Token(1) };
        let lookup = format!("kvctl --endpoints {endpoint} --timeout 200ms op status {op}");
        for flags in ["", "--ca /no/such/file", "--explain"] {
            let json = run_line(&format!("{lookup} {flags}")).await;
            assert_eq!(json.code, 4, "{flags}: {}", json.err);
            assert_eq!(error_of(&json)["may_have_applied"], "unknown");
            assert_eq!(error_of(&json)["op"], op.to_string());
            let table = run_line(&format!("{lookup} {flags} -o table")).await;
            assert_eq!(table.code, 4, "{flags}: {}", table.err);
            assert!(table.err.contains("may have been applied; do not repeat"), "{}", table.err);
        }
        let typo = run_line("kvctl -o json op status op1-nothing").await;
        assert_eq!(typo.code, 2);
        assert_eq!(error_of(&typo)["may_have_applied"], "unknown");
    }

    /// The server accepts connections but never responds.
    #[tokio::test]
    async fn timeout_bounds_the_whole_command() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = silent.local_addr().unwrap();
        for command in
            ["get k", "status", "ring show", "explain key k", "verify", "bench", "moves --wait"]
        {
            let line = format!("kvctl --endpoints {endpoint} --timeout 200ms {command}");
            let answer = run_line(&line).await;
            assert_eq!((answer.code, answer.out.len()), (3, 0), "{line}: {}", answer.err);
            assert_eq!(error_of(&answer)["may_have_applied"], "no", "{line}");
        }
    }
}
