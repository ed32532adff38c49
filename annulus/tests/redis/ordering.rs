//! Jobs that commit together, and the order that the gateway keeps among them.

use std::collections::BTreeSet;
use std::net::Shutdown;
use std::thread;

use annulus_harness::cluster::{Layout, READY};
use annulus_harness::process::wait_until;

use super::Gateway;
use crate::support::start_with_shards;

const INCR: &str = "eval return(redis.call('incr',KEYS[1])) 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_merges_jobs_and_keeps_their_order() {
    let layout = Layout { nodes: 1, lanes: 3, ..Layout::default() };
    let cluster = start_with_shards("redis-ordering", &layout, 4).await;
    let gateway = Gateway::start(&cluster, "gateway", "").await;
    scripts_do_not_pass_native_commands(&gateway);
    merged_commands_reply_as_single_ones(&gateway);
    blocks_with_a_shared_counter_count_once(&gateway);
    a_failing_job_spares_its_batch(&gateway);
    a_late_write_does_not_undo_a_later_one(&gateway).await;
}

fn scripts_do_not_pass_native_commands(gateway: &Gateway) {
    let round = format!("set a 0; {INCR} a; {INCR} a; set a 10; {INCR} a; mset a 20 b 1; get a");
    let replies = gateway.connect().run(&[round.as_str(); 10].join("; "));
    assert_eq!(replies, ["OK; 1; 2; OK; 11; OK; 20"; 10].join("; "));
}

fn merged_commands_reply_as_single_ones(gateway: &Gateway) {
    let mut connection = gateway.connect();
    let commands = "set n 1; set n 5; get n; get n; incr n; incrby n 4; decr n; decrby n 2; get n";
    assert_eq!(connection.run(commands), "OK; OK; 5; 5; 6; 10; 9; 7; 7");
    let (max, overflow) = (i64::MAX, "ERR increment or decrement would overflow");
    let replies = connection.run(&format!("set n {}; incr n; incrby n 5; incr n", max - 2));
    assert_eq!(replies, format!("OK; {}; {overflow}; {max}", max - 1));
}

fn blocks_with_a_shared_counter_count_once(gateway: &Gateway) {
    let count = |user: u32| {
        let mut connection = gateway.connect();
        Vec::from_iter((1..=10).map(|own| {
            let reply = connection.run(&format!("multi; incr user{user}; incr total; exec"));
            let total = reply.strip_prefix(&format!("OK; QUEUED; QUEUED; {own} ")).expect(&reply);
            total.parse::<u32>().unwrap()
        }))
    };
    let totals = thread::scope(|scope| {
        let threads = Vec::from_iter((0..8).map(|user| scope.spawn(move || count(user))));
        BTreeSet::from_iter(threads.into_iter().flat_map(|thread| thread.join().unwrap()))
    });
    assert_eq!(totals, BTreeSet::from_iter(1..=80));
}

/// Each of the large scripts is within the limits, but any two together are not.
fn a_failing_job_spares_its_batch(gateway: &Gateway) {
    let fill = "local\tv=('v'):rep(750000)for\ti=2,4\tdo\tredis.call('set',KEYS[i],v)end\t\
                return(redis.call('incr',KEYS[1]))";
    let large = |name: char| format!("eval {fill} 4 shared {name}1 {name}2 {name}3");
    let (first, second) = (large('x'), large('y'));
    let commands = format!("{INCR} shared; {first}; {second}; mset shared 0 odd; {INCR} shared");
    let expected = "1; 2; 3; ERR wrong number of arguments for 'mset' command; 4";
    assert_eq!(gateway.connect().run(&commands), expected);
}

async fn a_late_write_does_not_undo_a_later_one(gateway: &Gateway) {
    let (mut old, mut new) = (gateway.connect(), gateway.connect());
    old.send(["eval", "for i = 1, 1e7 do end", "1", "session"]);
    old.send(["set", "session", "saved"]);
    old.send(["set", "arrived", "1"]);
    old.0.get_ref().shutdown(Shutdown::Write).unwrap();
    wait_until("the requests", READY, || std::future::ready(new.run("get arrived") == "1"))
        .await
        .unwrap();
    // No reply shows that the gateway has seen the end of the input, but it has long before these commits are over.
    (0..10).for_each(|_| new.expect("set arrived 2", "OK"));
    assert_eq!(new.run("del session"), "1");
    while old.reply() != "closed" {}
    assert_eq!(new.run("get session"), "nil");
}
