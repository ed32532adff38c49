//! A watch of the Python package, whose API differs from the Rust client's in two ways.
//!
//! Its position is exact only between two messages from the node, so it is read a message at a time. It cannot request
//! progress, so it writes a *marker* key in each tag instead. A shard's events are ordered, so once the markers have
//! arrived, so must every write that was acknowledged before them.

use std::collections::BTreeMap;

use annulus_client::Error;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::{FOLLOW_TIME, PREFIX, PROGRESS_TIMEOUT, event_of};
use crate::checkers::watch::{Event, TAGS};
use crate::python::Object;
use crate::workloads::context::ClientContext;
use crate::workloads::paced::last_number;

const MARKER: &str = "marker";

/// An `annulus.Event`.
#[derive(Debug, Deserialize)]
struct Received {
    kind: String,
    key: String,
    value: String,
    version: u64,
    initial: bool,
}

/// Receives messages until they have brought `limit` events.
pub(super) async fn follow(watch: &Object, limit: u64) -> Vec<Event> {
    let (deadline, mut events) = (Instant::now() + FOLLOW_TIME, Vec::new());
    while (events.len() as u64) < limit
        && receive(watch, deadline, &mut events, &mut BTreeMap::new()).await
    {}
    events
}

/// Receives the rest of the listing, and then events up to new markers.
pub(super) async fn catch_up(ctx: &ClientContext, watch: &Object, is_listing: bool) -> Vec<Event> {
    let (deadline, mut events) = (Instant::now() + PROGRESS_TIMEOUT, Vec::new());
    let mut markers = BTreeMap::new();
    while is_listing && !events.contains(&Event::Synced) {
        if !receive(watch, deadline, &mut events, &mut markers).await {
            return events;
        }
    }
    for tag in 0..TAGS {
        let name = format!("{PREFIX}{{watch-{tag}}}/{MARKER}");
        let Ok(version) = ctx.put(&name, String::new()).await else { return events };
        markers.insert(ctx.run.key(name), version);
    }
    while !markers.is_empty() {
        if !receive(watch, deadline, &mut events, &mut markers).await {
            return events;
        }
    }
    events.push(Event::Progress);
    events
}

/// Adds the events of one message, and removes the `markers` that it has. Returns false if there is none in time.
async fn receive(
    watch: &Object,
    deadline: Instant,
    events: &mut Vec<Event>,
    markers: &mut BTreeMap<String, u64>,
) -> bool {
    let timeout = deadline.saturating_duration_since(Instant::now());
    if timeout.is_zero() {
        return false;
    }
    let message: Result<Vec<Received>, Error> =
        watch.call("receive", json!({"timeout": timeout.as_secs_f64()})).await;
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
            "synced" => Event::Synced,
            _ => Event::Unexpected(format!("{it:?}")),
        });
    }
    !message.is_empty()
}
