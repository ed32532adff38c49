//! Runs scans, counts and range deletes for a caller without a routing table.

use std::sync::Arc;
use std::time::Duration;

use annulus_proto::convert::{range_of, shared_header_of};
use annulus_proto::v1;
use annulus_types::{Revision, ShardId};

use crate::calls::SnapshotRef;
use crate::client::Client;
use crate::delete_range::{DeleteRange, Position};
use crate::error::Error;
use crate::scan::{Count, Scan, Source};
use crate::session::Session;

impl Client {
    /// Reads one page for another caller. `deadline` applies to each request. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_scan(
        &self,
        request: v1::ScanRequest,
        deadline: Duration,
    ) -> Result<v1::ScanReply, Error> {
        let v1::ScanRequest { reverse, unordered, keys_only, delimiter, page_token, .. } = request;
        let source = self.source_for(request.header, request.range, deadline)?;
        let limit = if request.limit == 0 { u64::MAX } else { request.limit.into() };
        let scan = Scan {
            slices: 0..annulus_types::token::MICRO_SLICES,
            source,
            reverse,
            unordered,
            keys_only,
            delimiter,
            limit,
            page_token,
        };
        let (entries, token, receipts) = scan.start().await?.next_page().await?;
        let receipts = receipts.iter().map(Into::into).collect();
        Ok(v1::ScanReply { entries, next_page_token: token.unwrap_or_default(), receipts })
    }

    /// Counts keys for another caller. `deadline` applies to each request. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_count(
        &self,
        request: v1::CountRequest,
        deadline: Duration,
    ) -> Result<v1::CountReply, Error> {
        let source = self.source_for(request.header, request.range, deadline)?;
        let counted = Count { source }.await?;
        let receipts = counted.receipts.iter().map(Into::into).collect();
        Ok(v1::CountReply { count: counted.count, receipts })
    }

    /// Deletes a range for another caller. `deadline` applies to each request. Not part of the stable API.
    #[doc(hidden)]
    pub async fn forward_delete_range(
        &self,
        request: v1::DeleteRangeRequest,
        deadline: Duration,
    ) -> Result<v1::DeleteRangeReply, Error> {
        let range = range_of(request.range)?;
        if range.is_all() != request.all {
            let message =
                "must be set if the range is empty, which selects every key, and only then";
            return Err(Error::bad_request("all", message));
        }
        let receipts = request.as_of.iter();
        let position: Position =
            receipts.map(|it| (ShardId(it.shard), Revision(it.revision))).collect();
        let position = (!position.is_empty()).then_some(position);
        let call = self.delete_range(range).deadline(deadline);
        let call = DeleteRange { position, is_audited: true, ..call };
        Ok(v1::DeleteRangeReply { deleted: call.await?.deleted })
    }

    fn source_for(
        &self,
        header: Option<v1::RequestHeader>,
        range: Option<v1::KeyRange>,
        deadline: Duration,
    ) -> Result<Source, Error> {
        let header = shared_header_of(header.as_ref())?;
        let client = match header.session {
            Some(token) => Session::from_token(self, &token.encode())?.client,
            None => self.clone(),
        };
        let (consistency, strict) = (header.consistency, header.strict);
        let on_behalf_of = header.on_behalf_of;
        let snapshot =
            header.snapshot.map(|token| SnapshotRef { token, on_behalf_of, closer: None.into() });
        Ok(Source {
            client,
            range: range_of(range)?,
            consistency,
            strict,
            snapshot: snapshot.map(Arc::new),
            deadline: Some(deadline),
            served: Arc::default(),
        })
    }
}
