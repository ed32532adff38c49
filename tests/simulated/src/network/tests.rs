//! Delivery and faults of the simulated network, under a paused clock.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, advance, timeout};

use super::link::WINDOW;
use super::{Cut, SimWorld};
use annulus_runtime::network::{Network, Stream};
use annulus_runtime::random::Random;

/// A timeout that expires only if delivery is blocked.
const LONG: Duration = Duration::from_secs(60);

fn world(seed: u64) -> SimWorld {
    SimWorld::new(Random::seeded(seed))
}

fn host(number: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, number])
}

fn addr(number: u8) -> SocketAddr {
    SocketAddr::new(host(number), 7401)
}

fn ms(span: u64) -> Duration {
    Duration::from_millis(span)
}

fn kind<T>(result: io::Result<T>) -> Option<io::ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Connects host 1 to host 2 and returns both ends.
async fn pair(world: &SimWorld) -> (Stream, Stream) {
    let (caller, called) = (world.network(host(1)), world.network(host(2)));
    let listener = called.listen(addr(2)).await.expect("listen");
    let target = addr(2).to_string();
    let (near, far) = join(caller.connect(&target), listener.accept()).await;
    (near.expect("connect"), far.expect("accept").0)
}

async fn read_byte(stream: &mut Stream) -> io::Result<u8> {
    stream.read_u8().await
}

