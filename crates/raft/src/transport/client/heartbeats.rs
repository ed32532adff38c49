//! Heartbeats over links whose round trip is longer than the heartbeat interval.
//!
//! openraft waits one interval for a heartbeat reply, and rejects writes after `timing.lease` without replies. So a
//! heartbeat whose own reply is late is given the reply to an earlier one. That extends openraft's lease by up to a
//! round trip, which is safe: reads rely on `crate::lease`, which credits each reply to its own frame (R1 a).

use std::collections::VecDeque;
use std::time::Duration;

use openraft::raft::{StreamAppendError, StreamAppendResult};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout};

use super::{Rpc, RpcSender, Sent, append_result};
use crate::types::{AppendRequest, LogId, TypeConfig};

/// The unanswered heartbeats to one follower from the last `timing.lease`, oldest first.
#[derive(Default)]
pub(super) struct Heartbeats(VecDeque<(Instant, Sent)>);

impl Heartbeats {
    /// Sends a heartbeat. `interval` is how long openraft waits for the reply. Cancel-safe.
    pub(super) async fn send(
        &mut self,
        caller: &RpcSender,
        request: AppendRequest,
        interval: Duration,
    ) -> Result<StreamAppendResult<TypeConfig>, Rpc> {
        let (prev, lease) = (request.prev_log_id, caller.replica.lease.promise_duration());
        self.0.retain(|(sent_at, _)| sent_at.elapsed() < lease);
        self.0.push_back((Instant::now(), caller.append(request, 0)?));
        if let Ok(result) = timeout(interval / 2, self.own_reply()).await {
            return result;
        }
        match self.earlier_reply(prev) {
            Some(result) => Ok(result),
            None => self.own_reply().await,
        }
    }

    async fn own_reply(&mut self) -> Result<StreamAppendResult<TypeConfig>, Rpc> {
        let (_, sent) = self.0.back_mut().expect("a heartbeat was just sent");
        let reply = (&mut sent.reply).await;
        let result = append_result(sent, reply);
        self.0.clear();
        result
    }

    /// The newest reply to an earlier heartbeat that is also valid for a heartbeat with previous log id `prev`.
    fn earlier_reply(&mut self, prev: Option<LogId>) -> Option<StreamAppendResult<TypeConfig>> {
        let own = self.0.pop_back();
        let mut newest = None;
        self.0.retain_mut(|(_, sent)| {
            match sent.reply.try_recv().map(|reply| append_result(sent, Ok(reply))) {
                Err(TryRecvError::Empty) => return true,
                Ok(Ok(Err(StreamAppendError::Conflict(_)))) if sent.prev != prev => {}
                Ok(Ok(result)) => newest = Some(result),
                Ok(Err(_)) | Err(TryRecvError::Closed) => {}
            }
            false
        });
        self.0.extend(own);
        newest
    }
}
