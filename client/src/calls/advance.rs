//! Raises the revisions of all shards, for a restore.

use annulus_proto::convert::ConvertError;
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Receipt, Revision, Token};
use futures_util::future::join_all;

use super::{Call, receipt, unexpected_answer};
use crate::client::Client;
use crate::error::Error;

/// Low enough that a rate limit lets all of them through within one deadline.
const MAX_CONCURRENT_ADVANCES: usize = 16;

impl Client {
    /// Raises the revision of every shard to at least `min`, so that all later versions are above it. This changes no
    /// key and cannot be undone. The client's deadline bounds each request.
    ///
    /// # Errors
    /// `BadRequest` if `min` is above 2^52, and `Unimplemented` until `kvctl upgrade finish` has been run. After any
    /// other error some shards may have advanced. The call is always safe to retry.
    pub async fn advance_revisions(&self, min: Revision) -> Result<(), Error> {
        let table = self.routes().await?;
        let advances: Vec<Advance> = table
            .shards
            .iter()
            .map(|shard| Advance { token: table.bounds(shard).0, min })
            .collect();
        for some in advances.chunks(MAX_CONCURRENT_ADVANCES) {
            for result in join_all(some.iter().map(|advance| self.run(advance, None))).await {
                result?;
            }
        }
        Ok(())
    }
}

/// Advances the shard that owns a key hash.
struct Advance {
    token: Token,
    min: Revision,
}

impl Call for Advance {
    type Output = Receipt;

    fn message(&self) -> Message {
        let (token, min_revision) = (self.token.0, self.min.0);
        Message::Advance(v1::AdvanceRequest { header: None, token, min_revision })
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<Receipt, ConvertError> {
        let Answer::Advanced(reply) = answer else { return Err(unexpected_answer(&answer)) };
        receipt(reply.receipt)
    }

    fn receipt(output: &Receipt) -> &Receipt {
        output
    }
}
