//! The status lines of the commands that run until they are stopped.
//!
//! Invariant: a command goes on if nobody reads its output.

use std::io::stdout;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::watch::Receiver;
use tokio::time::timeout;

use crate::output::{Format, json_line, print};

const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A status in both formats.
pub struct Line {
    pub text: String,
    /// The failure that is being retried.
    pub problem: Option<String>,
    /// An object, to which the problem is added.
    pub json: Value,
}

/// Prints a line whenever `summary` changes, and at least every 10 s. It never returns.
pub async fn report<S: Clone + Default, K: PartialEq>(
    mut status: Receiver<S>,
    format: Format,
    summary: impl Fn(&S) -> K,
    line: impl Fn(&S) -> Line,
) {
    let mut shown = summary(&S::default());
    loop {
        let _ = timeout(REPORT_INTERVAL, status.wait_for(|it| summary(it) != shown)).await;
        let now = status.borrow().clone();
        print_line(format, line(&now)).await;
        shown = summary(&now);
    }
}

pub async fn print_line(format: Format, line: Line) {
    let _ = print(stdout(), line.render(format).into()).await;
}

impl Line {
    pub fn render(mut self, format: Format) -> String {
        if format != Format::Table {
            self.json["problem"] = self.problem.into();
            return json_line(&self.json);
        }
        let problem = self.problem.iter().flat_map(|it| ["; retrying, because ", it]);
        format!("{}{}\n", self.text, String::from_iter(problem).replace(char::is_control, " "))
    }
}

/// Rounds an upper bound up to milliseconds.
pub fn bound_ms(age: Option<Duration>) -> Option<u128> {
    age.map(|age| age.as_millis() + 1)
}

pub fn bound_text(age: Option<Duration>) -> String {
    bound_ms(age).map_or("unknown".to_owned(), |ms| format!("at most {ms} ms"))
}
