//! A watch of the Python package or over HTTP, which differs from the Rust client's in two ways.
//!
//! Its position is exact only between two messages from the node, so it is read a message at a time. It cannot request
//! progress, so it writes a *marker* key in each tag instead. A shard's events are ordered, so once the markers have
//! arrived, so must every write that was acknowledged before them.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_client::Error;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{FOLLOW_TIME, PREFIX, PROGRESS_TIMEOUT, event_of};
use crate::checkers::watch::{Event, TAGS};
use crate::python::Object;
use crate::workloads::context::ClientContext;
use crate::workloads::paced::last_number;

const MARKER: &str = "marker";

pub(super) enum Messages {
    Python(Object),
    /// The body of the next poll, and the events of the first if they have not been received yet.
    Http(Value, Option<Value>),
}

impl Messages {
    /// Returns `None` for a Rust client.
    pub(super) async fn open(
        ctx: &ClientContext,
        prefix: &str,
        initial: bool,
        position: Option<&str>,
    ) -> Result<Option<Self>, Error> {
        if let Some(python) = &ctx.python {
            let arguments =
                json!({"key": prefix, "prefix": true, "initial": initial, "position": position});
            return Ok(Some(Self::Python(python.open("watch", arguments).await?)));
        }
        let Some(http) = ctx.http() else { return Ok(None) };
        if position.is_some() {
            return Ok(Some(Self::Http(json!({"prefix": prefix, "position": position}), None)));
        }
        let first = http.poll(&json!({"prefix": prefix, "initial": initial}), FOLLOW_TIME).await?;
        let next = json!({"prefix": prefix, "position": first["position"]});
        Ok(Some(Self::Http(next, Some(first["events"].clone()))))
    }

    async fn next(
        &mut self,
        ctx: &ClientContext,
        timeout: Duration,
    ) -> Result<Vec<Received>, Error> {
        let events = match self {
            Self::Python(watch) => {
                return watch.call("receive", json!({"timeout": timeout.as_secs_f64()})).await;
            }
            Self::Http(_, first @ Some(_)) => first.take().unwrap_or_default(),
            Self::Http(next, None) => {
                let http = ctx.http().expect("the watch was opened over HTTP");
                // A fault explains any failure that does not end the run.
                let Ok(mut reply) = http.poll(next, timeout.min(FOLLOW_TIME)).await else {
                    return Ok(Vec::new());
                };
                next["position"] = reply["position"].take();
                reply["events"].take()
            }
        };
        serde_json::from_value(events).map_err(|it| Error::bad_request("events", it.to_string()))
    }

    /// Ends the watch, and returns its position.
    pub(super) async fn close(self) -> Result<String, Error> {
        match self {
            Self::Python(watch) => {
                let position = watch.ask("position").await;
                watch.ask::<()>("close").await.and(position)
            }
            Self::Http(next, _) => Ok(next["position"].as_str().unwrap_or_default().to_owned()),
        }
    }
}

/// An `annulus.Event`, or an event of the HTTP API.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Received {
    #[serde(alias = "type")]
    kind: String,
    key: String,
    value: String,
    version: u64,
    initial: bool,
}

/// Receives messages until they have brought `limit` events.
pub(super) async fn follow(ctx: &ClientContext, watch: &mut Messages, limit: u64) -> Vec<Event> {
    let (deadline, mut events) = (Instant::now() + FOLLOW_TIME, Vec::new());
    while (events.len() as u64) < limit
        && receive(ctx, watch, deadline, &mut events, &mut BTreeMap::new()).await
    {}
    events
}

/// Receives the rest of the listing, and then events up to new markers.
pub(super) async fn catch_up(
    ctx: &ClientContext,
    watch: &mut Messages,
    is_listing: bool,
) -> Vec<Event> {
    let (deadline, mut events) = (Instant::now() + PROGRESS_TIMEOUT, Vec::new());
    let mut markers = BTreeMap::new();
    while is_listing && !events.contains(&Event::Synced) {
        if !receive(ctx, watch, deadline, &mut events, &mut markers).await {
            return events;
        }
    }
    for tag in 0..TAGS {
        let name = format!("{PREFIX}{{watch-{tag}}}/{MARKER}");
        let Ok(version) = ctx.put(&name, String::new()).await else { return events };
        markers.insert(ctx.run.key(name), version);
    }
    while !markers.is_empty() {
        if !receive(ctx, watch, deadline, &mut events, &mut markers).await {
            return events;
        }
    }
    events.push(Event::Progress);
    events
}

/// Adds the events of one message, and removes the `markers` that it has. Returns false if there is none in time.
async fn receive(
    ctx: &ClientContext,
    watch: &mut Messages,
    deadline: Instant,
    events: &mut Vec<Event>,
    markers: &mut BTreeMap<String, u64>,
) -> bool {
    let timeout = deadline.saturating_duration_since(Instant::now());
    if timeout.is_zero() {
        return false;
    }
    let message = watch.next(ctx, timeout).await;
    let Ok(message) = message.map_err(|error| events.push(event_of(Err(error)))) else {
        return false;
    };
    for it in &message {
        if it.key.ends_with(MARKER) {
            markers.retain(|key, version| *key != it.key || *version > it.version);
            continue;
        }
        events.push(match it.kind.as_str() {
            "put" | "delete" => Event::Change {
                key: last_number(it.key.as_bytes()),
                version: it.version,
                value: (it.kind == "put").then(|| last_number(it.value.as_bytes())),
                is_listed: it.initial,
            },
            "ready" => continue,
            "synced" => Event::Synced,
            _ => Event::Unexpected(format!("{it:?}")),
        });
    }
    !message.is_empty()
}
