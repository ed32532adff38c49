//! Prints the addresses of a dev cluster once it accepts writes.

use annulus_kvctl::output::notice;
use serde_json::json;

use super::{ClusterOptions, Output, gateway};
use crate::cluster::{Layout, Port, Ready};
use crate::init::Created;
use crate::out::shell_quote;

/// A cluster that is ready for use.
pub(super) struct Started {
    pub(super) created: Created,
    pub(super) ready: Ready,
    /// The number of nodes that responded.
    pub(super) answering: usize,
}

pub(super) fn print(
    layout: &Layout,
    started: &Started,
    options: &ClusterOptions,
    began_us: u64,
    is_temporary: bool,
) {
    let fixed_now = options.shards.is_some() || options.lanes.is_some();
    if fixed_now && !started.created.now {
        notice("--shards and --lanes were ignored: they apply only to a new cluster");
    }
    if options.output != Some(Output::Json) {
        return print_instructions(layout, started, options, began_us, is_temporary);
    }
    let http: Vec<String> = layout.ids().map(|id| url(layout, id)).collect();
    println!("{}", json!({ "dir": layout.dir, "endpoints": layout.endpoints(), "http": http }));
}

fn url(layout: &Layout, id: u32) -> String {
    let scheme = if layout.tls { "https" } else { "http" };
    format!("{scheme}://{}", layout.endpoint(id, Port::Http))
}

/// Prints the cluster's addresses and some commands to try.
fn print_instructions(
    layout: &Layout,
    started: &Started,
    options: &ClusterOptions,
    began_us: u64,
    is_temporary: bool,
) {
    let Started { created, ready, answering } = started;
    let what = if created.now { "new cluster" } else { "resumed cluster" };
    let (shards, groups) = (ready.table.shards.len(), ready.table.groups.len());
    println!("{what} {}, {shards} shards in {groups} groups", created.cluster);
    println!("{answering} of {} nodes are responding", layout.nodes);
    for id in layout.ids() {
        println!(
            "  node {id}  client {}  peer {}  http {}  log {}",
            layout.endpoint(id, Port::Client),
            layout.addr(id, Port::Peer),
            layout.endpoint(id, Port::Http),
            layout.log(id).display()
        );
    }
    println!("console: {}/", url(layout, 1));
    if let Some(addr) = options.redis {
        println!("redis: {addr}  log {}", gateway::log(layout).display());
    }
    let first = ready.first_us.saturating_sub(began_us);
    let all = ready.all_us.saturating_sub(began_us);
    println!(
        "the first shard was writable after {}, all shards after {}",
        seconds(first),
        seconds(all)
    );
    if let Some(note) = annulus_runtime::UNOPTIMISED_NOTE {
        println!("{note}");
    }
    let program = shell_quote(&layout.program);
    let endpoints = layout.endpoints().join(",");
    let dir = shell_quote(&layout.dir);
    println!("\nTry this in another terminal:");
    println!("  export ANNULUS_ENDPOINTS={endpoints}");
    let mut credentials = String::new();
    if layout.tls {
        for (name, file) in [("ca", "ca.pem"), ("cert", "admin.pem"), ("key", "admin.key")] {
            let path = shell_quote(&layout.certs_dir().join(file));
            println!("  export ANNULUS_{}={path}", name.to_uppercase());
            credentials += &format!(" --{name} {path}");
        }
    }
    for command in ["put hello world", "get hello --receipt", "explain key hello", "status"] {
        println!("  {program} kvctl {command}");
    }
    if layout.tls {
        println!("  {program} kvctl auth whoami");
    }
    println!("or without the {}:", if layout.tls { "variables" } else { "variable" });
    println!("  {program} kvctl --endpoints {endpoints}{credentials} put hello world");
    if let Some(addr) = options.redis {
        gateway::print_commands(layout, addr);
    }
    if layout.nodes > 1 {
        println!("Kill a node and restart it:");
        println!("  {program} dev stop-node 2 --dir {dir} --kill");
        println!("  {program} dev start-node 2 --dir {dir}");
    }
    let action = if is_temporary {
        "stops the cluster and removes its directory"
    } else {
        "stops the cluster"
    };
    println!("\nCtrl-C {action}.");
}

/// Formats microseconds as seconds with two decimal places.
fn seconds(us: u64) -> String {
    format!("{}.{:02} s", us / 1_000_000, us % 1_000_000 / 10_000)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn paths_are_quoted_for_the_shell() {
        assert_eq!(shell_quote(Path::new("/opt/annulus-0.1/annulus")), "/opt/annulus-0.1/annulus");
        assert_eq!(shell_quote(Path::new("/a b/it's")), r"'/a b/it'\''s'");
        assert_eq!(seconds(1_234_567), "1.23 s");
    }
}
