//! One question to several addresses of which any may answer: the first answer counts.
//!
//! The addresses are asked in order. The next one gets its turn when one before it has failed, or has been
//! silent for a moment; the silent one may still answer. So an address that takes connections and says nothing
//! costs a quarter of a second, however many there are and however long a slow node may take.
//!
//! A silent address holds up nothing: meanwhile failed ones are asked again, and a node's refusal is returned.
//!
//! Failure: when no address has an answer, the failure tells what became of each.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use annulus_types::{Error, ErrorKind};
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::channels::broken;
use crate::retry::Failure;

/// More than a node takes that has the answer in memory, little enough not to be felt by a person.
const SILENCE: Duration = Duration::from_millis(250);

/// How long silent addresses are waited for after all others have failed.
const ROUND: Duration = Duration::from_secs(1);

/// The first answer, and who gave it.
pub(super) async fn first_answer<'a, T, F>(
    addrs: &'a [String],
    ask: impl Fn(&'a str) -> F,
) -> Result<(&'a str, T), Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let ask = |place: usize| {
        let asked = ask(&addrs[place]);
        async move { (place, asked.await) }
    };
    let mut waiting = pin!(FuturesUnordered::new());
    let mut failures = BTreeMap::new();
    let mut failed = Vec::new();
    let mut next = 0..addrs.len();
    loop {
        let asked = next.next();
        let patience = if asked.is_some() { SILENCE } else { ROUND };
        waiting.extend(asked.map(ask));
        match tokio::time::timeout(patience, waiting.next()).await {
            Ok(Some((place, Ok(answer)))) => return Ok((&addrs[place], answer)),
            Ok(Some((place, Err(failure)))) => {
                // A retry that the deadline cut short says less than the first failure.
                if matches!(failure, Failure::Said(_)) || !failures.contains_key(&place) {
                    failures.insert(place, told_of(&addrs[place], failure));
                }
                failed.push(place);
            }
            Ok(None) => break,
            Err(_) if asked.is_some() => {}
            Err(_) if failures.values().any(|it| matches!(it, Failure::Said(_))) => break,
            Err(_) => waiting.extend(failed.drain(..).map(ask)),
        }
    }
    Err(Failure::of_all(failures.into_values().collect()))
}

/// A failure to answer a question, as what it says of the address.
fn told_of(addr: &str, failure: Failure) -> Failure {
    let why = match &failure {
        Failure::Silent(Error { kind: ErrorKind::Unimplemented, .. }) => {
            "is not a client port: perhaps it is the peer port of a node"
        }
        Failure::Silent(Error { kind: ErrorKind::OutcomeUnknown, .. }) => {
            return Failure::Unreachable(broken(addr));
        }
        Failure::Silent(Error { kind: ErrorKind::DeadlineExceeded { .. }, .. }) => {
            "takes connections, but does not answer"
        }
        _ => return failure.of_question(),
    };
    Failure::Unreachable(format!("{addr} {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addrs(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    async fn play(addr: &str) -> Result<u32, Failure> {
        match addr {
            "silent" => std::future::pending().await,
            "slow" => tokio::time::sleep(SILENCE * 3).await,
            "peer" => return Err(Failure::Silent(Error::unknown(ErrorKind::Unimplemented))),
            "http" => return Err(Failure::Silent(Error::unknown(ErrorKind::OutcomeUnknown))),
            "down" => return Err(Failure::Unreachable("cannot connect to down".to_owned())),
            "young" => return Err(Failure::Said(Error::not_ready("no cluster yet"))),
            _ => {}
        }
        Ok(7)
    }

    #[tokio::test(start_paused = true)]
    async fn silent_addresses_cost_a_moment_each_and_slow_ones_may_still_answer() {
        let start = tokio::time::Instant::now();
        let some = addrs(&["silent", "silent", "down", "good", "never asked"]);
        assert_eq!(first_answer(&some, play).await, Ok(("good", 7)));
        assert_eq!(start.elapsed().as_millis(), (SILENCE * 2).as_millis());
        let some = addrs(&["slow", "silent", "down"]);
        assert_eq!(first_answer(&some, play).await, Ok(("slow", 7)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_hides_neither_a_recovery_nor_a_refusal() {
        let start = tokio::time::Instant::now();
        let some = addrs(&["down", "silent"]);
        let recovers = |addr| play(if start.elapsed() < ROUND { addr } else { "good" });
        assert_eq!(first_answer(&some, recovers).await, Ok(("down", 7)));
        let said = first_answer(&addrs(&["young", "silent"]), play).await.unwrap_err();
        assert_eq!(said, Failure::Said(Error::not_ready("no cluster yet")));
    }

    #[tokio::test(start_paused = true)]
    async fn without_an_answer_every_address_is_told() {
        let all = first_answer(&addrs(&["down", "peer", "http"]), play).await.unwrap_err();
        let Failure::Unreachable(why) = all else { panic!("{all:?}") };
        let reasons: Vec<&str> = why.split("; ").collect();
        assert_eq!(reasons.len(), 3, "{why}");
        assert_eq!(reasons[0], "cannot connect to down");
        assert!(reasons[1].starts_with("peer is not a client port"), "{why}");
        assert!(reasons[2].starts_with("http broke the connection"), "{why}");

        let said = first_answer(&addrs(&["down", "young"]), play).await.unwrap_err();
        assert_eq!(said, Failure::Said(Error::not_ready("no cluster yet")));
        let nobody = first_answer(&[], play).await.unwrap_err();
        assert_eq!(nobody, Failure::Unreachable("no time left".to_owned()));
    }
}
