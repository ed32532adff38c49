//! Register workload: reads, writes, deletes and compare-and-swaps of shared keys, checked for linearizability.
//!
//! Most reads go to the leader. Some are strict reads at a random node, which a follower serves from its own state
//! after getting a read index from the leader (R1 d). Both kinds must fit the same order. Each value is written once,
//! so a version identifies a value. Redis has no versions, so a swap through a gateway compares the value itself.
//! Over HTTP, a client that knows no version of a key swaps on the condition that the key is absent.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_client::{Error, ErrorKind, MayHaveApplied, NodeId, Role};
use annulus_runtime::Clock;
use anyhow::{Context, Result, ensure};
use futures_util::future::BoxFuture;

use super::calls::{Stored, get_in_python};
use super::context::{ClientContext, NO_NUMBER, Workload, completion_of};
use crate::checkers::Violations;
use crate::checkers::linearizable::{self, STEP_LIMIT};
use crate::history::{Call, NO_VALUE, Operation, Outcome, Recorder, Value};
use crate::journal::{Completion, Timing};

/// Deadline for a read sent to one specific node. It is short, because that node may be down.
const PINNED_READ_DEADLINE: Duration = Duration::from_secs(1);

pub struct Register {
    recorder: Recorder,
    at_followers: Arc<AtomicU64>,
}

impl Register {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { recorder: Recorder::with_sink(clock, sink), at_followers: Arc::default() }
    }
}

impl Workload for Register {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let seen = vec![None; usize::try_from(ctx.shape.keys).unwrap_or(0)];
        let (recorder, at_followers) = (self.recorder.clone(), Arc::clone(&self.at_followers));
        Box::pin(Worker { ctx, recorder, at_followers, seen }.work())
    }

    fn timings(&self) -> Vec<Timing> {
        let history = self.recorder.history().unwrap_or_default();
        let timing = |it: &Operation| {
            let end = Completion::from(it.outcome);
            Some(Timing { invoked_us: it.invoked_us, completed_us: it.completed_us?, end })
        };
        history.operations().iter().filter_map(timing).collect()
    }

    fn check(&self) -> Result<String> {
        check(&self.recorder)?;
        let at_followers = self.at_followers.load(Ordering::Relaxed);
        if at_followers == 0 {
            return Ok("linearizable".to_owned());
        }
        Ok(format!("linearizable, with {at_followers} strict reads served by followers"))
    }
}

/// Checks that the recorded history is linearizable.
pub(crate) fn check(recorder: &Recorder) -> Result<()> {
    let history = recorder.history().context("the history is incomplete")?;
    ensure!(!history.operations().is_empty(), "no operation was recorded");
    let is_corrupt = |outcome: Outcome| outcome == Outcome::Ok(Value::Read(Some(NO_NUMBER)));
    if let Some(read) = history.operations().iter().find(|read| is_corrupt(read.outcome)) {
        let text = format!("read a non-numeric value that was never written: {}: {read}", read.key);
        return Err(Violations(vec![text]).into());
    }
    linearizable::check(&history, STEP_LIMIT).into_result()
}

/// Maps an error to the outcome to record.
pub(crate) fn outcome_of(error: &Error) -> Outcome {
    match completion_of::<()>(error) {
        Completion::Failed => Outcome::Failed,
        Completion::Ok(()) | Completion::Unknown => Outcome::Unknown,
    }
}

fn key_of(number: u64) -> String {
    format!("register-{number}")
}

struct Worker {
    ctx: ClientContext,
    recorder: Recorder,
    at_followers: Arc<AtomicU64>,
    /// The last value and version seen for each key, used for compare-and-swap.
    seen: Vec<Option<(u64, u64)>>,
}

impl Worker {
    async fn work(mut self) {
        let random = self.ctx.random.clone();
        // The node ids of a user's cluster need not be consecutive.
        let nodes: Vec<NodeId> = match self.ctx.client.routes().await {
            Ok(routes) => routes.nodes.iter().filter(|it| it.storage).map(|it| it.id).collect(),
            Err(_) => (1..=self.ctx.shape.nodes).map(NodeId).collect(),
        };
        while self.ctx.proceeds().await {
            let number = random.below(self.ctx.shape.keys);
            let key = key_of(number);
            let index = usize::try_from(number).unwrap_or(0);
            let outcome = match (random.below(20), self.seen[index]) {
                (0..6, _) => self.read(key, index, None).await,
                (6..8, _) => {
                    let one = nodes.get(random.below(nodes.len() as u64) as usize);
                    self.read(key, index, one.copied()).await
                }
                (8..12, Some((from, version))) => self.swap(key, index, from, Some(version)).await,
                (8..12, None) if self.ctx.http().is_some() => {
                    self.swap(key, index, NO_VALUE, None).await
                }
                (12..14, _) => self.delete(key).await,
                _ => self.write(key).await,
            };
            self.ctx.run.count(&Completion::from(outcome));
        }
    }

