//! A server's log: text or JSON lines on a non-blocking stderr. A node adds its id to each.
//!
//! It includes panics, and the warnings and errors that the storage engines report through the `log` crate. Control
//! characters are escaped, so that a key or other text from a user cannot forge a line.

mod filter;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;
use std::panic::PanicHookInfo;

use annulus_runtime::logging::LogLevel;
use annulus_types::NodeId;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::LogFormat;
use crate::stderr;

/// Initialises logging. Later calls change only the level.
pub fn init(format: LogFormat, level: LogLevel, node: Option<NodeId>) {
    level.set();
    let registry = tracing_subscriber::registry().with(filter::Filter);
    let layer = tracing_subscriber::fmt::layer().with_writer(stderr::queue).with_ansi(false);
    let installed = match format {
        LogFormat::Text => {
            let lines = WithNodeId { node, lines: Format::default() };
            registry.with(layer.event_format(lines)).try_init()
        }
        LogFormat::Json => {
            let lines = WithNodeId { node, lines: Format::default().json() };
            registry.with(layer.json().event_format(lines)).try_init()
        }
    };
    // An error means that a subscriber is already installed.
    if installed.is_ok() {
        annulus_node::export_dropped_log_lines(|| stderr::queue().dropped_lines());
        std::panic::set_hook(Box::new(log_panic));
    }
}

/// Replaces the default panic hook, which would block on stderr.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace =
        Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
    tracing::error!(
        thread = std::thread::current().name(),
        location = panic.location().map(tracing::field::display),
        backtrace = backtrace.map(tracing::field::display),
        "panicked: {}",
        panic.payload_as_str().unwrap_or("(no message)")
    );
    // The process may abort as soon as the hook returns.
    stderr::flush();
}

/// Adds the node id to every line. A span would miss the tasks and threads that libraries start.
struct WithNodeId<F> {
    node: Option<NodeId>,
    lines: F,
}

/// Inserts the node id as the first field of a JSON line, or after the timestamp of a text line.
fn with_node(line: &str, node: NodeId) -> String {
    if let Some(rest) = line.strip_prefix('{') {
        return format!("{{\"node\":{node},{rest}");
    }
    match line.split_once(' ') {
        Some((time, rest)) => format!("{time} node={node} {rest}"),
        None => format!("node={node} {line}"),
    }
}

/// Escapes the ASCII control characters before the final newline. A JSON line has none.
fn one_line(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len());
    for character in line.strip_suffix('\n').unwrap_or(line).chars() {
        if character < ' ' {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped + "\n"
}

impl<S, N, F> FormatEvent<S, N> for WithNodeId<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.lines.format_event(context, Writer::new(&mut line), event)?;
        // A panic's backtrace keeps its lines.
        if event.metadata().target() != module_path!() {
            line = one_line(&line);
        }
        match self.node {
            Some(node) => writer.write_str(&with_node(&line, node)),
            None => writer.write_str(&line),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The subscriber and the panic hook are global, so the test reruns itself in a child process.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "the child exits without cleanup, like an abort")]
    fn a_panic_is_logged_and_flushed_after_earlier_lines() {
        const CHILD: &str = "LOGS_TEST_CHILD";
        const LINES: usize = 1_000;
        if std::env::var_os(CHILD).is_some() {
            init(LogFormat::Json, LogLevel::Info, Some(NodeId(3)));
            let blocked = std::io::stderr().lock();
            (0..LINES).for_each(|line| tracing::info!(line));
            drop(blocked);
            drop(std::panic::catch_unwind(|| panic!("on purpose")));
            std::process::exit(1);
        }
        let output = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["a_panic_is_logged_and_flushed_after_earlier_lines", "--nocapture"])
            .envs([(CHILD, "1"), ("RUST_BACKTRACE", "0")])
            .output()
            .unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert_eq!(log.lines().count(), LINES + 1);
        let last: serde_json::Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
        assert_eq!(last["fields"]["message"], "panicked: on purpose");
        assert!(last["fields"]["location"].as_str().unwrap().starts_with(file!()));
    }

    #[test]
    fn text_from_a_user_cannot_start_a_line() {
        assert_eq!(one_line("key=é\r\nERROR forged\n"), "key=é\\r\\nERROR forged\n");
    }

    #[test]
    fn text_and_json_lines_include_the_node_id() {
        assert_eq!(
            with_node("{\"level\":\"INFO\"}\n", NodeId(3)),
            "{\"node\":3,\"level\":\"INFO\"}\n"
        );
        assert_eq!(
            with_node("2026-01-01T00:00:00Z  INFO annulus: stopping\n", NodeId(3)),
            "2026-01-01T00:00:00Z node=3  INFO annulus: stopping\n"
        );
    }
}
