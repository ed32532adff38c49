//! Decides which lines are logged.
//!
//! The log level applies only to Annulus's own crates. Libraries keep fixed levels, because their debug lines contain
//! log entries, headers and values. `tracing` caches the decision of each call site until the level changes.
//!
//! Debug lines have a rate limit for each call site and `kind` field, and use at most half of the queue of stderr. A
//! flood of them therefore hides neither other debug lines nor warnings. The rest is counted and reported each second.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_runtime::logging::{LEVEL_TARGET, LogLevel};
use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::stderr;

const MAX_DEBUG_LINES_PER_SECOND: u64 = 50;
/// The limit while a flood lasts, as that of elections does without a majority.
const MAX_FLOOD_LINES_PER_SECOND: u64 = 2;

static DEBUG_LINES: Mutex<DebugLines> = Mutex::new(DebugLines(BTreeMap::new()));

pub(super) struct Filter;

/// The least severe level at which `target` is logged.
fn threshold(target: &str, level: LogLevel) -> Level {
    if target == LEVEL_TARGET || target.starts_with("annulus_auth::audit") {
        return Level::INFO;
    }
    match target.split("::").next().unwrap_or_default() {
        name if name.starts_with("annulus") => match level {
            LogLevel::Error => Level::ERROR,
            LogLevel::Warn => Level::WARN,
            LogLevel::Info => Level::INFO,
            LogLevel::Debug => Level::DEBUG,
        },
        // openraft logs each chunk of replayed log entries and each lost heartbeat.
        name if name.starts_with("openraft") => Level::ERROR,
        "fjall" | "lsm_tree" | "sled" | "h2" => Level::WARN,
        _ => Level::INFO,
    }
}

fn is_logged(target: &str, severity: Level, level: LogLevel) -> bool {
    // This module logs an error for every message to a replica that has halted, which would bury the cause. It also
    // returns each of these errors to its caller.
    target != "openraft::raft::raft_inner" && severity <= threshold(target, level)
}

fn is_enabled(metadata: &Metadata<'_>) -> bool {
    is_logged(metadata.target(), *metadata.level(), LogLevel::current())
}

impl<S: Subscriber> Layer<S> for Filter {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_enabled(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        is_enabled(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        let is_debug = LogLevel::current() == LogLevel::Debug;
        Some(if is_debug { LevelFilter::DEBUG } else { LevelFilter::INFO })
    }

    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        static HAS_REPORTER: Mutex<bool> = Mutex::new(false);
        if *event.metadata().level() != Level::DEBUG {
            return !is_cache_advice(event);
        }
        if let Some(mut has_reporter) = HAS_REPORTER.try_lock()
            && !*has_reporter
        {
            // If the thread is refused, the next debug line tries again.
            *has_reporter = annulus_runtime::threads::spawn("log limit", report_left_out).is_ok();
        }
        let metadata = event.metadata();
        let mut source = Source { target: metadata.target(), line: metadata.line(), kind: None };
        event.record(&mut source);
        let has_room = !stderr::queue().is_half_full();
        DEBUG_LINES.lock().admit(source, has_room)
    }
}

/// Whether lsm-tree advises a larger cache. On a machine with many cores, it does so whenever the engine opens a tree
/// only to inspect it. The advice would mislead, because `memory` does not change that cache.
fn is_cache_advice(event: &Event<'_>) -> bool {
    let mut is_advice = false;
    if event.metadata().target() == "log" {
        event.record(&mut |_: &Field, value: &dyn std::fmt::Debug| {
            is_advice |= format!("{value:?}").starts_with("Cache shard capacity is less");
        });
    }
    is_advice
}

/// Runs until the process exits.
fn report_left_out() {
    loop {
        std::thread::sleep(Duration::from_secs(1));
        if stderr::queue().is_half_full() {
            continue;
        }
        let left_out = DEBUG_LINES.lock().end_second();
        for (Source { target, kind, .. }, count) in left_out {
            tracing::info!(count, source = target, kind, "debug lines were left out");
        }
    }
}

/// The debug lines that share one rate limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    target: &'static str,
    line: Option<u32>,
    /// The `kind` field, which call sites take from a fixed list.
    kind: Option<String>,
}

impl Visit for Source {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "kind" {
            self.kind = Some(value.to_owned());
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn std::fmt::Debug) {}
}

#[derive(Default)]
struct Counts {
    logged: u64,
    left_out: u64,
    /// Whether lines were left out in the previous second.
    is_flooding: bool,
}

/// The debug lines of the current second.
#[derive(Default)]
struct DebugLines(BTreeMap<Source, Counts>);

impl DebugLines {
    fn admit(&mut self, source: Source, has_room: bool) -> bool {
        let counts = self.0.entry(source).or_default();
        let limit = if counts.is_flooding {
            MAX_FLOOD_LINES_PER_SECOND
        } else {
            MAX_DEBUG_LINES_PER_SECOND
        };
        let is_admitted = has_room && counts.logged < limit;
        if is_admitted {
            counts.logged += 1;
        } else {
            counts.left_out += 1;
        }
        is_admitted
    }

    /// Resets the limits, and returns the numbers of lines that were left out.
    fn end_second(&mut self) -> Vec<(Source, u64)> {
        self.0.retain(|_, counts| counts.left_out > 0);
        let mut left_out = Vec::new();
        for (source, counts) in &mut self.0 {
            left_out.push((source.clone(), counts.left_out));
            *counts = Counts { is_flooding: true, ..Counts::default() };
        }
        left_out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_applies_neither_to_libraries_nor_to_audit_records() {
        for (target, at_error, at_debug) in [
            ("annulus::cli", Level::ERROR, Level::DEBUG),
            ("annulus_raft::host", Level::ERROR, Level::DEBUG),
            ("annulus_auth::audit", Level::INFO, Level::INFO),
            (LEVEL_TARGET, Level::INFO, Level::INFO),
            ("openraft::core", Level::ERROR, Level::ERROR),
            ("h2::codec", Level::WARN, Level::WARN),
            ("tonic::transport", Level::INFO, Level::INFO),
        ] {
            assert_eq!(threshold(target, LogLevel::Error), at_error, "{target}");
            assert_eq!(threshold(target, LogLevel::Debug), at_debug, "{target}");
        }
    }

    #[test]
    fn cause_of_a_halt_is_logged_but_not_the_messages_that_then_fail() {
        assert!(is_logged("openraft::core::raft_core", Level::ERROR, LogLevel::Error));
        assert!(!is_logged("openraft::raft::raft_inner", Level::ERROR, LogLevel::Debug));
    }

    #[test]
    fn flood_of_one_kind_is_counted_and_hides_no_other_kind() {
        let source = |kind: &str| Source { target: "annulus", line: None, kind: Some(kind.into()) };
        let mut lines = DebugLines::default();
        let flood = |lines: &mut DebugLines| {
            (0..80).filter(|_| lines.admit(source("Overloaded"), true)).count()
        };
        assert_eq!(flood(&mut lines), 50);
        assert!(lines.admit(source("DiskFull"), true));
        assert!(!lines.admit(source("NoQuorum"), false), "the queue is half full");
        assert_eq!(lines.end_second(), [(source("NoQuorum"), 1), (source("Overloaded"), 30)]);
        assert_eq!(flood(&mut lines), 2, "the flood lasts");
        assert_eq!(lines.end_second(), [(source("Overloaded"), 78)]);
        assert_eq!(lines.end_second(), []);
        assert_eq!(flood(&mut lines), 50, "a quiet second restores the limit");
    }
}
