//! Opens, scans and closes a snapshot through the client library that the run tests.

use std::sync::Arc;

use annulus_client::{Error, KeyRange, Snapshot};
use futures_util::TryStreamExt as _;
use serde::Deserialize;
use serde_json::json;

use crate::http::HttpClient;
use crate::python::Object;
use crate::workloads::ClientContext;

/// A snapshot or, without one, the live data.
pub(super) enum Source<'a> {
    Rust(&'a ClientContext, Option<Snapshot>),
    Python(&'a Arc<Object>, Option<Object>),
    /// With the snapshot's token.
    Http(&'a HttpClient, Option<String>),
}

#[derive(Default)]
pub(super) struct Page {
    /// Keys and values.
    pub(super) entries: Vec<(String, String)>,
    /// The position of the next page, if there is one.
    pub(super) next: Option<Vec<u8>>,
}

#[derive(Deserialize)]
struct PythonEntry {
    key: String,
    value: String,
}

impl<'a> Source<'a> {
    pub(super) fn live(ctx: &'a ClientContext) -> Self {
        match (ctx.http(), &ctx.python) {
            (Some(http), _) => Self::Http(http, None),
            (None, Some(python)) => Self::Python(python, None),
            (None, None) => Self::Rust(ctx, None),
        }
    }

    pub(super) async fn open(ctx: &'a ClientContext) -> Result<Self, Error> {
        Ok(match Self::live(ctx) {
            Self::Rust(..) => {
                Self::Rust(ctx, Some(ctx.client.snapshot().deadline(ctx.shape.deadline).await?))
            }
            Self::Python(client, _) => {
                Self::Python(client, Some(client.open("snapshot", json!({})).await?))
            }
            Self::Http(http, _) => Self::Http(http, Some(http.open_snapshot().await?)),
        })
    }

    /// Reads the page at `position`, which is empty for the first one.
    pub(super) async fn page(
        &self,
        prefix: &str,
        is_reverse: bool,
        limit: u64,
        position: Vec<u8>,
    ) -> Result<Page, Error> {
        match self {
            Self::Rust(ctx, snapshot) => {
                let range = KeyRange::prefix(prefix.to_owned());
                let mut scan = match snapshot {
                    Some(snapshot) => snapshot.scan(range),
                    None => ctx.client.scan(range),
                };
                if is_reverse {
                    scan = scan.reverse();
                }
                let scan = scan.limit(limit).page_token(position).deadline(ctx.shape.deadline);
                let Some(page) = scan.pages().try_next().await? else { return Ok(Page::default()) };
                let entries =
                    page.entries.iter().map(|entry| (text(&entry.key), text(&entry.value)));
                Ok(Page { entries: entries.collect(), next: page.next_page_token.map(Vec::from) })
            }
            Self::Python(client, snapshot) => {
                // Python has no page tokens, so the position is a bound of the range.
                let mut arguments =
                    json!({"prefix": prefix, "reverse": is_reverse, "limit": limit});
                arguments[if is_reverse { "end" } else { "start" }] = json!(text(&position));
                let reader: &Object = snapshot.as_ref().unwrap_or(client);
                let found: Vec<PythonEntry> = reader.call("scan", arguments).await?;
                let last = found.last().filter(|_| found.len() as u64 >= limit);
                let suffix = if is_reverse { "" } else { "\0" };
                let next = last.map(|last| format!("{}{suffix}", last.key).into_bytes());
                let entries = found.into_iter().map(|entry| (entry.key, entry.value));
                Ok(Page { entries: entries.collect(), next })
            }
            Self::Http(http, token) => {
                let mut query = format!("prefix={prefix}&reverse={is_reverse}&limit={limit}");
                if !position.is_empty() {
                    query += &format!("&page={}", text(&position));
                }
                if let Some(token) = token {
                    query += &format!("&snapshot={token}");
                }
                let page = http.list(&query).await?;
                let mut entries = Vec::new();
                for entry in page["entries"].as_array().into_iter().flatten() {
                    let field = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
                    entries.push((field("key"), field("value")));
                }
                Ok(Page { entries, next: page["next_page"].as_str().map(Vec::from) })
            }
        }
    }

    /// Ignores errors, because the snapshot then expires. The Rust client closes a snapshot when it is dropped.
    pub(super) async fn close(self) {
        match self {
            Self::Python(_, Some(snapshot)) => drop(snapshot.ask::<()>("close").await),
            Self::Http(http, Some(token)) => drop(http.close_snapshot(&token).await),
            _ => {}
        }
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
