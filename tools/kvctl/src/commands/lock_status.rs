//! `lock --status`: shows the holder and the queue of a lock or election.

use annulus_client::{Error, ErrorKind, LockHolder, LockWaiter};
use annulus_text::json::BytesField;
use annulus_text::table::{Table, numbers, or_dash, pairs, words};
use bytes::Bytes;
use serde::Serialize;

use crate::commands::lease::show_time;
use crate::context::Context;
use crate::exit;
use crate::output::{Answer, Format};

/// JSON output of `lock --status`.
#[derive(Debug, Serialize)]
struct StatusView {
    holder: Option<HolderView>,
    queue: Vec<WaiterView>,
}

#[derive(Debug, Serialize)]
struct HolderView {
    token: u64,
    #[serde(flatten)]
    value: BytesField,
    lease: String,
    /// Null if the caller may not inspect the lease.
    remaining_ms: Option<u128>,
}

#[derive(Debug, Serialize)]
struct WaiterView {
    lease: Option<String>,
    #[serde(flatten)]
    ticket: BytesField,
    version: u64,
}

pub async fn status(context: &Context, key: Bytes) -> Result<Answer, Error> {
    let client = context.connect_for_bulk().await?;
    let status = client.inspect_lock(key).await?;
    let remaining = match &status.holder {
        Some(holder) => match client.inspect_lease(holder.lease).await {
            Ok(lease) => Some(lease.remaining),
            Err(Error { kind: ErrorKind::Forbidden, .. }) => None,
            Err(error) => return Err(error),
        },
        None => None,
    };
    let holder = status.holder.as_ref().map(|LockHolder { value, token, lease, .. }| {
        let value = BytesField::new("value", value);
        let remaining_ms = remaining.map(|span| span.as_millis());
        HolderView { token: token.0, value, lease: lease.to_string(), remaining_ms }
    });
    let queue = status.queue.iter().map(|LockWaiter { ticket, version, lease, .. }| WaiterView {
        lease: lease.map(|lease| lease.to_string()),
        ticket: BytesField::new("key", ticket),
        version: version.0,
    });
    let cell = |bytes: &Bytes| context.encoding.cell(bytes).0;
    let answer =
        Answer::one(context.format, &StatusView { holder, queue: queue.collect() }, |_| {
            let head = match (&status.holder, context.format) {
                (Some(holder), Format::Value) => return format!("{}\n", holder.token),
                (None, Format::Value) => return "\n".to_owned(),
                (None, _) => "no holder\n".to_owned(),
                (Some(holder), _) => pairs(&[
                    ("value", or_dash((!holder.value.is_empty()).then(|| cell(&holder.value)))),
                    ("token", holder.token.to_string()),
                    ("lease", holder.lease.to_string()),
                    ("remaining", remaining.map_or_else(|| "not permitted".to_owned(), show_time)),
                ]),
            };
            if status.queue.is_empty() {
                return head + "no waiters\n";
            }
            let mut table = Table::new([numbers("waiter"), words("lease"), words("ticket")]);
            for (place, waiter) in (1_u64..).zip(&status.queue) {
                table.row([place.to_string(), or_dash(waiter.lease), cell(&waiter.ticket)]);
            }
            format!("{head}\n{table}")
        });
    Ok(Answer { code: if status.holder.is_some() { exit::DONE } else { exit::NO }, ..answer })
}
