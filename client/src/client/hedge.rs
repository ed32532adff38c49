//! Hedged requests: sends a request to several addresses and returns the first successful reply.
//!
//! Addresses are tried in order. The next one starts when an earlier one fails or stays silent for 250 ms, and a silent
//! one may still reply later. An unresponsive address therefore costs only 250 ms. While it stays pending, failed
//! addresses are retried, and an error reply from another node ends the wait.
//!
//! If no node replies, the failure lists the reason for each address.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use annulus_types::{Error, ErrorKind};
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::channels::broken;
use crate::retry::Failure;

/// How long to wait before also trying the next address. Longer than a node needs to reply, yet barely noticeable.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// How long to wait for silent addresses before retrying the failed ones.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the first successful reply and the address that sent it.
pub(super) async fn first_reply<'a, T, F>(
    addrs: &'a [String],
    ask: impl Fn(&'a str) -> F,
) -> Result<(&'a str, T), Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let ask = |index: usize| {
        let asked = ask(&addrs[index]);
        async move { (index, asked.await) }
    };
    let mut waiting = pin!(FuturesUnordered::new());
    let mut failures = BTreeMap::new();
    let mut failed = Vec::new();
    let mut next = 0..addrs.len();
    loop {
        let asked = next.next();
        let patience = if asked.is_some() { HEDGE_DELAY } else { RETRY_INTERVAL };
        waiting.extend(asked.map(ask));
        match tokio::time::timeout(patience, waiting.next()).await {
            Ok(Some((index, Ok(answer)))) => return Ok((&addrs[index], answer)),
            Ok(Some((index, Err(failure)))) => {
                // Keep the first failure, which is more informative than a retry that the deadline cut short.
                if matches!(failure, Failure::Reported(_)) || !failures.contains_key(&index) {
                    failures.insert(index, diagnose(&addrs[index], failure));
                }
                failed.push(index);
            }
            Ok(None) => break,
            Err(_) if asked.is_some() => {}
            Err(_) if failures.values().any(|it| matches!(it, Failure::Reported(_))) => break,
            Err(_) => waiting.extend(failed.drain(..).map(ask)),
        }
    }
    Err(Failure::combine(failures.into_values().collect()))
}

/// Rewrites a transport failure as a message that says what is probably wrong with the address.
fn diagnose(addr: &str, failure: Failure) -> Failure {
    let why = match &failure {
        Failure::NoReply(Error { kind: ErrorKind::Unimplemented, .. }) => {
            "is not a client port: perhaps it is the peer port of a node"
        }
        Failure::NoReply(Error { kind: ErrorKind::OutcomeUnknown, .. }) => {
            return Failure::Unreachable(broken(addr));
        }
        Failure::NoReply(Error { kind: ErrorKind::DeadlineExceeded { .. }, .. }) => {
            "accepts connections but does not respond"
        }
        _ => return failure.for_read(),
    };
    Failure::Unreachable(format!("{addr} {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addrs(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    async fn respond(addr: &str) -> Result<u32, Failure> {
        match addr {
            "silent" => std::future::pending().await,
            "slow" => tokio::time::sleep(HEDGE_DELAY * 3).await,
            "peer" => return Err(Failure::NoReply(Error::unknown(ErrorKind::Unimplemented))),
            "http" => return Err(Failure::NoReply(Error::unknown(ErrorKind::OutcomeUnknown))),
            "down" => return Err(Failure::Unreachable("cannot connect to down".to_owned())),
            "young" => return Err(Failure::Reported(Error::not_ready("no cluster yet"))),
            _ => {}
        }
        Ok(7)
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_delays_the_request_once_and_a_slow_reply_is_still_accepted() {
        let start = tokio::time::Instant::now();
        let some = addrs(&["silent", "silent", "down", "good", "never tried"]);
        assert_eq!(first_reply(&some, respond).await, Ok(("good", 7)));
        assert_eq!(start.elapsed().as_millis(), (HEDGE_DELAY * 2).as_millis());
        let some = addrs(&["slow", "silent", "down"]);
        assert_eq!(first_reply(&some, respond).await, Ok(("slow", 7)));
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_does_not_hide_a_later_success_or_error_from_another_address() {
        let start = tokio::time::Instant::now();
        let some = addrs(&["down", "silent"]);
        let recovers = |addr| respond(if start.elapsed() < RETRY_INTERVAL { addr } else { "good" });
        assert_eq!(first_reply(&some, recovers).await, Ok(("down", 7)));
        let reported = first_reply(&addrs(&["young", "silent"]), respond).await.unwrap_err();
        assert_eq!(reported, Failure::Reported(Error::not_ready("no cluster yet")));
    }

    #[tokio::test(start_paused = true)]
    async fn error_lists_why_each_address_failed() {
        let all = first_reply(&addrs(&["down", "peer", "http"]), respond).await.unwrap_err();
        let Failure::Unreachable(why) = all else { panic!("{all:?}") };
        let reasons: Vec<&str> = why.split("; ").collect();
        assert_eq!(reasons.len(), 3, "{why}");
        assert_eq!(reasons[0], "cannot connect to down");
        assert!(reasons[1].starts_with("peer is not a client port"), "{why}");
        assert!(reasons[2].starts_with("http broke the connection"), "{why}");

        let reported = first_reply(&addrs(&["down", "young"]), respond).await.unwrap_err();
        assert_eq!(reported, Failure::Reported(Error::not_ready("no cluster yet")));
        let nobody = first_reply(&[], respond).await.unwrap_err();
        assert_eq!(nobody, Failure::Unreachable("deadline exceeded".to_owned()));
    }
}
