//! The client's near cache and replica selection, and the example of the consistency modes.

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../examples/partition.rs"]
mod partition;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use annulus_client::{
    Cache, Cached, Client, Consistency, Error, ErrorKind, NodeId, Revision, Source,
};
use annulus_harness::cluster::{Cluster, READY};
use annulus_harness::network::FaultyNetwork;
use annulus_harness::process::wait_until;
use annulus_harness::proxy::Cut;
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::support::program;

/// A limit of age that no test reaches.
const HOUR: Duration = Duration::from_secs(3_600);

async fn connect(cluster: &Cluster) -> (Client, Arc<FaultyNetwork>) {
    let network = FaultyNetwork::with_relays(annulus_runtime::Env::real().unwrap().tasks);
    let builder = Client::builder().endpoints(cluster.endpoints()).deadline(READY);
    (builder.network(network.clone()).connect().await.unwrap(), network)
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_and_replica_selection_work_in_a_healthy_cluster() {
    let cluster = Cluster::start(program(), 3, "cache").await.unwrap();
    let ((client, network), (other, _)) = (connect(&cluster).await, connect(&cluster).await);
    Box::pin(misses_share_a_read_and_hits_send_nothing(&client)).await;
    Box::pin(misses_share_reads_while_the_key_keeps_changing(&cluster)).await;
    Box::pin(writes_are_seen(&client, &other)).await;
    Box::pin(one_loader_serves_all_callers(&client, &other)).await;
    Box::pin(size_is_limited(&client)).await;
    Box::pin(slow_replica_loses_its_share(&client, &network, &cluster.endpoint(2))).await;
    Box::pin(stale_values_outlast_an_outage_but_not_their_ttl(&client, &network)).await;
}

fn text(answer: &Cached) -> Option<&str> {
    answer.value.as_deref().map(|value| str::from_utf8(value).unwrap())
}

async fn wait_for(cache: &Cache, key: &str, value: Option<&str>, source: Source) {
    let is_seen =
        || async { cache.get(key).await.is_ok_and(|it| (text(&it), it.source) == (value, source)) };
    wait_until(&format!("{key} is {value:?} from {source:?}"), READY, is_seen).await.unwrap();
}

fn bad_field<T>(result: Result<T, Error>) -> String {
    match result.err().unwrap().kind {
        ErrorKind::BadRequest { field, .. } => field,
        other => panic!("expected a bad request, got {other:?}"),
    }
}

async fn misses_share_a_read_and_hits_send_nothing(client: &Client) {
    let version = client.put("a/1", "one").await.unwrap().version;
    let cache = client.cache("a/").max_age(Duration::MAX).await.unwrap();
    let calls = client.stats().calls;
    for answer in try_join_all((0..10).map(|_| cache.get("a/1"))).await.unwrap() {
        assert_eq!((text(&answer), answer.version), (Some("one"), version));
    }
    assert_eq!(client.stats().calls, calls + 1);

    let before = cache.stats();
    assert_eq!(before.hits + before.misses, 10);
    for (key, source) in [("a/1", Source::Cache), ("a/2", Source::Cluster), ("a/2", Source::Cache)]
    {
        assert_eq!(cache.get(key).await.unwrap().source, source);
    }
    let stats = cache.stats();
    assert_eq!((stats.hits - before.hits, stats.misses - before.misses, stats.entries), (2, 1, 2));
    assert_eq!(client.stats().calls, calls + 2);
    client.get("a/1").await.unwrap();
    assert_eq!(client.stats().calls, calls + 3, "a linearizable read asks the cluster");
    cache.clear();
    assert_eq!((cache.stats().entries, cache.stats().bytes), (0, 0));

    assert_eq!(bad_field(cache.get("b/1").await), "key");
    assert_eq!(bad_field(client.cache("a/").max_age(Duration::ZERO).await), "max_age");
}

async fn misses_share_reads_while_the_key_keeps_changing(cluster: &Cluster) {
    let (client, network) = connect(cluster).await;
    let cache = client.cache("h/").max_age(HOUR).await.unwrap();
    for endpoint in cluster.endpoints() {
        network.delay(&endpoint, Duration::from_millis(50));
    }
    let calls = client.stats().calls;
    let changes = async {
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            cache.clear();
        }
    };
    tokio::select! {
        answers = try_join_all((0..500).map(|_| cache.get("h/1"))) => drop(answers.unwrap()),
        () = changes => {}
    }
    let reads = client.stats().calls - calls;
    assert!(reads < 250, "{reads} reads for 500 callers");
}