async fn time_byte(from: &mut Stream, to: &mut Stream) -> Duration {
    let start = Instant::now();
    from.write_all(&[1]).await.expect("stream is open");
    read_byte(to).await.expect("read byte");
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn bytes_arrive_in_order_with_latency() {
    let world = world(1);
    world.set_latency(ms(5)..=ms(40));
    let (mut near, mut far) = pair(&world).await;
    let sent: Vec<u8> = (0..=255).cycle().take(10_000).collect();
    let start = Instant::now();
    for part in sent.chunks(100) {
        near.write_all(part).await.expect("stream is open");
    }
    near.shutdown().await.expect("stream is open");
    assert_eq!(start.elapsed(), Duration::ZERO, "all writes fit in the window");
    let mut received = vec![read_byte(&mut far).await.expect("read byte")];
    assert!(start.elapsed() >= ms(5) && start.elapsed() <= ms(40), "{:?}", start.elapsed());
    far.read_to_end(&mut received).await.expect("read to EOF");
    assert!(start.elapsed() <= ms(40), "{:?}", start.elapsed());
    assert_eq!(received, sent);
}

#[tokio::test(start_paused = true)]
async fn delay_affects_one_direction_and_keeps_the_order() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    world.set_delay(host(1), host(2), ms(800));
    let start = Instant::now();
    near.write_all(&[1]).await.expect("stream is open");
    far.write_all(&[2]).await.expect("stream is open");
    assert_eq!(read_byte(&mut near).await.expect("read byte"), 2);
    assert!(start.elapsed() < ms(10), "{:?}", start.elapsed());

    world.heal_all();
    near.write_all(&[3]).await.expect("stream is open");
    assert_eq!(read_byte(&mut far).await.expect("read byte"), 1);
    assert!(start.elapsed() >= ms(800), "{:?}", start.elapsed());
    assert_eq!(read_byte(&mut far).await.expect("read byte"), 3);
    near.write_all(&[4]).await.expect("stream is open");
    assert_eq!(read_byte(&mut far).await.expect("read byte"), 4);
    assert!(start.elapsed() < ms(820), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn lost_messages_arrive_after_doubling_timeouts() {
    let world = world(1);
    world.set_latency(ms(1)..=ms(1));
    let (mut near, mut far) = pair(&world).await;
    world.set_loss(host(1), host(2), 20);
    let mut times = Vec::new();
    for _ in 0..1_000 {
        times.push(time_byte(&mut near, &mut far).await);
    }
    times.retain(|time| *time > ms(1));
    assert!((150..250).contains(&times.len()), "{} were lost", times.len());
    times.sort();
    times.dedup();
    assert_eq!(times, [201, 601, 1_401].map(ms));
}

#[tokio::test(start_paused = true)]
async fn throttled_host_sends_and_receives_only_in_its_bursts() {
    let world = world(1);
    world.set_latency(ms(10)..=ms(10));
    let (mut near, mut far) = pair(&world).await;
    world.throttle(host(2), ms(15), ms(100));
    assert_eq!(time_byte(&mut near, &mut far).await, ms(10));
    assert_eq!(time_byte(&mut near, &mut far).await, ms(90));
    advance(ms(50)).await;
    assert_eq!(time_byte(&mut far, &mut near).await, ms(60));
}

#[tokio::test(start_paused = true)]
async fn write_blocks_while_the_send_window_is_full() {
    let (mut near, mut far) = pair(&world(1)).await;
    let sent = vec![7_u8; WINDOW + 1000];
    assert_eq!(near.write(&sent).await.expect("stream is open"), WINDOW);
    assert!(timeout(LONG, near.write(&sent)).await.is_err(), "the window is full");
    let mut part = vec![0_u8; 600];
    far.read_exact(&mut part).await.expect("read bytes");
    assert_eq!(near.write(&sent).await.expect("stream is open"), 600);

    let mut all = vec![0_u8; 3 * WINDOW];
    let more = vec![7_u8; 2 * WINDOW];
    let (written, read) = join(near.write_all(&more), far.read_exact(&mut all)).await;
    written.expect("reading frees the window");
    assert_eq!(read.expect("read bytes"), 3 * WINDOW);
    assert!(all.iter().all(|byte| *byte == 7));
    assert!(timeout(LONG, far.read_u8()).await.is_err(), "no data is duplicated");
}

#[tokio::test(start_paused = true)]
async fn partition_delays_data_until_healed() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    near.write_all(b"a").await.expect("stream is open");
    advance(ms(10)).await;
    near.write_all(b"b").await.expect("stream is open");
    world.cut(host(1), host(2), Cut::Hold);
    near.write_all(b"c").await.expect("writes succeed during a partition");
    assert_eq!(read_byte(&mut far).await.expect("the byte arrived before the partition"), b'a');
    assert!(timeout(LONG, far.read_u8()).await.is_err());

    let (read, start) = join(far.read_u8(), async {
        world.heal(host(1), host(2));
        Instant::now()
    })
    .await;
    assert_eq!(read.expect("healed"), b'b');
    assert!(start.elapsed() >= ms(1) && start.elapsed() <= ms(3), "{:?}", start.elapsed());
    assert_eq!(read_byte(&mut far).await.expect("healed"), b'c');
}

#[tokio::test(start_paused = true)]
async fn one_way_partition_leaves_other_direction_open() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    world.cut_one_way(host(1), host(2), Cut::Hold);
    near.write_all(b"x").await.expect("writes succeed during a partition");
    far.write_all(b"y").await.expect("stream is open");
    assert_eq!(read_byte(&mut near).await.expect("this direction is open"), b'y');
    assert!(timeout(LONG, far.read_u8()).await.is_err());
    world.heal_all();
    assert_eq!(read_byte(&mut far).await.expect("healed"), b'x');
}

#[tokio::test(start_paused = true)]
async fn partition_with_reset_breaks_open_streams_and_blocks_new_connections() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    let (mut other, mut served) = {
        let (third, second) = (world.network(host(3)), world.network(host(2)));
        let listener = second.listen(addr(2)).await.expect("listen");
        let target = addr(2).to_string();
        let (other, served) = join(third.connect(&target), listener.accept()).await;
        (other.expect("connect"), served.expect("accept").0)
    };
    let (read, ()) = join(far.read_u8(), async {
        world.cut(host(1), host(2), Cut::Reset);
    })
    .await;
    let reset = Some(io::ErrorKind::ConnectionReset);
    assert_eq!(kind(read), reset);
    assert_eq!(kind(near.read_u8().await), reset);
    assert_eq!(kind(near.write(b"x").await), reset);
    assert_eq!(kind(far.write(b"x").await), reset);
    other.write_all(b"z").await.expect("this stream is not partitioned");
    assert_eq!(read_byte(&mut served).await.expect("this stream is not partitioned"), b'z');

    let (caller, called) = (world.network(host(1)), world.network(host(2)));
    let listener = called.listen(addr(2)).await.expect("listen");
    let target = addr(2).to_string();
    assert!(timeout(LONG, caller.connect(&target)).await.is_err());
    let (near, (far, ())) = join(
        caller.connect(&target),
        join(listener.accept(), async { world.heal(host(1), host(2)) }),
    )
    .await;
    assert!(near.is_ok() && far.is_ok());
}

