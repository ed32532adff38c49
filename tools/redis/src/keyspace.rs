//! The commands that act on a whole database, or on more keys than a transaction holds.

mod listing;

use annulus_client::{Client, KeyRange, Scan};
use bytes::Bytes;
use futures_util::TryStreamExt as _;

pub use self::listing::Listings;
use crate::args::{SYNTAX, integer, keyword, shown};
use crate::gateway::Gateway;
use crate::glob;
use crate::limits::{GLOB_BYTES, LARGE_REPLY_BYTES};
use crate::reply::{Outcome, Reply, failure};
use crate::view::{ALL_DATABASES, stored_key};

pub async fn dbsize(client: &Client, db: u8) -> Outcome {
    Ok(Reply::count(
        client.count(KeyRange::prefix(stored_key(db, b""))).await.map_err(failure)?.count,
    ))
}

pub fn is_flush_mode(options: &[Bytes]) -> bool {
    options.len() <= 1 && options.iter().all(|it| matches!(keyword(it).as_str(), "sync" | "async"))
}

/// Empties one database, or all.
pub async fn flush(client: &Client, db: Option<u8>, options: &[Bytes]) -> Outcome {
    if !is_flush_mode(options) {
        return Err(SYNTAX.to_owned());
    }
    let prefix = db.map_or(ALL_DATABASES.into(), |db| stored_key(db, b""));
    client.delete_range(KeyRange::prefix(prefix)).await.map(|_| Reply::OK).map_err(failure)
}

/// The keys of a database that match a pattern.
struct Search<'a> {
    candidates: Scan,
    pattern: &'a [u8],
    db: u8,
    db_prefix_bytes: usize,
}

impl<'a> Search<'a> {
    fn new(client: &Client, db: u8, pattern: &'a [u8]) -> Outcome<Self> {
        if pattern.len() > GLOB_BYTES {
            return Err(format!("ERR a pattern may have at most {GLOB_BYTES} bytes; shorten it"));
        }
        let range = KeyRange::prefix(stored_key(db, &glob::literal_prefix(pattern)));
        let candidates = client.scan(range).keys_only().unordered();
        Ok(Self { candidates, pattern, db, db_prefix_bytes: stored_key(db, b"").len() })
    }

    async fn name_if_match(&self, stored_key: &[u8]) -> Option<Bytes> {
        // A bad pattern takes milliseconds per key.
        tokio::task::consume_budget().await;
        let name = &stored_key[self.db_prefix_bytes..];
        // In Redis, only this pattern matches the empty key.
        let is_match = self.pattern == b"*"
            || (name.is_empty() == self.pattern.is_empty() && glob::matches(self.pattern, name));
        is_match.then(|| Bytes::copy_from_slice(name))
    }
}

pub async fn keys(client: &Client, db: u8, pattern: &[u8]) -> Outcome {
    let search = Search::new(client, db, pattern)?;
    let (mut entries, mut names, mut bytes) = (search.candidates.clone().stream(), Vec::new(), 0);
    while let Some(entry) = entries.try_next().await.map_err(failure)? {
        let Some(name) = search.name_if_match(&entry.key).await.map(Reply::Bulk) else { continue };
        bytes += name.size();
        if bytes > LARGE_REPLY_BYTES {
            return Err(format!(
                "ERR a reply may have at most {LARGE_REPLY_BYTES} bytes; use SCAN"
            ));
        }
        names.push(name);
    }
    Ok(Reply::Array(names))
}

pub async fn scan(gateway: &Gateway, client: &Client, db: u8, args: &[Bytes]) -> Outcome {
    let cursor: u64 = str::from_utf8(&args[0])
        .ok()
        .and_then(|text| text.parse().ok())
        .ok_or("ERR invalid cursor")?;
    let (mut pattern, mut count, mut wants_strings) = (&b"*"[..], 10, true);
    for option in args[1..].chunks(2) {
        match (keyword(&option[0]).as_str(), option.get(1)) {
            ("match", Some(value)) => pattern = value,
            ("count", Some(value)) => {
                count = usize::try_from(integer(value)?)
                    .ok()
                    .filter(|count| *count > 0)
                    .ok_or(SYNTAX)?
            }
            ("type", Some(value)) => match keyword(value).as_str() {
                "string" => wants_strings = true,
                "list" | "set" | "zset" | "hash" | "stream" => wants_strings = false,
                _ => return Err(format!("ERR unknown type name '{}'", shown(value))),
            },
            _ => return Err(SYNTAX.to_owned()),
        }
    }
    let search = Search::new(client, db, pattern)?;
    let (next, names) = if wants_strings {
        listing::page(gateway, &search, cursor, count).await?
    } else {
        (0, Vec::new())
    };
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), Reply::Array(names)]))
}
