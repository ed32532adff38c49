//! `POST /v1/watch`, a long poll. Each request runs a watch from the caller's position until it has something to report.
//!
//! # Invariants
//!
//! - A reply's position follows exactly its events. A batch of events that does not fit is left to the next poll.
//! - A reply without events means that the leaders of all watched shards have answered.
//! - Every poll asks for progress. The cursors of quiet shards would otherwise fall behind their history.

use std::time::Duration;

use annulus_proto::v1;
use annulus_server::kv::{ReplyBudget, Unsent, Updates};
use annulus_text::decode::decode_text;
use annulus_text::encoding::Encoding;
use annulus_types::Error;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::StreamExt as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::failure::Failure;
use super::{Call, JSON, add_bytes};

/// How long a reply waits for further events after its first.
const LINGER: Duration = Duration::from_millis(50);
/// The same, while a shard has not reported its progress.
const MAX_LINGER: Duration = Duration::from_secs(1);
/// A reply takes no further events at this size.
const REPLY_BYTES: usize = 1024 * 1024;
/// A reply may have this size without a reservation, as that of any call may.
const FREE_BYTES: usize = 16 * 1024;
/// Events that wait for reply memory keep the memory of the watch, which other watches may need.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(1);
/// The most that an event takes besides its key and value.
const EVENT_BYTES: usize = 160;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body {
    key: Option<String>,
    prefix: Option<String>,
    initial: Option<bool>,
    position: Option<String>,
}

pub(super) fn parse(body: &[u8], encoding: Encoding) -> Result<v1::WatchRequest, Error> {
    let invalid = |why: String| {
        let example = r#"send JSON such as {"prefix": "config/", "initial": true}"#;
        Error::bad_request("body", format!("{why}; {example}"))
    };
    let text = decode_text(body).map_err(|error| invalid(error.to_string()))?;
    let body: Body = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    let (key, prefix) = match (body.key, body.prefix) {
        (Some(key), None) => (encoding.decode_key(&key)?, false),
        (None, Some(prefix)) => (encoding.decode("prefix", &prefix)?, true),
        _ => return Err(invalid("must have either `key` or `prefix`".to_owned())),
    };
    let initial = body.initial.unwrap_or(false);
    // A caller that has lost its position would otherwise miss events without knowing.
    if !initial && body.position.as_deref() == Some("") {
        return Err(Error::bad_request(
            "position",
            "is empty; if it was lost, start again with `initial`",
        ));
    }
    let position = body.position.unwrap_or_default();
    Ok(v1::WatchRequest { header: None, key, prefix, position, initial, progress: 1 })
}

impl Call<'_> {
    /// `charge` is the request's memory, which is released once the watch has started.
    pub(super) async fn watch(
        &self,
        request: v1::WatchRequest,
        charge: impl Send,
    ) -> Result<Response, Failure> {
        let due = Instant::now() + self.input.wait;
        let (is_new, is_listing) = (request.position.is_empty(), request.initial);
        // A watch that starts now returns at once.
        let waits = !is_new || is_listing;
        let _waiter = waits.then(|| self.api.admit_waiter()).transpose()?;
        let mut replies = self.api.watch.open(&self.caller, request).await?;
        drop(charge);
        let first = replies.next().await.expect("a watch begins with a reply")?;
        let mut page = Page::new(self.api.replies.for_connection());
        page.add(first).await?;
        if is_new {
            page.push(&json!({ "type": "ready" }));
        }
        if waits && let Err(error) = self.collect(&mut replies, &mut page, due).await {
            // The next poll meets the error again, if it lasts.
            if page.first_event.is_none() {
                return Err(error.into());
            }
        }
        Ok(page.finish().await?)
    }

    async fn collect(
        &self,
        replies: &mut Updates<v1::WatchReply>,
        page: &mut Page,
        due: Instant,
    ) -> Result<(), Error> {
        let mut is_current = false;
        while page.text.len() < REPLY_BYTES {
            let end = match page.first_event {
                Some(first) => Some(first + if is_current { LINGER } else { MAX_LINGER }),
                // Within seconds, the watch either becomes current or fails.
                None => is_current.then_some(due),
            };
            let reply = tokio::select! {
                biased;
                () = sleep_until(end.unwrap_or(due)), if end.is_some() => break,
                _ = self.api.view.local.env.tasks.stop_requested() => {
                    return is_current.then_some(()).ok_or_else(|| Error::not_ready("the node is shutting down"));
                }
                reply = replies.next() => reply.expect("a watch ends with an error")?,
            };
            is_current |= reply.progress > 0 || (reply.events.is_empty() && !reply.synced);
            page.add(reply).await?;
        }
        Ok(())
    }
}

