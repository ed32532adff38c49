//! Shows the progress of a backup, restore, import or export on standard error, and cancels it on a signal.

use std::pin::Pin;
use std::sync::Arc;

use annulus_runtime::UNOPTIMISED_NOTE;
use annulus_transfer::{Meter, Observer, Stage};
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use indicatif::ProgressBar;

use crate::output::{notice, progress_line};
use crate::signals::stop_signal;

/// An observer that draws the progress bars of `kvctl`, for a program that handles signals itself.
#[must_use]
pub fn progress_bars() -> Arc<dyn Observer> {
    Arc::new(Terminal { stop: std::future::pending().boxed().shared() })
}

/// The observer of a command.
pub fn observer() -> Arc<dyn Observer> {
    Arc::new(Terminal { stop: stop_signal().boxed().shared() })
}

/// An observer that prints only notices, for a command whose output shares the terminal.
#[derive(Debug)]
pub struct NoticesOnly;

impl Observer for NoticesOnly {
    fn notice(&self, line: &str) {
        notice(line);
    }
}

#[derive(Debug)]
struct Terminal {
    /// Keeps listening once it has been polled, so a signal between two stages cancels the next one.
    stop: Shared<BoxFuture<'static, ()>>,
}

impl Observer for Terminal {
    fn start(&self, stage: Stage, resumed: u64) -> Arc<dyn Meter> {
        let bar = progress_line(match stage {
            Stage::Validating | Stage::Replaying => "{msg}: {human_pos} keys",
            Stage::CheckingKeys => "{msg} {wide_bar} {human_pos}/{human_len} keys",
            Stage::VerifyingLog => "{msg} {wide_bar} {human_pos}/{human_len} steps, {eta} left",
            Stage::Importing | Stage::Exporting => {
                "{msg} {wide_bar} {human_pos}/{human_len} keys, {eta} left"
            }
            _ if UNOPTIMISED_NOTE.is_some() => {
                "{msg} {wide_bar} {bytes}/{total_bytes}, {bytes_per_sec} (unoptimised), {eta} left"
            }
            _ => "{msg} {wide_bar} {bytes}/{total_bytes}, {bytes_per_sec}, {eta} left",
        });
        let bar = bar.with_message(stage.label()).with_position(resumed);
        bar.reset_eta();
        Arc::new(Bar(bar))
    }

    fn notice(&self, line: &str) {
        notice(line);
    }

    fn cancelled(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(self.stop.clone())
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
