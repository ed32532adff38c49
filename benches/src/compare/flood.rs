//! Offers inserts to the leaders at a fixed rate, however many are unanswered, with one attempt each.
//!
//! The usual load loop has a task per operation in flight. It needs a whole core for three times the rate that the nodes
//! can apply, so it cannot overload them. Here, each node's stream builds its messages from a shared schedule.

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use annulus_client::MayHaveApplied;
use annulus_load::Space;
use annulus_load::record::Ledger;
use annulus_load::workload::Kind;
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_proto::v1::{
    PipelineCall, PipelineReply, PipelineRequest, PipelineSection, PutRequest,
};
use annulus_types::{Error, ErrorKind};
use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::routes::{Routes, connect};

/// The same limit as in the client library.
pub const MAX_CALLS_PER_MESSAGE: usize = 512;
/// A stream that has caught up with the schedule waits this long, as a busy client would between its messages.
const PAUSE: Duration = Duration::from_millis(2);
/// How long the nodes may take to answer the last inserts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The replies to a flood.
#[derive(Clone)]
pub struct Replies {
    /// Those of the measured period. A latency counts from the time at which the insert was due.
    pub ledger: Ledger,
    /// Their number, by node.
    pub answered: Vec<u64>,
    /// The `Overloaded` errors of the whole run that do not guarantee that the insert was not applied.
    pub ambiguous: u64,
}

struct Flood {
    routes: Routes,
    space: Arc<Space>,
    rate: f64,
    start: Instant,
    end: Instant,
    schedule: Mutex<Schedule>,
    replies: Mutex<Replies>,
}

struct Schedule {
    /// The stamp of each insert that is due, by the number of its key, which is also the id of its call.
    stamps: Vec<u64>,
    /// The numbers that each node's stream has yet to send.
    unsent: Vec<VecDeque<u64>>,
}

/// Offers `rate` inserts per second for `warm_up` and then for `length`, and waits for the last replies.
pub async fn run(
    routes: &Routes,
    space: &Arc<Space>,
    rate: f64,
    warm_up: Duration,
    length: Duration,
) -> Result<Replies> {
    let (start, nodes) = (Instant::now(), routes.addrs.len());
    let empty = Replies { ledger: Ledger::default(), answered: vec![0; nodes], ambiguous: 0 };
    let flood = Arc::new(Flood {
        routes: routes.clone(),
        space: Arc::clone(space),
        rate,
        start,
        end: start + warm_up + length,
        schedule: Mutex::new(Schedule { stamps: Vec::new(), unsent: vec![VecDeque::new(); nodes] }),
        replies: Mutex::new(empty.clone()),
    });
    let streams = try_join_all((0..nodes).map(|node| flood.stream_to(node)));
    let (streamed, (measured, warming)) =
        tokio::join!(timeout_at(flood.end + DRAIN_TIMEOUT, streams), async {
            sleep_until(start + warm_up).await;
            let warming = mem::replace(&mut *flood.replies.lock(), empty);
            sleep_until(flood.end).await;
            (flood.replies.lock().clone(), warming)
        });
    streamed.context("the nodes did not answer the last inserts")??;
    let ambiguous = flood.replies.lock().ambiguous + warming.ambiguous;
    Ok(Replies { ambiguous, ..measured })
}

impl Flood {
    async fn stream_to(self: &Arc<Self>, node: usize) -> Result<()> {
        let messages = stream::unfold(Arc::clone(self), move |flood| async move {
            while Instant::now() < flood.end {
                let calls = flood.due_calls(node);
                if calls.len() < MAX_CALLS_PER_MESSAGE {
                    sleep(PAUSE).await;
                }
                if !calls.is_empty() {
                    let sections = vec![PipelineSection { header: None, calls }];
                    return Some((PipelineRequest { sections }, flood));
                }
            }
            None
        });
        let mut kv = KvClient::new(connect(&self.routes.addrs[node]).await?);
        let mut replies = kv.pipeline(messages).await?.into_inner();
        while let Some(reply) = replies.message().await? {
            self.record(node, reply)?;
        }
        Ok(())
    }

    fn due_calls(&self, node: usize) -> Vec<PipelineCall> {
        let Schedule { stamps, unsent } = &mut *self.schedule.lock();
        let due = (self.start.elapsed().as_secs_f64() * self.rate) as u64;
        for number in stamps.len() as u64..due {
            stamps.push(0);
            unsent[self.routes.index_of(&self.space.key(number))].push_back(number);
        }
        let count = unsent[node].len().min(MAX_CALLS_PER_MESSAGE);
        let call = |id: u64| {
            let (stamp, value) = self.space.begin_write(id);
            stamps[id as usize] = stamp;
            let put = PutRequest { key: self.space.key(id), value, ..PutRequest::default() };
            PipelineCall { id, call: Some(Call::Put(put)), ..PipelineCall::default() }
        };
        unsent[node].drain(..count).map(call).collect()
    }

    fn record(&self, node: usize, reply: PipelineReply) -> Result<()> {
        let (schedule, now) = (self.schedule.lock(), self.start.elapsed().as_secs_f64());
        let Replies { ledger, answered, ambiguous } = &mut *self.replies.lock();
        answered[node] += reply.answers.len() as u64;
        for answer in reply.answers {
            let id = answer.id;
            let stamp = *schedule.stamps.get(id as usize).context("a reply has an unknown id")?;
            match answer.answer {
                Some(Answer::Written(written)) => {
                    self.space.acknowledged(id, stamp, Some(written.version));
                    ledger.done(Kind::Insert, ((now - id as f64 / self.rate) * 1e6) as u64);
                }
                Some(Answer::Error(detail)) => {
                    let error = Error::from(detail);
                    *ledger.failed.entry(error.kind.name()).or_default() += 1;
                    if error.may_have_applied == MayHaveApplied::No {
                        self.space.rejected(stamp);
                    } else if error.kind == ErrorKind::Overloaded {
                        *ambiguous += 1;
                    }
                }
                other => bail!("an insert got the reply {other:?}"),
            }
        }
        Ok(())
    }
}