async fn writes_are_seen(client: &Client, other: &Client) {
    // No entry gets too old, so only an invalidation can make a write visible.
    let cache = client.cache("{b}").max_age(HOUR).await.unwrap();
    let read = async |key: &str| text(&cache.get(key).await.unwrap()).map(str::to_owned);
    let writes = async {
        for number in 1..=20 {
            client.incr("{b}n", 1).await.unwrap();
            assert_eq!(read("{b}n").await, Some(number.to_string()));
        }
    };
    let racing_reads = async {
        loop {
            read("{b}n").await;
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = writes => {}
        () = racing_reads => {}
    }
    let appended = format!("{{b}}/{:020}", 1);
    for key in ["{b}k", "{b}", &appended] {
        assert_eq!(read(key).await, None);
    }
    client.batch().delete("{b}n").put("{b}k", "own").await.unwrap();
    assert_eq!((read("{b}n").await, read("{b}k").await), (None, Some("own".into())));
    client.append("{b}/", "job").await.unwrap();
    assert_eq!((read("{b}").await, read(&appended).await), (Some("1".into()), Some("job".into())));

    other.put("{b}k", "other").await.unwrap();
    wait_for(&cache, "{b}k", Some("other"), Source::Cache).await;
    other.delete("{b}k").await.unwrap();
    wait_for(&cache, "{b}k", None, Source::Cache).await;
}

async fn one_loader_serves_all_callers(client: &Client, other: &Client) {
    let (cache, loads) = (client.cache("c/").await.unwrap(), Arc::new(AtomicU32::new(0)));
    let caller = |_| {
        let (cache, loads) = (cache.clone(), Arc::clone(&loads));
        let load = async move { Ok::<_, Error>(loads.fetch_add(1, Relaxed).to_string()) };
        async move { cache.get_or_load("c/1", Some(HOUR), load).await.unwrap() }
    };
    let answers = (0..1_000).map(caller).collect::<JoinSet<_>>().join_all().await;
    assert!(answers.iter().all(|answer| text(answer) == Some("0")));
    assert_eq!((loads.load(Relaxed), cache.stats().loads), (1, 1));
    assert!(other.get("c/1").await.unwrap().expires_in.is_some());

    let failing = async { Err::<&str, _>(Error::bad_request("origin", "is down")) };
    assert_eq!(bad_field(cache.get_or_load("c/2", None, failing).await), "origin");
    let overtaken = async { other.put("c/2", "first").await.map(|_| "second") };
    assert_eq!(text(&cache.get_or_load("c/2", None, overtaken).await.unwrap()), Some("first"));
}

async fn size_is_limited(client: &Client) {
    const LIMIT: u64 = 10_000;
    client.put("d/large", vec![0; LIMIT as usize]).await.unwrap();
    let cache = client.cache("d/").max_bytes(LIMIT).await.unwrap();
    try_join_all((0..200).map(|number| cache.get(format!("d/{number}")))).await.unwrap();
    for _ in 0..2 {
        assert_eq!(cache.get("d/large").await.unwrap().source, Source::Cluster);
    }
    assert!((LIMIT / 2..=LIMIT).contains(&cache.stats().bytes), "{:?}", cache.stats());
}

/// Reads with four callers for `period`, and returns the percentage that node 2 served. Returns `None` if there were
/// too few reads to tell.
async fn share_of_node_2(client: &Client, period: Duration) -> Option<f64> {
    let (end, nodes) = (Instant::now() + period, Mutex::new(Vec::new()));
    let caller = |_| async {
        while Instant::now() < end {
            let found = client.get("e").consistency(Consistency::Any).await.unwrap();
            nodes.lock().push(found.receipt.node);
        }
    };
    join_all((0..4).map(caller)).await;
    let nodes = nodes.into_inner();
    let served = nodes.iter().filter(|node| **node == NodeId(2)).count();
    (nodes.len() >= 100).then(|| 100.0 * served as f64 / nodes.len() as f64)
}

async fn slow_replica_loses_its_share(client: &Client, network: &FaultyNetwork, node_2: &str) {
    let second = Duration::from_secs(1);
    let has_its_share = || async {
        let share = share_of_node_2(client, second).await;
        println!("without a delay, node 2 served {share:.1?} %");
        share.is_some_and(|share| share > 25.0)
    };
    // While the machine is overloaded, every node is slow. A trial is therefore repeated, each time from a full share.
    let is_avoided_in_time = || async {
        network.release();
        if !has_its_share().await {
            return false;
        }
        network.delay(node_2, Duration::from_millis(50));
        share_of_node_2(client, second).await;
        let share = share_of_node_2(client, second).await;
        println!("in its second slow second, node 2 served {share:.1?} %");
        share.is_some_and(|share| share < 5.0)
    };
    wait_until("the slow node is avoided within 2 s", READY, is_avoided_in_time).await.unwrap();
    network.release();
    wait_until("the node has its share again", READY, has_its_share).await.unwrap();
}

async fn stale_values_outlast_an_outage_but_not_their_ttl(
    client: &Client,
    network: &FaultyNetwork,
) {
    let (max_age, ttl) = (Duration::from_secs(1), Duration::from_secs(1));
    let tolerant = client.cache("f/").max_age(max_age).stale_if_error(HOUR).await.unwrap();
    let strict = client.cache("f/").max_age(max_age).await.unwrap();
    client.put("f/lasting", "v").await.unwrap();
    wait_for(&tolerant, "f/lasting", Some("v"), Source::Cache).await;
    wait_for(&strict, "f/lasting", Some("v"), Source::Cache).await;
    client.put("f/brief", "v").ttl(ttl).await.unwrap();
    tolerant.get("f/brief").await.unwrap();

    network.hold();
    sleep(ttl + max_age).await;
    let patience = Duration::from_millis(1_500);
    let (stale, expired, too_old) = tokio::join!(
        tolerant.get("f/lasting"),
        timeout(patience, tolerant.get("f/brief")),
        timeout(patience, strict.get("f/lasting")),
    );
    let stale = stale.unwrap();
    assert_eq!((text(&stale), stale.source), (Some("v"), Source::Stale));
    assert!(stale.age > ttl && tolerant.stats().stale_hits > 0, "{stale:?}");
    assert_eq!(expired.ok().and_then(|answer| answer.unwrap().value), None);
    assert!(too_old.is_err(), "{too_old:?}");

    network.release();
    wait_for(&tolerant, "f/lasting", Some("v"), Source::Cache).await;
    wait_for(&tolerant, "f/brief", None, Source::Cache).await;
}

/// The acknowledged writes of one key, and the cache's answers for it.
#[derive(Default)]
struct History {
    writes: Vec<(Instant, Revision)>,
    answers: Vec<(Instant, Cached)>,
}

impl History {
    /// The version of the last write that was acknowledged more than `age` before `time`.
    fn version(&self, time: Instant, age: Duration) -> Revision {
        let old_enough = self.writes.iter().rfind(|(acknowledged, _)| *acknowledged + age < time);
        old_enough.map_or(Revision(0), |(_, version)| *version)
    }

    async fn record(history: &Mutex<Self>, key: String, writer: &Client, cache: &Cache) {
        let writes = async {
            for pause_ms in [10, 50, 200].into_iter().cycle() {
                if let Ok(written) = writer.put(key.clone(), "v").await {
                    history.lock().writes.push((Instant::now(), written.version));
                }
                sleep(Duration::from_millis(pause_ms)).await;
            }
        };
        let reads = async {
            loop {
                let called = Instant::now();
                let answer = cache.get(&key).await;
                history.lock().answers.extend(answer.map(|answer| (called, answer)));
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::join!(writes, reads);
    }
}

/// Waits until every key has had an answer that was requested from now on and satisfies `is_wanted`.
async fn wait_for_answers(
    histories: &[Mutex<History>],
    what: &str,
    is_wanted: impl Fn(&History, Instant, &Cached) -> bool,
) {
    let start = Instant::now();
    let has_one = |history: &Mutex<History>| {
        let history = history.lock();
        let mut recent = history.answers.iter().rev().take_while(|(called, _)| *called > start);
        recent.any(|(called, answer)| is_wanted(&history, *called, answer))
    };
    wait_until(what, READY, || async { histories.iter().all(has_one) }).await.unwrap();
}

/// Waits until every key has had a hit on a write that started from now on.
async fn wait_for_new_hits(histories: &[Mutex<History>], phase: &str) {
    let start = Instant::now();
    let is_new_hit = |history: &History, _, answer: &Cached| {
        let new = history.writes.iter().filter(|(acknowledged, _)| *acknowledged > start).nth(1);
        answer.source == Source::Cache && new.is_some_and(|(_, version)| answer.version >= *version)
    };
    wait_for_answers(histories, &format!("there are hits {phase}"), is_new_hit).await;
    println!("there were hits {phase} within {:.1?}", start.elapsed());
}

async fn inject_faults(
    cluster: &mut Cluster,
    writer: &Client,
    network: &FaultyNetwork,
    histories: &[Mutex<History>],
) {
    wait_for_new_hits(histories, "at first").await;
    let node = cluster.leader_of(writer, "k/0").await.unwrap();
    let others = cluster.nodes().filter(|other| *other != node);
    let links: Vec<_> = others.flat_map(|other| [(node, other), (other, node)]).collect();
    cluster.proxy().unwrap().cut(&links, Cut::Hold);
    wait_for_new_hits(histories, "while the old leader is isolated").await;
    cluster.proxy().unwrap().heal();

    network.hold();
    let is_outdated = |history: &History, called, answer: &Cached| {
        answer.source == Source::Stale && answer.version < history.version(called, Duration::ZERO)
    };
    // A key that was invalidated just before the cut has no stale value, so one outdated key is enough.
    let outdated = histories.chunks(1).map(|one| {
        Box::pin(wait_for_answers(one, "the client serves an outdated value", is_outdated))
    });
    futures_util::future::select_all(outdated).await;
    network.release();
    wait_for_new_hits(histories, "after the client was cut off").await;

    let node = cluster.leader_of(writer, "k/1").await.unwrap();
    cluster.kill(node).unwrap();
    wait_for_new_hits(histories, "after a kill").await;
    cluster.start_node(node).unwrap();
    cluster.wait_ready().await.unwrap();
    wait_for_new_hits(histories, "after a restart").await;
}

#[tokio::test]
async fn answers_are_as_fresh_as_they_claim_under_partitions_and_kills() {
    let mut cluster = Cluster::start_proxied(program(), 3, "ages").await.unwrap();
    Box::pin(partition::run(&cluster)).await.unwrap();

    let ((reader, network), (writer, _)) = (connect(&cluster).await, connect(&cluster).await);
    let max_age = Duration::from_secs(1);
    let cache = reader.cache("k/").max_age(max_age).stale_if_error(HOUR).await.unwrap();
    let histories: [Mutex<History>; 8] = Default::default();
    let load = histories
        .iter()
        .enumerate()
        .map(|(number, history)| History::record(history, format!("k/{number}"), &writer, &cache));
    tokio::select! {
        _ = join_all(load) => {}
        () = Box::pin(inject_faults(&mut cluster, &writer, &network, &histories)) => {}
    }

    for history in histories.map(Mutex::into_inner) {
        for (called, answer) in &history.answers {
            let required = history.version(*called, answer.age);
            assert!(answer.version >= required, "{answer:?} misses version {required}");
            assert!(answer.source != Source::Cache || answer.age <= max_age, "{answer:?}");
        }
    }
    println!("{:?}", cache.stats());
}
