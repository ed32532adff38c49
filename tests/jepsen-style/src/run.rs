//! Runs workloads together under faults, checks their histories and writes a [`Report`].
//!
//! The cluster is either started here, with nemeses that inject the faults (`run/local.rs`), or belongs to the user,
//! who injects the faults (`run/external.rs`). Both drive the same clients (`run/session.rs`), which use the Rust or
//! the Python library, Redis gateways, or HTTP (`run/via.rs`).
//!
//! Invariants:
//! - Every run writes a report, even if it never reached the cluster.
//! - A run passes only if every requested nemesis was *installed* at least once, the cluster accepts writes at the end,
//!   every client ran to completion, and every checker proved its property.
//! - A local run also fails if an outage outlasts its fault (`report/overrun.rs`).

mod external;
mod interrupts;
mod local;
mod options;
mod probes;
mod session;
mod via;

use std::time::{Duration, UNIX_EPOCH};

use annulus_runtime::{Clock, Random};
use anyhow::{Context as _, Result};

pub use self::interrupts::Interrupts;
pub use self::options::{External, Local, Options, Target};
pub(crate) use self::session::history_file;
pub use self::via::{Credentials, Via};
use crate::report::Report;
use crate::workloads::Shape;

/// Runs the workloads, checks them and writes the report. Fails only if the report cannot be written; any other failure
/// is in the report.
#[expect(clippy::disallowed_methods, reason = "the report is outside the system under test")]
pub async fn run(options: &Options, interrupts: &mut Interrupts) -> Result<Report> {
    let now = UNIX_EPOCH + Duration::from_millis(Clock::real().wall_ms());
    let started = humantime::format_rfc3339_seconds(now).to_string();
    // The random part does not come from the seed, so that concurrent runs never share keys.
    let name =
        format!("{}-{:08x}", started.replace([':', '-'], ""), Random::from_os()?.u64() >> 32);
    let dir = std::path::absolute(options.out.join(&name))?;
    let created = std::fs::create_dir_all(&dir);
    created.with_context(|| format!("--out: cannot create {}", dir.display()))?;

    let mut report = Report { dir, ..Report::default() };
    let Shape { clients, keys, .. } = options.shape;
    let load = format!("{clients} clients, {keys} keys, pauses up to {:?}", options.think);
    report.settings = vec![
        ("Started", started),
        ("Via", options.via.to_string()),
        ("Load", load),
        ("Seed", options.seed.to_string()),
    ];
    eprintln!("via {}", options.via);
    let result = match &options.target {
        Target::Local(local) => Box::pin(local.run(options, &mut report, interrupts)).await,
        Target::External(own) => Box::pin(own.run(options, &name, &mut report, interrupts)).await,
    };
    report.error = result.err().map(|error| format!("{error:#}"));
    let written = std::fs::write(report.path(), report.to_html());
    written.with_context(|| format!("{report}\ncannot write the report"))?;
    Ok(report)
}
