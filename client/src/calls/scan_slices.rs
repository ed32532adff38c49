//! One request of a scan or count: a key range from a few micro-slices of one shard.

use annulus_proto::convert::{ConvertError, Header, SnapshotToken, range_of};
use annulus_proto::v1;
use annulus_proto::v1::pipeline_answer::Answer;
use annulus_proto::v1::pipeline_call::Call as Message;
use annulus_types::{Consistency, KeyRange, Receipt};

use super::read::selector_for;
use super::{Call, SnapshotRef, receipt, unexpected_answer};
use crate::client::Client;
use crate::routes::Selector;

pub(crate) struct ScanSlices<'a> {
    pub(crate) client: &'a Client,
    pub(crate) consistency: &'a Consistency,
    pub(crate) strict: bool,
    pub(crate) snapshot: Option<&'a SnapshotRef>,
    pub(crate) request: v1::ScanSlicesRequest,
}

/// A validated `ScanSlicesReply`.
pub(crate) struct SlicesRead {
    pub(crate) receipt: Receipt,
    pub(crate) entries: Vec<v1::ScanEntry>,
    pub(crate) count: u64,
    pub(crate) remaining: Option<KeyRange>,
    pub(crate) next_bytes: usize,
}

impl Call for ScanSlices<'_> {
    type Output = SlicesRead;

    // No budget limits the deleted keys that the engine skips.
    const MAY_BE_SLOW: bool = true;

    fn selector(&self, turn: usize) -> Selector {
        selector_for(self.consistency, turn).for_scan()
    }

    fn snapshot(&self) -> Option<&SnapshotToken> {
        self.snapshot.map(|snapshot| &snapshot.token)
    }

    fn header(&self, header: Header) -> Header {
        let header = SnapshotRef::extend(self.snapshot, header);
        let session = self.client.session_for(self.consistency);
        Header { consistency: self.consistency.clone(), session, strict: self.strict, ..header }
    }

    fn message(&self) -> Message {
        Message::ScanSlices(self.request.clone())
    }

    fn decode(&self, answer: Answer, _attempts: u32) -> Result<SlicesRead, ConvertError> {
        let Answer::Scanned(reply) = answer else { return Err(unexpected_answer(&answer)) };
        let is_corrupt = |entry: &v1::ScanEntry| crc32fast::hash(&entry.value) != entry.value_crc32;
        if !self.request.keys_only && reply.entries.iter().any(is_corrupt) {
            return Err(ConvertError { field: "value_crc32", problem: "checksum mismatch".into() });
        }
        let range = range_of(self.request.range.clone())
            .map_err(|error| ConvertError { field: "range", problem: error.to_string() })?;
        let remaining = (!reply.next_key.is_empty()).then(|| {
            range.starting_at(&reply.next_key, reply.next_is_prefix, self.request.reverse)
        });
        Ok(SlicesRead {
            receipt: receipt(reply.receipt)?,
            entries: reply.entries,
            count: reply.count,
            remaining,
            next_bytes: reply.next_bytes as usize,
        })
    }

    fn receipt(output: &SlicesRead) -> &Receipt {
        &output.receipt
    }
}
