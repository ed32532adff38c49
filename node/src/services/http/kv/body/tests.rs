//! Tests of bodies with a length and in chunks, alone and in competition for memory.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_server::intake::RequestMemory;
use axum::response::IntoResponse as _;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

struct Port {
    memory: Arc<RequestMemory>,
    staging: Staging,
}

impl Port {
    fn new(bytes: usize) -> Self {
        let memory = RequestMemory::new(bytes, "client", &prometheus::Registry::new()).unwrap();
        Self { memory, staging: Staging::new(bytes) }
    }

    async fn hold(&self, body: Body, limit: Limit) -> Result<(Bytes, Messages), Failure> {
        read(body, limit, &Intake::new(&self.memory), &self.staging).await
    }

    /// Returns the body or the status, and releases the memory.
    async fn read(&self, body: Body, limit: Limit) -> Result<Bytes, u16> {
        match self.hold(body, limit).await {
            Ok((value, _)) => Ok(value),
            Err(failure) => Err(failure.into_response().status().as_u16()),
        }
    }
}

fn chunks(
    count: usize,
    chunk_bytes: usize,
    pause_ms: u64,
) -> impl Stream<Item = Result<Vec<u8>, Infallible>> {
    stream::iter(0..count).then(move |_| async move {
        sleep(Duration::from_millis(pause_ms)).await;
        Ok(vec![7; chunk_bytes])
    })
}

fn chunked(count: usize, chunk_bytes: usize, pause_ms: u64) -> Body {
    Body::from_stream(chunks(count, chunk_bytes, pause_ms))
}

#[tokio::test(start_paused = true)]
async fn a_body_is_limited_in_size_and_time() {
    let port = Port::new(VALUE_BYTES);
    let read = async |body| port.read(body, Limit::VALUE).await;
    for bytes in [0, 1, 100_000, VALUE_BYTES] {
        let value: Bytes = (0..=250).cycle().take(bytes).collect();
        let parts: Vec<_> = value.chunks(7_001).map(<[u8]>::to_vec).collect();
        let in_chunks = Body::from_stream(stream::iter(parts).map(Ok::<_, Infallible>));
        assert!(read(value.clone().into()).await == Ok(value.clone()), "{bytes} with a length");
        assert!(read(in_chunks).await == Ok(value), "{bytes} in chunks");
    }
    assert_eq!(read(vec![7; VALUE_BYTES + 1].into()).await, Err(413));
    assert_eq!(read(chunked(usize::MAX, 10_000, 1)).await, Err(413));
    assert_eq!(read(chunked(100, 1, 1_000)).await, Err(408));
    assert_eq!(read(chunked(2, 100_000, 6_000)).await, Err(408));
}

#[tokio::test(start_paused = true)]
async fn a_full_pool_refuses_the_same_bodies_in_chunks_as_with_a_length() {
    let port = Port::new(MIB);
    let held = port.hold(chunked(4, MIB / 4, 1), Limit::TXN).await.unwrap();
    for body in [vec![7; MIB].into(), chunked(4, MIB / 4, 1)] {
        let failure = port.hold(body, Limit::TXN).await.err().expect("the large pool is full");
        assert_eq!(failure.error, Staging::exhausted());
    }
    for body in [vec![7; 400 * KIB].into(), chunked(4, 100 * KIB, 1)] {
        assert!(port.read(body, Limit::TXN).await.is_ok(), "the small pool is free");
    }
    drop(held);
    assert!(port.read(chunked(4, MIB / 4, 1), Limit::TXN).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn concurrent_chunked_bodies_are_charged_by_their_real_size() {
    let port = Port::new(8 * MIB);
    for (count, bytes) in [(400, 20 * KIB), (40, 200 * KIB), (13, 600 * KIB), (2, 4 * MIB)] {
        let bodies = (0..count).map(|_| port.hold(chunked(4, bytes / 4, 100), Limit::TXN));
        let admitted = join_all(bodies).await.iter().flatten().count();
        assert_eq!(admitted, count, "bodies of {bytes} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn partial_bodies_that_fill_the_memory_all_finish_within_its_bound() {
    const BODIES: usize = 16;
    const CHUNK_BYTES: usize = 16 * KIB;
    let port = Port::new(MIB);
    let in_flight = Arc::new(AtomicUsize::new(0));
    let upload = async || {
        let counter = Arc::clone(&in_flight);
        let counted = chunks(MIB / CHUNK_BYTES, CHUNK_BYTES, 1).inspect(move |_| {
            let bytes = counter.fetch_add(CHUNK_BYTES, Ordering::Relaxed);
            // The budget, one overdraft, and for each body its first block and a waiting chunk.
            assert!(bytes < 2 * MIB + BODIES * (64 * KIB + CHUNK_BYTES), "{bytes} bytes are held");
        });
        let value = port.read(Body::from_stream(counted), Limit::VALUE).await;
        assert_eq!(value.map(|value| value.len()), Ok(MIB));
        in_flight.fetch_sub(MIB, Ordering::Relaxed);
    };
    join_all((0..BODIES).map(|_| upload())).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_senders_lose_their_memory_only_if_another_body_needs_it() {
    let port = Port::new(512 * KIB);
    let stalled = || {
        let body = Body::from_stream(chunks(1, 576 * KIB, 0).chain(stream::pending()));
        port.read(body, Limit::VALUE)
    };
    // One takes the budget, and the other the overdraft.
    assert_eq!(tokio::join!(stalled(), stalled()), (Err(408), Err(408)));

    let started = Instant::now();
    let small = async {
        assert!(port.read(chunked(2, 32 * KIB, 10), Limit::VALUE).await.is_ok());
        assert!(started.elapsed() < STALL_GRACE, "a body of one block has waited");
    };
    let large = port.read(chunked(4, MIB / 4, 10), Limit::VALUE);
    let (first, second, (), large) = tokio::join!(stalled(), stalled(), small, large);
    assert!(first == Err(429) || second == Err(429), "{first:?} {second:?}");
    assert_eq!(large.map(|value| value.len()), Ok(MIB));
}

#[tokio::test(start_paused = true)]
async fn a_body_that_gets_no_memory_is_refused_unless_it_is_too_large() {
    let port = Port::new(MIB);
    // It overdraws the budget for 8 s, and is too fast to be evicted.
    let steady = Body::from_stream(chunks(1, 2 * MIB, 0).chain(chunks(80, 32 * KIB, 100)));
    let (steady, refused, oversized) = tokio::join!(
        port.read(steady, Limit::TXN),
        port.read(chunked(4, MIB / 4, 10), Limit::VALUE),
        port.read(chunked(5, MIB / 4, 10), Limit::VALUE),
    );
    assert!(steady.is_ok());
    assert_eq!(refused, Err(429));
    assert_eq!(oversized, Err(413));
}
