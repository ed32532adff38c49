//! Tests how failed calls are classified. Connections are in-memory pipes with no server, which stay silent or break.

use std::io;
use std::net::SocketAddr;

use annulus_proto::v1;
use annulus_proto::v1::kv_client::KvClient;
use annulus_runtime::{Blocking, Listener, Network, Random, RealDisk, Stream, Tasks};
use annulus_types::MayHaveApplied;
use tokio::io::DuplexStream;

use super::*;

#[derive(Clone, Copy, Debug, Default)]
enum Behavior {
    #[default]
    Accept,
    Refuse,
    Hang,
}

/// A fake network that keeps the server end of every connection open.
#[derive(Debug, Default)]
struct Pipes {
    behavior: Mutex<Behavior>,
    made: Mutex<usize>,
    far_ends: Mutex<Vec<DuplexStream>>,
}

impl Network for Pipes {
    fn listen(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Arc<dyn Listener>>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let behavior = *self.behavior.lock();
            match behavior {
                Behavior::Accept => {
                    let (near, far) = tokio::io::duplex(64 * 1024);
                    *self.made.lock() += 1;
                    self.far_ends.lock().push(far);
                    Ok(Box::new(near) as Stream)
                }
                Behavior::Refuse => Err(io::ErrorKind::ConnectionRefused.into()),
                Behavior::Hang => std::future::pending().await,
            }
        })
    }
}

fn channels() -> (Arc<Pipes>, Arc<Channels>) {
    let pipes = Arc::new(Pipes::default());
    let env = Env {
        clock: Clock::simulated(1000, 0),
        random: Random::seeded(1),
        network: Arc::clone(&pipes) as Arc<dyn Network>,
        disk: Arc::new(RealDisk),
        tasks: Tasks::new(),
        blocking: Blocking::Inline,
    };
    let channels = Channels::new(&env, false, super::Bearer::default(), Arc::default());
    (pipes, channels)
}

fn get(channel: Channel, limit: Limits) -> ReplyFuture<v1::GetReply> {
    let mut kv = KvClient::new(channel);
    Box::pin(async move { kv.get(timed(v1::GetRequest::default(), limit)).await })
}

const SECOND: Duration = Duration::from_secs(1);
const A: Destination<'_> = Destination { addr: "a:1", cluster: None, node: None };

fn limits() -> Limits {
    Limits::new(SECOND, SECOND)
}

#[tokio::test(start_paused = true)]
async fn calls_share_a_connection_until_it_is_removed_from_the_pool() {
    let (pipes, channels) = channels();
    let first = channels.link(A, SECOND).await.unwrap();
    let second = channels.link(A, SECOND).await.unwrap();
    assert_eq!((first.id, *pipes.made.lock()), (second.id, 1));

    channels.forget("a:1", first.id);
    let third = channels.link(A, SECOND).await.unwrap();
    assert_ne!(third.id, first.id);
    channels.forget("a:1", first.id);
    let fourth = channels.link(A, SECOND).await.unwrap();
    assert_eq!(
        (fourth.id, *pipes.made.lock()),
        (third.id, 2),
        "removing an old connection's id must not remove the new connection"
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_one_connection_attempt() {
    let (pipes, channels) = channels();
    *pipes.behavior.lock() = Behavior::Hang;
    let start = tokio::time::Instant::now();
    let (one, two) = tokio::join!(channels.link(A, SECOND), channels.link(A, SECOND));
    assert!(one.is_err() && two.is_err());
    assert!(start.elapsed() < 2 * REDIAL_INTERVAL, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn failure_to_connect_is_classified_as_unreachable_or_delayed() {
    let (pipes, channels) = channels();
    for behavior in [Behavior::Refuse, Behavior::Hang] {
        *pipes.behavior.lock() = behavior;
        let failure = channels
            .call(A, 0, limits(), |_, _| -> ReplyFuture<()> {
                panic!("nothing may be sent without a connection")
            })
            .await
            .unwrap_err();
        match behavior {
            Behavior::Hang => assert!(matches!(failure, Failure::Delayed(_)), "{failure:?}"),
            _ => assert!(matches!(failure, Failure::Unreachable(_)), "{failure:?}"),
        }
    }
    *pipes.behavior.lock() = Behavior::Accept;
    let linked = async { while channels.link(A, SECOND).await.is_err() {} };
    tokio::time::timeout(2 * REDIAL_INTERVAL, linked)
        .await
        .expect("connect failures must not be cached");
}

#[tokio::test(start_paused = true)]
async fn timed_out_call_has_an_unknown_outcome_and_discards_its_connection() {
    let (pipes, channels) = channels();
    let failure = channels.call(A, 0, limits(), get).await.unwrap_err();
    let Failure::NoReply(error) = failure else { panic!("{failure:?}") };
    assert_eq!(error.may_have_applied, MayHaveApplied::Unknown);
    assert!(matches!(error.kind, ErrorKind::DeadlineExceeded { .. }), "{error:?}");

    assert!(channels.link(A, SECOND).await.is_ok());
    assert_eq!(*pipes.made.lock(), 2);
}

#[tokio::test(start_paused = true)]
async fn broken_channel_never_reconnects() {
    let (pipes, channels) = channels();
    let link = channels.link(A, SECOND).await.unwrap();
    pipes.far_ends.lock().clear();
    // The transport may accept a few requests before it notices the break. Their outcome is unknown.
    let mut refused = false;
    for _ in 0..100 {
        let status = get(link.connection.channel.clone(), limits()).await.unwrap_err();
        refused = was_not_sent(&status);
        if refused {
            break;
        }
        let lost = lost("a:1", &status);
        assert_eq!(lost.may_have_applied, MayHaveApplied::Unknown);
        assert_ne!(lost.kind, ErrorKind::Cancelled, "the caller did not cancel");
    }
    assert!(refused);
    assert_eq!(*pipes.made.lock(), 1);

    // The next call finds the channel broken and is sent on a new connection.
    let failure = channels.call(A, 0, limits(), get).await.unwrap_err();
    assert!(matches!(failure, Failure::NoReply(_)), "{failure:?}");
    assert_eq!(*pipes.made.lock(), 2);
}
