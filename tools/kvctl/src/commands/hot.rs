//! `kvctl hot`: the busiest keys, shards and listings without a tag in the last few seconds, summed over all nodes.

use annulus_client::Error;
use annulus_proto::v1;
use annulus_text::encoding::Encoding;
use annulus_text::json::BytesField;
use annulus_text::table::{Table, commas, numbers, or_dash, words};
use annulus_text::units::count_in;
use annulus_types::{RoutingTable, ShardId};
use serde::Serialize;

use crate::context::Context;
use crate::output::Answer;

pub const HELP: &str = "\
Rates are estimated from samples of the last few seconds. Scans do not count for keys and shards. A third
list shows short listings without a {tag}, which seek in every shard, and the cores that they keep busy.
With access control, the keys and prefixes that you may not read are hidden.

Examples:
  kvctl hot
  kvctl hot --limit 3 -o json";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of rows in each list: 1 to 100
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = count_in(1..=100_u32))]
    pub limit: u32,
}

#[derive(Debug, Serialize)]
struct HotView {
    window_ms: u32,
    reads_per_second: f64,
    writes_per_second: f64,
    keys: Vec<HotKeyView>,
    shards: Vec<LoadView>,
    listings: Vec<ListingView>,
    /// Nodes whose requests are not counted, because they did not respond or run an older release.
    missing_nodes: Vec<u32>,
}

/// Neither form of the key is present if the caller may not read it.
#[derive(Debug, Serialize)]
struct HotKeyView {
    #[serde(flatten)]
    key: Option<BytesField>,
    /// The key as the table shows it.
    #[serde(skip)]
    label: String,
    #[serde(flatten)]
    load: LoadView,
}

/// Neither form of the prefix is present if the caller may not read it.
#[derive(Debug, Serialize)]
struct ListingView {
    #[serde(flatten)]
    prefix: Option<BytesField>,
    /// The prefix as the table shows it.
    #[serde(skip)]
    label: String,
    listings_per_second: f64,
    cores: f64,
}

#[derive(Debug, Serialize)]
struct LoadView {
    shard: u64,
    leader: Option<u32>,
    reads_per_second: f64,
    writes_per_second: f64,
    /// The fraction of all requests, from 0 to 1.
    share: f64,
}

pub async fn run(context: &Context, args: &Args) -> Result<Answer, Error> {
    let client = context.connect().await?;
    let table = client.routes().await?;
    let reply = client.admin().hot(args.limit).await?;
    Ok(Answer::one(context.format, &view(&reply, &table, context.encoding), text))
}

fn view(reply: &v1::HotReply, table: &RoutingTable, encoding: Encoding) -> HotView {
    let total = reply.reads_per_second + reply.writes_per_second;
    let load = |shard: u64, reads_per_second: f64, writes_per_second: f64| {
        let route = table.shards.iter().find(|route| route.id == ShardId(shard));
        let leader = route.and_then(|route| table.group(route.group)?.leader).map(|node| node.0);
        let share = if total > 0.0 { (reads_per_second + writes_per_second) / total } else { 0.0 };
        LoadView { shard, leader, reads_per_second, writes_per_second, share: share.min(1.0) }
    };
    let key = |hot: &v1::HotKey| {
        let key = hot.key.as_deref().map(|key| BytesField::new("key", key));
        let label = label(hot.key.as_deref(), encoding);
        let load = load(hot.shard, hot.reads_per_second, hot.writes_per_second);
        HotKeyView { key, label, load }
    };
    let shard = |hot: &v1::HotShard| load(hot.shard, hot.reads_per_second, hot.writes_per_second);
    let listing = |hot: &v1::HotListing| ListingView {
        prefix: hot.prefix.as_deref().map(|prefix| BytesField::new("prefix", prefix)),
        label: label(hot.prefix.as_deref(), encoding),
        listings_per_second: hot.listings_per_second,
        cores: hot.cores,
    };
    let mut missing_nodes = [&reply.silent[..], &reply.outdated].concat();
    missing_nodes.sort_unstable();
    HotView {
        window_ms: reply.window_ms,
        reads_per_second: reply.reads_per_second,
        writes_per_second: reply.writes_per_second,
        keys: reply.keys.iter().map(key).collect(),
        shards: reply.shards.iter().map(shard).collect(),
        listings: reply.listings.iter().map(listing).collect(),
        missing_nodes,
    }
}

