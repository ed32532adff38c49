//! Shows the progress of a backup, restore, import or export on standard error, and cancels it on a signal.

use std::io::Write as _;
use std::pin::Pin;
use std::sync::Arc;

use annulus_transfer::{Meter, Observer, Stage};
use indicatif::ProgressBar;
use rustix::process::Signal;

use crate::output::progress_line;
use crate::signals::Signals;

/// An observer that draws the progress bars of `kvctl`, for a program that handles signals itself.
#[must_use]
pub fn progress_bars() -> Arc<dyn Observer> {
    Arc::new(Terminal { handles_signals: false })
}

/// The observer of a command.
pub fn observer() -> Arc<dyn Observer> {
    Arc::new(Terminal { handles_signals: true })
}

/// Resolves on SIGINT, SIGTERM or SIGHUP, unless the signal is ignored, as under `nohup`. Once this has been polled,
/// these signals no longer end the process.
pub async fn stop_signal() {
    match Signals::listen_to(&[Signal::INT, Signal::TERM, Signal::HUP]).await {
        Ok(mut signals) => _ = signals.next().await,
        Err(_) => std::future::pending().await,
    }
}

#[derive(Debug)]
struct Terminal {
    handles_signals: bool,
}

impl Observer for Terminal {
    fn start(&self, stage: Stage, resumed: u64) -> Arc<dyn Meter> {
        let bar = progress_line(match stage {
            Stage::Validating => "{msg}: {human_pos} keys",
            Stage::CheckingKeys => "{msg} {wide_bar} {human_pos}/{human_len} keys",
            Stage::Importing | Stage::Exporting => {
                "{msg} {wide_bar} {human_pos}/{human_len} keys, {eta} left"
            }
            _ => "{msg} {wide_bar} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left",
        });
        let bar = bar.with_message(stage.label()).with_position(resumed);
        bar.reset_eta();
        Arc::new(Bar(bar))
    }

    fn notice(&self, line: &str) {
        // A closed stderr is no reason to fail.
        let _ = writeln!(std::io::stderr(), "{line}");
    }

    fn cancelled(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        if self.handles_signals {
            Box::pin(stop_signal())
        } else {
            Box::pin(std::future::pending())
        }
    }
}

struct Bar(ProgressBar);

impl Meter for Bar {
    fn set_total(&self, total: u64) {
        self.0.set_length(total);
    }

    fn set_position(&self, position: u64) {
        self.0.set_position(position);
    }

    fn advance(&self, amount: u64) {
        self.0.inc(amount);
    }

    fn needs_total(&self) -> bool {
        !self.0.is_hidden()
    }
}
