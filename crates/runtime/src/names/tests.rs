//! Lookups against a name server that answers only when the test tells it to.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::*;
use crate::{Network as _, RealNetwork, network};

const OLD: [u8; 4] = [127, 0, 0, 1];
const NEW: [u8; 4] = [127, 0, 0, 2];

struct NameServer {
    resolver: Arc<Resolver>,
    /// Each message ends one query. `None` means that the name does not exist.
    answers: SyncSender<Option<[u8; 4]>>,
    queries: Arc<AtomicUsize>,
}

impl NameServer {
    fn new() -> Self {
        let (answers, receiver) = sync_channel::<Option<[u8; 4]>>(1_000);
        let receiver = Mutex::new(receiver);
        let queries = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&queries);
        let resolver = Resolver::new(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            let ip = receiver.lock().recv().ok().flatten().ok_or(io::ErrorKind::NotFound)?;
            Ok(vec![SocketAddr::from((ip, 0))])
        });
        Self { resolver, answers, queries }
    }

    /// Starts a lookup for a caller that gives up at once.
    fn abandon(&self, addr: &str) {
        drop(self.resolver.resolve(addr).now_or_never());
    }

    /// Ends the only lookup in progress.
    async fn answer(&self, ip: Option<[u8; 4]>) {
        self.answers.send(ip).unwrap();
        wait_until(|| self.resolver.state.lock().threads == 0).await;
    }

    fn age_answer(&self, host: &str) {
        let mut state = self.resolver.state.lock();
        state.names.get_mut(host).unwrap().last.as_mut().unwrap().ended -= RETENTION;
    }

    /// The address that a caller gets while the name server is silent.
    async fn stand_in(&self, addr: &str) -> Option<SocketAddr> {
        let resolved = timeout(FRESH_ANSWER_WAIT * 2, self.resolver.resolve(addr)).await.ok()?;
        Some(resolved.unwrap().addrs[0])
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(Duration::from_secs(30), waiting).await.expect("the condition holds in time");
}

#[tokio::test]
async fn lookup_that_outlasts_its_caller_serves_the_next_attempt() {
    let server = NameServer::new();
    for _ in 0..10 {
        server.abandon("db:7400");
    }
    server.answer(Some(OLD)).await;
    assert_eq!(server.queries.load(Ordering::Relaxed), 1);
    assert_eq!(server.stand_in("db:7401").await, Some((OLD, 7401).into()));
}

#[tokio::test]
async fn changed_or_deleted_record_is_followed_after_one_lookup() {
    let server = NameServer::new();
    server.abandon("db:1");
    server.answer(Some(OLD)).await;

    let outdated = server.resolver.resolve("db:1").await.unwrap();
    server.answer(Some(NEW)).await;
    assert_eq!(outdated.changed().await, [(NEW, 1).into()]);
    assert_eq!(server.stand_in("db:1").await, Some((NEW, 1).into()));

    server.answer(None).await;
    assert_eq!(server.stand_in("db:1").await, None);
}

#[tokio::test]
async fn old_answer_is_used_only_while_a_connection_is_open() {
    let listener = RealNetwork.listen((OLD, 0).into()).await.unwrap();
    let addr = format!("db:{}", listener.local_addr().port());
    let server = NameServer::new();
    server.answers.send(Some(OLD)).unwrap();
    let connection = network::connect(&server.resolver, &addr).await.unwrap();

    server.age_answer("db");
    assert_eq!(server.stand_in(&addr).await, Some(listener.local_addr()));
    server.answer(Some(OLD)).await;

    drop(connection);
    server.age_answer("db");
    assert_eq!(server.stand_in(&addr).await, None);
}

#[tokio::test]
async fn many_names_share_a_bounded_number_of_threads() {
    let server = NameServer::new();
    let addrs: Vec<_> = (0..3 * MAX_THREADS).map(|number| format!("db{number}:1")).collect();
    let mut all = Box::pin(join_all(addrs.iter().map(|addr| server.resolver.resolve(addr))));
    assert!(timeout(FRESH_ANSWER_WAIT, &mut all).await.is_err());
    wait_until(|| server.queries.load(Ordering::Relaxed) >= MAX_THREADS).await;
    assert_eq!(server.resolver.state.lock().threads, MAX_THREADS);

    for _ in &addrs {
        server.answers.send(Some(OLD)).unwrap();
    }
    assert!(all.await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn slow_lookup_is_reported_while_it_runs_and_for_a_while_afterwards() {
    let server = NameServer::new();
    server.abandon("db:1");
    wait_until(|| !server.resolver.slow_lookups().is_empty()).await;
    assert!(!server.resolver.slow_lookups()[0].is_resolved);

    server.answer(Some(OLD)).await;
    let slow = server.resolver.slow_lookups().remove(0);
    assert!(slow.name == "db" && slow.is_resolved && slow.took >= SLOW_LOOKUP, "{slow:?}");

    server.age_answer("db");
    assert_eq!(server.resolver.slow_lookups(), []);
}

#[tokio::test]
async fn ip_addresses_need_no_lookup() {
    let server = NameServer::new();
    for addr in ["127.0.0.1:1", "[::1]:1", "::1:1"] {
        assert!(server.stand_in(addr).await.is_some(), "{addr}");
    }
    assert_eq!(server.queries.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn name_of_several_hosts_has_a_pinned_address_for_each() {
    let resolver = Resolver::new(|host| {
        let ips = ["::1", "127.0.0.1", "127.0.0.1", "127.0.0.2"];
        let count = if host == "all" { 4 } else { 3 };
        Ok(ips[..count].iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).collect())
    });
    assert!(resolver.records("one:7400").await.is_empty());
    let records = resolver.records("all:7400").await;
    assert_eq!(records, ["all:7400#::1", "all:7400#127.0.0.1", "all:7400#127.0.0.2"]);
    for (record, addr) in records.iter().zip(["[::1]:7400", "127.0.0.1:7400", "127.0.0.2:7400"]) {
        assert_eq!(unpinned(record), "all:7400");
        assert_eq!(resolver.resolve(record).await.unwrap().addrs, [addr.parse().unwrap()]);
    }
}