#[tokio::test(start_paused = true)]
async fn killing_a_host_breaks_its_streams_and_listeners() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    let (first, second) = (world.network(host(1)), world.network(host(2)));
    let listener = second.listen(addr(2)).await.expect("listen");
    let (accepted, start) = join(listener.accept(), async {
        world.reset_host(host(2));
        Instant::now()
    })
    .await;
    let (aborted, reset) =
        (Some(io::ErrorKind::ConnectionAborted), Some(io::ErrorKind::ConnectionReset));
    assert_eq!(kind(accepted), aborted);
    assert_eq!(kind(far.read_u8().await), reset);
    assert_eq!(kind(far.write(b"x").await), reset);
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(kind(near.read_u8().await), reset);
    assert!(start.elapsed() >= ms(1) && start.elapsed() <= ms(3), "{:?}", start.elapsed());

    let target = addr(2).to_string();
    assert_eq!(kind(first.connect(&target).await), Some(io::ErrorKind::ConnectionRefused));
    assert_eq!(kind(second.listen(addr(2)).await), aborted);
    assert_eq!(kind(second.connect("10.0.0.1:7401").await), aborted);

    let next = world.network(host(2));
    let again = next.listen(addr(2)).await.expect("the address is free after the kill");
    drop(listener);
    let (near, far) = join(first.connect(&target), again.accept()).await;
    assert!(near.is_ok() && far.is_ok());
}

#[tokio::test(start_paused = true)]
async fn peer_of_a_killed_host_gets_the_reset_only_after_the_partition_heals() {
    let world = world(1);
    let (mut near, _far) = pair(&world).await;
    world.cut(host(1), host(2), Cut::Hold);
    world.reset_host(host(2));
    assert!(timeout(LONG, near.read_u8()).await.is_err());
    near.write_all(b"x").await.expect("the reset has not arrived yet");
    world.heal(host(1), host(2));
    assert_eq!(kind(near.read_u8().await), Some(io::ErrorKind::ConnectionReset));
}

