//! Reads the keys of an export page by page, from a scan or from a backup's cut.
//!
//! Keys with a lease are only counted. An import would make them permanent, and a lock would then never be released.

use annulus_client::{Backup, Client, Error, ErrorKind, KeyRange};
use futures_util::TryStreamExt as _;
use tokio::sync::mpsc;

use crate::connection::take_cut;
use crate::observer::{Meter, Observer};
use crate::record::Record;

/// Where the pages come from.
pub enum Start<'a> {
    /// A scan, which continues at the page token if there is one.
    Scan(Option<Vec<u8>>),
    /// A new cut. The observer is told if that takes long.
    Cut(&'a dyn Observer),
}

#[derive(Default)]
pub struct Page {
    pub records: Vec<Record>,
    /// The number of keys that were left out because they have a lease.
    pub leased: u64,
    /// Continues a scan after this page.
    pub next_token: Option<Vec<u8>>,
    pub is_last: bool,
}

/// Sends the pages of `range` until they end, the receiver is dropped, or `canceller` cancels.
pub async fn send_pages(
    client: &Client,
    range: KeyRange,
    start: Start<'_>,
    sender: mpsc::Sender<Page>,
    meter: &dyn Meter,
    canceller: &dyn Observer,
) -> Result<(), Error> {
    let mut cut = None;
    let sending = Box::pin(async {
        range.check()?;
        if meter.needs_total()
            && let Ok(counted) = client.count(range.clone()).await
        {
            meter.set_total(counted.count);
        }
        match start {
            Start::Scan(token) => Box::pin(scan(client, range.clone(), token, &sender)).await,
            Start::Cut(observer) => {
                let taken = take_cut(client, &[], observer).await?;
                Box::pin(read_cut(cut.insert(taken), &range, &sender)).await
            }
        }
    });
    let sent = tokio::select! {
        sent = sending => sent,
        () = sender.closed() => Ok(()),
        () = canceller.cancelled() => Err(Error::refused(ErrorKind::Cancelled)),
    };
    drop(sender);
    if let Some(cut) = cut {
        // `finish` would make the nodes report a successful backup.
        Box::pin(cut.release()).await;
    }
    sent
}

async fn scan(
    client: &Client,
    range: KeyRange,
    token: Option<Vec<u8>>,
    sender: &mpsc::Sender<Page>,
) -> Result<(), Error> {
    let scan = client.scan(range).unordered();
    let mut pages = if let Some(token) = token { scan.page_token(token) } else { scan }.pages();
    while let Some(scanned) = pages.try_next().await? {
        let next_token = scanned.next_page_token.map(|token| token.to_vec());
        let mut page = Page { is_last: next_token.is_none(), next_token, ..Page::default() };
        for entry in scanned.entries {
            if entry.has_lease {
                page.leased += 1;
            } else {
                page.records.push(Record {
                    key: entry.key,
                    value: entry.value,
                    ttl: entry.expires_in,
                });
            }
        }
        if sender.send(page).await.is_err() {
            break;
        }
    }
    Ok(())
}

/// Reads every shard that can hold keys of `range`. The count of leased keys covers those shards entirely.
async fn read_cut(
    cut: &Backup,
    range: &KeyRange,
    sender: &mpsc::Sender<Page>,
) -> Result<(), Error> {
    let mut leased = 0;
    for shard in cut.shards() {
        if range
            .token()
            .is_some_and(|token| !(shard.first_token..=shard.last_token).contains(&token))
        {
            continue;
        }
        let (mut pages, mut unleased) = (cut.read(shard, None), 0);
        while let Some(read) = pages.try_next().await? {
            unleased += read.entries.len() as u64;
            let mut page = Page::default();
            for entry in read.entries {
                if range.contains(&entry.key) {
                    // A read without `omit_up_to` has every value.
                    let value = entry.value.unwrap_or_default();
                    page.records.push(Record { key: entry.key, value, ttl: entry.expires_in });
                }
            }
            if sender.send(page).await.is_err() {
                return Ok(());
            }
        }
        leased += shard.keys.saturating_sub(unleased);
    }
    // The writer reports its own failure.
    let _ = sender.send(Page { leased, is_last: true, ..Page::default() }).await;
    Ok(())
}
