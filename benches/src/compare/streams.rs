//! Sends operations directly to the leaders over one `Pipeline` stream per node, without retries.
//!
//! With one operation per message, it drives the `stream` baseline. With many, it finds a cluster's peak rate,
//! because it lacks the client library's backpressure.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::{Error, ErrorKind};
use annulus_load::{Failure, Found, Target};
use annulus_proto::v1::kv_client::KvClient;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call;
use annulus_proto::v1::{GetRequest, PipelineCall, PipelineRequest, PipelineSection, PutRequest};
use annulus_runtime::{OnEnd, Tasks};
use anyhow::Result;
use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::routes::{Routes, connect};

/// The capacity of each stream's outgoing queue.
const MAX_QUEUED: usize = 1_024;

/// Pending calls by id, or `None` once the stream has closed.
type Waiting = Arc<Mutex<Option<HashMap<u64, oneshot::Sender<Answer>>>>>;

struct NodeStream {
    queue: mpsc::Sender<PipelineCall>,
    waiting: Waiting,
}

#[derive(Clone)]
pub struct Streams {
    routes: Arc<Routes>,
    lines: Arc<Vec<NodeStream>>,
    calls: Arc<AtomicU64>,
}

impl Streams {
    /// Opens the streams. Each message carries up to `max_batch` queued operations.
    pub async fn open(tasks: &Tasks, routes: &Routes, max_batch: usize) -> Result<Self> {
        let mut lines = Vec::new();
        for addr in &routes.addrs {
            let (queue, calls) = mpsc::channel(MAX_QUEUED);
            let messages = stream::unfold(calls, move |mut waiting| async move {
                let mut calls = Vec::new();
                let count = waiting.recv_many(&mut calls, max_batch).await;
                let message =
                    PipelineRequest { sections: vec![PipelineSection { header: None, calls }] };
                (count > 0).then_some((message, waiting))
            });
            let mut kv = KvClient::new(connect(addr).await?);
            let mut replies = kv.pipeline(messages).await?.into_inner();
            let waiting: Waiting = Arc::new(Mutex::new(Some(HashMap::new())));
            lines.push(NodeStream { queue, waiting: Arc::clone(&waiting) });
            tasks.spawn("bench stream", OnEnd::Ignore, async move {
                while let Ok(Some(reply)) = replies.message().await {
                    let mut waiting = waiting.lock();
                    for answer in reply.answers {
                        let waiter = waiting.as_mut().and_then(|all| all.remove(&answer.id));
                        if let (Some(waiter), Some(answer)) = (waiter, answer.answer) {
                            // Sending fails only if the waiting worker was cancelled.
                            let _ = waiter.send(answer);
                        }
                    }
                }
                // Fail all pending calls.
                *waiting.lock() = None;
            });
        }
        Ok(Self { routes: Arc::new(routes.clone()), lines: Arc::new(lines), calls: Arc::default() })
    }

    async fn execute(&self, key: &[u8], call: Call) -> Result<Answer, Failure> {
        let NodeStream { queue, waiting } = &self.lines[self.routes.index_of(key)];
        let id = self.calls.fetch_add(1, Ordering::Relaxed);
        let call = PipelineCall { id, call: Some(call), ..PipelineCall::default() };
        let broken = || Failure::from(Error::unknown(ErrorKind::OutcomeUnknown));
        let permit = queue.reserve().await.map_err(|_| broken())?;
        let (answer, answered) = oneshot::channel();
        waiting.lock().as_mut().ok_or_else(broken)?.insert(id, answer);
        permit.send(call);
        match answered.await.map_err(|_| broken())? {
            Answer::Error(detail) => Err(Error::from(annulus_types::Error::from(detail)).into()),
            answer => Ok(answer),
        }
    }
}

impl Target for Streams {
    /// Only the baseline is read from.
    const KEEPS_VALUES: bool = false;

    async fn read(&self, key: Bytes) -> Result<Found, Failure> {
        let call = Call::Get(GetRequest { header: None, key: key.clone() });
        Ok(match self.execute(&key, call).await? {
            Answer::Found(reply) => {
                Found { value: reply.found.then_some(reply.value), version: Some(reply.version) }
            }
            _ => Found::default(),
        })
    }

    async fn write(&self, key: Bytes, value: Bytes) -> Result<Option<u64>, Failure> {
        let request = PutRequest { key: key.clone(), value, ..PutRequest::default() };
        Ok(match self.execute(&key, Call::Put(request)).await? {
            Answer::Written(reply) => Some(reply.version),
            _ => None,
        })
    }
}