    async fn read(&mut self, key: String, index: usize, one: Option<NodeId>) -> Outcome {
        let operation = self.recorder.invoke(self.ctx.process, &key, Call::Read);
        let found = match one {
            Some(node) => self.read_strictly(&key, node).await,
            None => self.ctx.get(&key).await,
        };
        let outcome = match found {
            Ok(found) => {
                let value = found.seen();
                self.seen[index] = value.map(|value| (value, found.version));
                Outcome::Ok(Value::Read(value))
            }
            Err(error) => outcome_of(&error),
        };
        self.recorder.complete(operation, outcome);
        outcome
    }

    /// Reads at `node`. A client without a routing table reads at its endpoint instead, and one of a Redis gateway
    /// reads the key together with another. HTTP has no strict reads.
    async fn read_strictly(&self, name: &str, node: NodeId) -> Result<Stored, Error> {
        let key = self.ctx.run.key(name);
        if self.ctx.gateway().is_some() {
            let other = self.ctx.run.key(key_of(self.ctx.random.below(self.ctx.shape.keys)));
            return Ok(self.ctx.txn_get(vec![other, key]).await?.pop().unwrap_or_default());
        }
        if self.ctx.http().is_some() {
            return self.ctx.get(name).await;
        }
        if let Some(python) = &self.ctx.python {
            return get_in_python(python, key, "strict".into()).await;
        }
        let read = self.ctx.client.get(key).strict(true);
        let read = if self.ctx.client.is_forwarding() { read } else { read.from_node(node) };
        let found = read.deadline(PINNED_READ_DEADLINE).await?;
        if found.receipt.role == Role::Follower {
            self.at_followers.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Stored::from(&found))
    }

    async fn swap(
        &mut self,
        key: String,
        index: usize,
        from: u64,
        version: Option<u64>,
    ) -> Outcome {
        let to = self.ctx.run.fresh_value();
        let operation = self.recorder.invoke(self.ctx.process, &key, Call::Cas { from, to });
        let swapped = if let Some(gateway) = self.ctx.gateway() {
            let swapped = gateway.swap(&self.ctx.random, &self.ctx.run.key(&key), from, to).await;
            swapped.map(|has_swapped| has_swapped.then_some(0))
        } else {
            self.ctx.cas(&key, version, to.to_string(), None).await.map(Some)
        };
        let outcome = match swapped {
            Ok(Some(version)) => {
                self.seen[index] = Some((to, version));
                Outcome::Ok(Value::Swapped(true))
            }
            Ok(None)
            | Err(Error {
                kind: ErrorKind::PreconditionFailed { .. },
                may_have_applied: MayHaveApplied::No,
                ..
            }) => {
                self.seen[index] = None;
                Outcome::Ok(Value::Swapped(false))
            }
            Err(error) => outcome_of(&error),
        };
        self.recorder.complete(operation, outcome);
        outcome
    }

    async fn delete(&self, key: String) -> Outcome {
        let operation = self.recorder.invoke(self.ctx.process, &key, Call::Delete);
        let outcome = match self.ctx.delete(&key, None).await {
            Ok(()) => Outcome::Ok(Value::Done),
            Err(error) => outcome_of(&error),
        };
        self.recorder.complete(operation, outcome);
        outcome
    }

    async fn write(&self, key: String) -> Outcome {
        let value = self.ctx.run.fresh_value();
        let operation = self.recorder.invoke(self.ctx.process, &key, Call::Write(value));
        let outcome = match self.ctx.put(&key, value.to_string()).await {
            Ok(_) => Outcome::Ok(Value::Done),
            Err(error) => outcome_of(&error),
        };
        self.recorder.complete(operation, outcome);
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_numeric_value_is_not_mistaken_for_a_missing_key() {
        for (seen, is_good) in [(None, true), (Some(NO_NUMBER), false)] {
            let recorder = Recorder::new(Clock::real());
            let read = recorder.invoke(1, "register-0", Call::Read);
            recorder.complete(read, Outcome::Ok(Value::Read(seen)));
            assert_eq!(check(&recorder).is_ok(), is_good, "{seen:?}");
        }
    }
}