/// Shows a key or a prefix in one line.
fn label(bytes: Option<&[u8]>, encoding: Encoding) -> String {
    match bytes.map(|bytes| encoding.show(bytes)) {
        None => "(hidden)".to_owned(),
        Some((text, _)) if text.is_empty() => "(no prefix)".to_owned(),
        Some((text, true)) => format!("{text} (base64)"),
        Some((text, false)) => text.replace('\r', "\\r").replace('\n', "\\n").replace('\t', "\\t"),
    }
}

fn listings_text(listings: &[ListingView]) -> String {
    if listings.is_empty() {
        return String::new();
    }
    let table = Table::of(
        listings,
        [
            (numbers("listings/s"), |listing| format!("{:.1}", listing.listings_per_second)),
            (numbers("cores"), |listing| format!("{:.2}", listing.cores)),
            (words("prefix"), |listing| listing.label.clone()),
        ],
    );
    format!("\nListings without a {{tag}}\n{table}")
}

fn text(view: &HotView) -> String {
    let seconds = f64::from(view.window_ms) / 1e3;
    let missing = match &view.missing_nodes[..] {
        [] => String::new(),
        nodes => {
            format!("\nNodes not counted (no response, or an older release): {}\n", commas(nodes))
        }
    };
    let listings = listings_text(&view.listings);
    if view.shards.is_empty() {
        let requests = if listings.is_empty() { "requests" } else { "requests for keys" };
        return format!(
            "No {requests} were sampled in the last {seconds:.0} s.\n{listings}{missing}"
        );
    }
    let [shard, leader, reads, writes, share] =
        ["shard", "leader", "reads/s", "writes/s", "share"].map(numbers);
    let cells = |load: &LoadView| {
        [
            load.shard.to_string(),
            or_dash(load.leader),
            format!("{:.0}", load.reads_per_second),
            format!("{:.0}", load.writes_per_second),
            format!("{:.1}%", load.share * 100.0),
        ]
    };
    let mut keys = Table::new([shard, leader, reads, writes, share, words("key")]);
    for key in &view.keys {
        let [shard, leader, reads, writes, share] = cells(&key.load);
        keys.row([shard, leader, reads, writes, share, key.label.clone()]);
    }
    let mut shards = Table::new([shard, leader, reads, writes, share]);
    view.shards.iter().for_each(|load| shards.row(cells(load)));
    format!(
        "{:.0} reads/s and {:.0} writes/s in the last {seconds:.0} s\n\nBusiest keys\n{keys}\nBusiest shards\n{shards}{listings}{missing}",
        view.reads_per_second, view.writes_per_second
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_key_takes_one_line_even_if_it_is_binary_or_hidden() {
        let key = |key: Option<&'static [u8]>| v1::HotKey {
            key: key.map(Into::into),
            shard: 7,
            reads_per_second: 20.0,
            writes_per_second: 5.0,
        };
        let listing = |prefix: Option<&'static [u8]>| v1::HotListing {
            prefix: prefix.map(Into::into),
            listings_per_second: 20.0,
            cores: 0.5,
            nodes: Vec::new(),
        };
        let reply = v1::HotReply {
            listings: vec![listing(Some(b"user:")), listing(Some(b"")), listing(None)],
            keys: vec![key(Some(b"a\nb")), key(Some(b"\x1b[2J\xff")), key(None)],
            shards: vec![v1::HotShard {
                shard: 7,
                reads_per_second: 60.0,
                writes_per_second: 15.0,
            }],
            reads_per_second: 80.0,
            writes_per_second: 20.0,
            window_ms: 8_000,
            silent: vec![3],
            outdated: vec![2],
        };
        let shown = view(&reply, &RoutingTable::default(), Encoding::Text);
        assert_eq!(
            text(&shown),
            "80 reads/s and 20 writes/s in the last 8 s

Busiest keys
shard  leader  reads/s  writes/s  share  key
    7       -       20         5  25.0%  a\\nb
    7       -       20         5  25.0%  G1sySv8= (base64)
    7       -       20         5  25.0%  (hidden)

Busiest shards
shard  leader  reads/s  writes/s  share
    7       -       60        15  75.0%

Listings without a {tag}
listings/s  cores  prefix
      20.0   0.50  user:
      20.0   0.50  (no prefix)
      20.0   0.50  (hidden)

Nodes not counted (no response, or an older release): 2, 3
"
        );
        assert_eq!(
            serde_json::to_value(&shown.keys[0]).unwrap(),
            json!({"key": "a\nb", "shard": 7, "leader": null, "reads_per_second": 20.0, "writes_per_second": 5.0, "share": 0.25})
        );
    }
}
