//! Collects the sizes and loads that leaders report for their shards.
//!
//! Figures belong to shards, so splits, merges and changes of leader need no special case. A rate is the reported
//! count divided by the reported time, so a lost heartbeat distorts nothing. Loads are kept as a moving
//! average of a few seconds for operators, and as windows that together span `balance_after` for decisions. A decision
//! that cannot wait for the windows uses a slower average, the *steady* load.
//!
//! A load is measured in *units*: one per request, and more for large reads. Requests are kept only for display.

use std::collections::VecDeque;

use annulus_proto::v1;

use crate::stored::command::balance::after_ms;

/// The number of windows into which `balance_after` is divided.
pub(crate) const WINDOWS: usize = 10;
/// How long a shard's figures stay valid. This outlasts an election or a split.
const FIGURE_TTL_MS: u64 = 5_000;
/// The time constant of the moving average.
const AVERAGE_MS: u64 = 2_000;
/// The time constant of the steady load, unless a window is shorter. It outlasts the pauses of splits and elections,
/// and the bursts after them.
const STEADY_MS: u64 = 20_000;

/// Each shard's live bytes, watch history and load, by shard id.
#[derive(Clone, Debug, Default)]
pub struct Measurements {
    pub bytes: Vec<u64>,
    /// `None` if an older release leads any shard.
    pub history_bytes: Option<Vec<u64>>,
    /// Load units per second, over the last few seconds.
    pub rates: Vec<u64>,
    /// The steady load, once all shards have been measured for half of its time constant.
    pub steady_rates: Option<Vec<u64>>,
    pub requests_per_second: Vec<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Reading {
    at_ms: Option<u64>,
    bytes: u64,
    history_bytes: Option<u64>,
    /// The moving averages, in thousandths per second.
    milli_units: u64,
    milli_requests: u64,
    milli_steady: u64,
    /// The reported time in this term.
    measured_ms: u64,
    /// The load units and the reported time in the open window.
    units: u64,
    interval_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Meter {
    shards: Vec<Reading>,
    window_ms: u64,
    /// When the open window began.
    pub opened_ms: u64,
    /// Each shard's load units per second in the last closed windows, oldest first.
    pub windows: VecDeque<Vec<u64>>,
}

impl Meter {
    pub fn record(&mut self, state: &v1::ManagerState, led: &v1::LedShards, now_ms: u64) {
        self.shards.resize(state.shards.len(), Reading::default());
        let window_ms = after_ms(state) / WINDOWS as u64;
        if window_ms != self.window_ms {
            self.window_ms = window_ms;
            self.windows.clear();
            self.open_window(now_ms);
        }
        let steady_ms = self.steady_ms();
        let mut histories = led.history_bytes.iter().copied();
        let mut load_units = led.load_units.iter().copied();
        for ((shard, bytes), requests) in led.shards.iter().zip(&led.bytes).zip(&led.requests) {
            let history_bytes = histories.next();
            // A node of an older release counts only requests.
            let units = load_units.next().unwrap_or(*requests);
            let Some(reading) = self.shards.get_mut(*shard as usize) else { continue };
            let past_ms = if reading.at_ms.is_some() { AVERAGE_MS } else { 0 };
            let average = |milli_rate: u64, past_ms: u64, count: u64| {
                let weighted = milli_rate * past_ms + count * 1_000_000;
                weighted.checked_div(past_ms + led.interval_ms).unwrap_or(0)
            };
            reading.milli_units = average(reading.milli_units, past_ms, units);
            reading.milli_requests = average(reading.milli_requests, past_ms, *requests);
            reading.milli_steady =
                average(reading.milli_steady, reading.measured_ms.min(steady_ms), units);
            reading.measured_ms += led.interval_ms;
            reading.at_ms = Some(now_ms);
            reading.bytes = *bytes;
            reading.history_bytes = history_bytes;
            reading.units += units;
            reading.interval_ms += led.interval_ms;
        }
        let is_complete = || self.shards.iter().all(|reading| reading.interval_ms > 0);
        if now_ms >= self.opened_ms + window_ms && is_complete() {
            let rate = |reading: &Reading| reading.units * 1_000 / reading.interval_ms;
            self.windows.push_back(self.shards.iter().map(rate).collect());
            if self.windows.len() > WINDOWS {
                self.windows.pop_front();
            }
            self.open_window(now_ms);
        }
    }

    fn open_window(&mut self, now_ms: u64) {
        self.opened_ms = now_ms;
        for reading in &mut self.shards {
            reading.units = 0;
            reading.interval_ms = 0;
        }
    }

    fn steady_ms(&self) -> u64 {
        self.window_ms.clamp(AVERAGE_MS, STEADY_MS)
    }

    fn steady_rates(&self) -> Option<Vec<u64>> {
        let rate = |reading: &Reading| {
            (reading.measured_ms >= self.steady_ms() / 2).then(|| rounded(reading.milli_steady))
        };
        self.shards.iter().map(rate).collect()
    }

    /// Each shard's last load units per second, however old. `None` if the shard has had no report in this term.
    pub fn last_rates(&self, state: &v1::ManagerState) -> Vec<Option<u64>> {
        let rate = |reading: &Reading| reading.at_ms.map(|_| rounded(reading.milli_units));
        (0..state.shards.len()).map(|shard| self.shards.get(shard).and_then(rate)).collect()
    }

    /// The present figures, or `None` unless every shard has a fresh report.
    pub fn measurements(&self, now_ms: u64) -> Option<Measurements> {
        let is_fresh =
            |reading: &Reading| reading.at_ms.is_some_and(|at_ms| now_ms <= at_ms + FIGURE_TTL_MS);
        if self.shards.is_empty() || !self.shards.iter().all(is_fresh) {
            return None;
        }
        Some(Measurements {
            bytes: self.shards.iter().map(|reading| reading.bytes).collect(),
            history_bytes: self.shards.iter().map(|reading| reading.history_bytes).collect(),
            rates: self.shards.iter().map(|reading| rounded(reading.milli_units)).collect(),
            steady_rates: self.steady_rates(),
            requests_per_second: self
                .shards
                .iter()
                .map(|reading| rounded(reading.milli_requests))
                .collect(),
        })
    }
}

fn rounded(milli_rate: u64) -> u64 {
    (milli_rate + 500) / 1_000
}
