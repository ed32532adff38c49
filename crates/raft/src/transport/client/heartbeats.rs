//! Heartbeats over links whose round trip is longer than the heartbeat interval.
//!
//! openraft sends a follower no heartbeat until the previous one has a result, so each fails after one interval.
//! openraft also rejects writes after `timing.lease` without replies, so a heartbeat whose own reply is late is given
//! the reply to an earlier one. That extends openraft's lease by up to a round trip, which is safe: reads rely on
//! `crate::lease`, which credits each reply to its own frame (R1 a).

use std::collections::VecDeque;
use std::time::Duration;

use annulus_peers::LinkError;
use openraft::raft::{AppendError, AppendResult};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout_at};

use super::{Rpc, RpcSender, Sent, append_result, unreachable};
use crate::types::{AppendRequest, LogId, TypeConfig};

/// The unanswered heartbeats to one follower from the last `timing.lease`, oldest first.
#[derive(Default)]
pub(super) struct Heartbeats(VecDeque<(Instant, Sent)>);

impl Heartbeats {
    /// Sends a heartbeat and waits up to `interval` for a reply. Cancel-safe.
    pub(super) async fn send(
        &mut self,
        caller: &RpcSender,
        request: AppendRequest,
        interval: Duration,
    ) -> Result<AppendResult<TypeConfig>, Rpc> {
        let (prev, lease) = (request.prev_log_id, caller.replica.lease.promise_duration());
        self.0.retain(|(sent_at, _)| sent_at.elapsed() < lease);
        let now = Instant::now();
        self.0.push_back((now, caller.append(request, 0)?));
        if let Ok(result) = timeout_at(now + interval / 2, self.own_reply()).await {
            return result;
        }
        match self.earlier_reply(prev) {
            Some(result) => Ok(result),
            None => timeout_at(now + interval, self.own_reply())
                .await
                .unwrap_or_else(|_| Err(unreachable(LinkError::Down))),
        }
    }

    async fn own_reply(&mut self) -> Result<AppendResult<TypeConfig>, Rpc> {
        let (_, sent) = self.0.back_mut().expect("a heartbeat was just sent");
        let reply = (&mut sent.reply).await;
        let result = append_result(sent, reply);
        self.0.clear();
        result
    }

    /// The newest reply to an earlier heartbeat that is also valid for a heartbeat with previous log id `prev`.
    fn earlier_reply(&mut self, prev: Option<LogId>) -> Option<AppendResult<TypeConfig>> {
        let own = self.0.pop_back();
        let mut newest = None;
        self.0.retain_mut(|(_, sent)| {
            match sent.reply.try_recv().map(|reply| append_result(sent, Ok(reply))) {
                Err(TryRecvError::Empty) => return true,
                Ok(Ok(Err(AppendError::Conflict { .. }))) if sent.prev != prev => {}
                Ok(Ok(result)) => newest = Some(result),
                Ok(Err(_)) | Err(TryRecvError::Closed) => {}
            }
            false
        });
        self.0.extend(own);
        newest
    }
}