#[tokio::test(start_paused = true)]
async fn connection_is_refused_without_a_listener_and_reset_if_the_listener_closes() {
    let world = world(1);
    let (caller, called) = (world.network(host(1)), world.network(host(2)));
    let target = addr(2).to_string();
    let start = Instant::now();
    let refused = Some(io::ErrorKind::ConnectionRefused);
    assert_eq!(kind(caller.connect(&target).await), refused);
    assert!(start.elapsed() >= ms(2) && start.elapsed() <= ms(6), "a refusal takes one round trip");

    let listener = called.listen(addr(2)).await.expect("listen");
    let mut waiting = caller.connect(&target).await.expect("connect");
    drop(listener);
    assert_eq!(kind(waiting.read_u8().await), Some(io::ErrorKind::ConnectionReset));
    assert_eq!(kind(caller.connect(&target).await), refused);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_stream_sends_eof_or_a_reset_if_data_is_unread() {
    let (mut near, mut far) = pair(&world(1)).await;
    near.write_all(b"bye").await.expect("stream is open");
    drop(near);
    let mut received = Vec::new();
    far.read_to_end(&mut received).await.expect("clean EOF");
    assert_eq!(received, b"bye");
    far.write_all(b"x").await.expect("the first write after EOF succeeds");
    advance(ms(10)).await;
    assert_eq!(kind(far.write(b"x").await), Some(io::ErrorKind::ConnectionReset));

    let (near, mut far) = pair(&world(1)).await;
    far.write_all(b"unread").await.expect("stream is open");
    drop(near);
    assert_eq!(kind(far.read_u8().await), Some(io::ErrorKind::ConnectionReset));
}

#[tokio::test(start_paused = true)]
async fn shutting_down_writes_leaves_the_other_direction_open() {
    let (mut near, mut far) = pair(&world(1)).await;
    near.shutdown().await.expect("stream is open");
    assert_eq!(far.read(&mut [0; 4]).await.expect("clean EOF"), 0);
    far.write_all(b"x").await.expect("stream is open");
    assert_eq!(read_byte(&mut near).await.expect("this direction is open"), b'x');
    assert_eq!(kind(near.write(b"y").await), Some(io::ErrorKind::BrokenPipe));
}

#[tokio::test(start_paused = true)]
async fn invalid_addresses_are_rejected_and_port_zero_gets_a_free_port() {
    let world = world(1);
    let network = world.network(host(1));
    let any = network.listen("0.0.0.0:0".parse().expect("parse address")).await.expect("listen");
    let other = network.listen(SocketAddr::new(host(1), 0)).await.expect("listen");
    assert_eq!((any.local_addr().ip(), other.local_addr().ip()), (host(1), host(1)));
    assert_ne!(any.local_addr().port(), other.local_addr().port());
    let taken = network.listen(any.local_addr()).await;
    assert_eq!(kind(taken), Some(io::ErrorKind::AddrInUse));
    let foreign = network.listen(addr(2)).await;
    assert_eq!(kind(foreign), Some(io::ErrorKind::AddrNotAvailable));
    let named = network.connect("localhost:7401").await;
    assert_eq!(kind(named), Some(io::ErrorKind::InvalidInput));
}

/// The times at which 30 echoed messages return.
async fn trace(seed: u64) -> Vec<Duration> {
    let world = world(seed);
    world.set_latency(ms(1)..=ms(50));
    let (mut near, mut far) = pair(&world).await;
    let start = Instant::now();
    let mut back = Vec::new();
    for message in 0..30 {
        near.write_u8(message).await.expect("stream is open");
        let received = read_byte(&mut far).await.expect("read byte");
        far.write_u8(received).await.expect("stream is open");
        assert_eq!(read_byte(&mut near).await.expect("read byte"), message);
        back.push(start.elapsed());
    }
    back
}

#[tokio::test(start_paused = true)]
async fn same_seed_gives_the_same_delivery_times() {
    assert_eq!(trace(7).await, trace(7).await);
    assert_ne!(trace(7).await, trace(8).await);
}

#[tokio::test(start_paused = true)]
async fn block_affects_only_the_connections_that_one_host_dials_to_one_address() {
    let world = world(1);
    let (mut near, mut far) = pair(&world).await;
    world.block(host(2), addr(1), Cut::Reset);
    world.block(host(3), addr(2), Cut::Reset);
    world.block(host(1), SocketAddr::new(host(2), 7400), Cut::Reset);
    far.write_all(&[1]).await.expect("stream is open");
    assert_eq!(read_byte(&mut near).await.expect("read byte"), 1);

    let _listener = world.network(host(2)).listen(addr(2)).await.expect("listen");
    let connect = async || world.network(host(1)).connect(&addr(2).to_string()).await;
    world.block(host(1), addr(2), Cut::Hold);
    far.write_all(&[2]).await.expect("stream is open");
    assert!(timeout(LONG, read_byte(&mut near)).await.is_err(), "data must be held");
    assert!(timeout(LONG, connect()).await.is_err(), "a new connection must wait");
    world.heal_all();
    assert_eq!(read_byte(&mut near).await.expect("read byte"), 2);
    assert_eq!(kind(connect().await), None);

    world.block(host(1), addr(2), Cut::Reset);
    assert_eq!(kind(read_byte(&mut far).await), Some(io::ErrorKind::ConnectionReset));
    assert_eq!(kind(connect().await), Some(io::ErrorKind::ConnectionRefused));
}
