//! Scans and counts of a [forwarding](crate::Builder::forwarding) client. The node collects the keys from the shards.

use annulus_proto::convert::Header;
use annulus_proto::v1;
use annulus_types::ErrorKind;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};

use crate::calls::SnapshotRef;
use crate::channels::{Channel, Limits, ReplyFuture, timed};
use crate::error::Error;
use crate::scan::{KeyCount, Scan, ScanEntry, ScanPage, Source};
use crate::wire::kv;

impl Source {
    async fn read_at_endpoint<R>(
        &self,
        operation: &'static str,
        receipts: fn(&R) -> &Vec<v1::Receipt>,
        send: impl Fn(Channel, v1::RequestHeader, Limits) -> ReplyFuture<R>,
    ) -> Result<R, Error> {
        let Self { client, consistency, strict, snapshot, deadline, .. } = self;
        self.check()?;
        client.check_session()?;
        let (session, consistency) = (client.session_for(consistency), consistency.clone());
        let header = Header { consistency, session, strict: *strict, ..Header::default() };
        let header = SnapshotRef::extend(snapshot.as_deref(), header);
        let (channels, observation) = (client.channels(), client.observation(operation));
        let observed = observation.as_deref();
        let read = client.read_at_endpoint(channels, header, *deadline, observed, send).await;
        if let Some(observation) = observed {
            if let Ok((reply, _)) = &read {
                observation.receive(receipts(reply).first());
            }
            observation.finish();
        }
        match read {
            Ok((reply, _)) => Ok(reply),
            Err(error) if snapshot.is_some() => Err(SnapshotRef::explain(error.into())),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn count_at_endpoint(self) -> Result<KeyCount, Error> {
        let receipts: fn(&v1::CountReply) -> &_ = |reply| &reply.receipts;
        let reply = self.read_at_endpoint("count", receipts, |channel, header, limits| {
            let range = Some((&self.range).into());
            let request = timed(v1::CountRequest { header: Some(header), range }, limits);
            Box::pin(async move { kv(channel).count(request).await })
        });
        let v1::CountReply { count, receipts } = reply.await?;
        Ok(KeyCount { count, receipts: self.client.accept_receipts(receipts)? })
    }
}

impl Scan {
    pub(crate) fn pages_at_endpoint(self) -> BoxStream<'static, Result<ScanPage, Error>> {
        let next = |scan: Option<Self>| async {
            let Some(scan) = scan else { return Ok(None) };
            let page = scan.page_at_endpoint().await?;
            let limit = scan.limit.saturating_sub(page.entries.len() as u64);
            let page_token = page.next_page_token.clone().filter(|_| limit > 0);
            Ok(Some((page, page_token.map(|page_token| Self { limit, page_token, ..scan }))))
        };
        stream::try_unfold(Some(self), next).boxed()
    }

    async fn page_at_endpoint(&self) -> Result<ScanPage, Error> {
        self.order()?;
        let receipts: fn(&v1::ScanReply) -> &_ = |reply| &reply.receipts;
        let reply = self.source.read_at_endpoint("scan", receipts, |channel, header, limits| {
            let request = v1::ScanRequest {
                header: Some(header),
                range: Some((&self.source.range).into()),
                reverse: self.reverse,
                unordered: self.unordered,
                keys_only: self.keys_only,
                delimiter: self.delimiter.clone(),
                limit: u32::try_from(self.limit).unwrap_or(0),
                page_token: self.page_token.clone(),
            };
            Box::pin(async move { kv(channel).scan(timed(request, limits)).await })
        });
        let v1::ScanReply { entries, next_page_token, receipts } = reply.await?;
        let is_corrupt = |entry: &v1::ScanEntry| crc32fast::hash(&entry.value) != entry.value_crc32;
        if !self.keys_only && entries.iter().any(is_corrupt) {
            let id = "invalid scan reply: checksum mismatch".to_owned();
            return Err(Error::refused(ErrorKind::Internal { id }));
        }
        Ok(ScanPage {
            entries: entries.into_iter().map(ScanEntry::from).collect(),
            next_page_token: Some(next_page_token).filter(|token| !token.is_empty()),
            receipts: self.source.client.accept_receipts(receipts)?,
        })
    }
}