/// A reply that is being built.
struct Page {
    text: Vec<u8>,
    position: String,
    first_event: Option<Instant>,
    budget: ReplyBudget,
    reserved: Vec<Unsent>,
    allowed_bytes: usize,
}

impl Page {
    fn new(budget: ReplyBudget) -> Self {
        let (text, position) = (br#"{"events":["#.to_vec(), String::new());
        let reserved = Vec::new();
        Self { text, position, first_event: None, budget, reserved, allowed_bytes: FREE_BYTES }
    }

    /// Adds all of a reply, or fails and adds nothing.
    async fn add(&mut self, reply: v1::WatchReply) -> Result<(), Error> {
        let sizes = reply.events.iter().map(|it| 2 * (it.key.len() + it.value.len()) + EVENT_BYTES);
        let needed_bytes = self.text.len() + sizes.sum::<usize>();
        if needed_bytes > self.allowed_bytes {
            // Pages that wait while they hold memory could block each other.
            let wait = if self.reserved.is_empty() { MAX_MEMORY_WAIT } else { Duration::ZERO };
            let bytes = (needed_bytes - self.allowed_bytes).max(2 * FREE_BYTES);
            self.reserved.push(self.budget.reserve_reply(bytes, Instant::now() + wait).await?);
            self.allowed_bytes += bytes;
        }
        reply.events.iter().for_each(|event| self.push(&describe(event)));
        if reply.synced {
            self.push(&json!({ "type": "synced" }));
        }
        self.position = reply.position;
        Ok(())
    }

    fn push(&mut self, event: &Value) {
        match self.first_event {
            Some(_) => self.text.push(b','),
            None => self.first_event = Some(Instant::now()),
        }
        serde_json::to_writer(&mut self.text, event).expect("a vector has no limit");
    }

    async fn finish(mut self) -> Result<Response, Error> {
        // The events may have used up the connection's share.
        let (budget, deadline) = (self.budget.for_connection(), Instant::now() + MAX_MEMORY_WAIT);
        self.reserved.push(budget.reserve_reply(self.position.len(), deadline).await?);
        self.text.extend(format!("],\"position\":{}}}\n", json!(self.position)).as_bytes());
        let text = Bytes::from(self.text.into_boxed_slice());
        let text = self.reserved.iter().fold(text, |text, unsent| unsent.attach(text));
        Ok(([(header::CONTENT_TYPE, JSON)], text).into_response())
    }
}

/// Describes an event with the fields of `kvctl watch`.
fn describe(event: &v1::WatchEvent) -> Value {
    let kind = match event.kind() {
        v1::WatchEventKind::Put => "put",
        v1::WatchEventKind::Expire => "expire",
        v1::WatchEventKind::Delete | v1::WatchEventKind::Unspecified => "delete",
    };
    let mut fields = json!({ "type": kind, "version": event.version });
    add_bytes(&mut fields, "key", &event.key);
    if event.kind() == v1::WatchEventKind::Put {
        add_bytes(&mut fields, "value", &event.value);
    }
    if event.expires_in_ms > 0 {
        fields["expires_in_ms"] = event.expires_in_ms.into();
    }
    if event.initial {
        fields["initial"] = true.into();
    }
    fields
}
