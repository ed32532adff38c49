//! Runs an admitted call on this node. A new kind of call needs an arm only here.
//!
//! A pipeline takes a shorter way for the calls that it batches or queues: gets, scans and plain writes.

use std::sync::{Arc, OnceLock};

use annulus_proto::v1::pipeline_answer::Answer;
use annulus_raft::WriteStages;
use annulus_types::Error;

use super::KvService;
use super::admit::{Admitted, Context};
use super::budget::Charge;
use super::write::Routed;
use crate::serving::Serving;

impl KvService {
    /// Sets `stages` if the call is applied as a write.
    pub(super) async fn execute(
        &self,
        serving: &Arc<Serving>,
        context: &Context,
        admitted: Admitted,
        charge: &Charge<'_>,
        stages: &OnceLock<WriteStages>,
    ) -> Result<Answer, Error> {
        // Rare work is boxed, because every call allocates and copies the largest future here.
        match admitted {
            Admitted::Read(key) => {
                self.read_one(serving, context, key, charge).await.map(Answer::Found)
            }
            Admitted::Scan(scan) => Box::pin(self.run_scan(context, *scan, charge)).await,
            Admitted::Lease(query) => Box::pin(serving.query_lease(context, query)).await,
            Admitted::OpenSnapshot { ttl_ms } => {
                Box::pin(self.open_snapshot_here(serving, context, ttl_ms)).await
            }
            Admitted::Transaction(write, mutation) => {
                Box::pin(serving.commit(context, write, mutation)).await
            }
            Admitted::Steps(writes) => {
                Box::pin(serving.propose_steps(writes, context.remaining())).await
            }
            Admitted::Write(write) => {
                let (token, lease) = (write.token, write.lease);
                serving.check_lease(context, token, lease).await?;
                let Routed { group, body, pending } = serving.route(write)?;
                let applied = group.propose(pending.shard, body, context.remaining()).await;
                if let Ok(applied) = &applied {
                    stages.get_or_init(|| applied.stages);
                }
                pending.finish(serving, applied)
            }
        }
    }
}
