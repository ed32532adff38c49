//! Requests to end the current phase of a run, which normally come from Ctrl-C.

use std::fmt;
use std::time::Duration;

use annulus_runtime::shutdown::StopSignals;
use anyhow::Result;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use tokio::time::Instant;

/// Tools such as `timeout` signal both the process and its group. Signals this close together count as one.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// The error of a phase that was interrupted.
#[derive(Debug)]
pub(super) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the run was interrupted")
    }
}

impl std::error::Error for Interrupted {}

pub struct Interrupts {
    requests: BoxStream<'static, ()>,
    last: Option<Instant>,
}

impl Interrupts {
    /// Each item of `requests` interrupts one phase.
    pub fn new(requests: impl Stream<Item = ()> + Send + 'static) -> Self {
        Self { requests: requests.chain(stream::pending()).boxed(), last: None }
    }

    /// Takes over the stop signals for the rest of the process.
    pub fn from_signals() -> Result<Self> {
        let next = |mut signals: StopSignals| async move {
            signals.next().await;
            Some(((), signals))
        };
        Ok(Self::new(stream::unfold(StopSignals::of_command()?, next)))
    }

    /// Runs `phase`, or drops it and fails with [`Interrupted`].
    pub(super) async fn guard<T>(&mut self, phase: impl Future<Output = Result<T>>) -> Result<T> {
        let interrupted = async {
            self.requests.next().await;
            while self.last.is_some_and(|last| last.elapsed() < DEBOUNCE) {
                self.requests.next().await;
            }
            self.last = Some(Instant::now());
        };
        tokio::select! {
            biased;
            () = interrupted => Err(Interrupted.into()),
            result = phase => result,
        }
    }
}
