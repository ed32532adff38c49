//! Reads the body of one call, divides it into gRPC messages, and charges or refuses each at its length prefix.

use std::collections::VecDeque;
use std::io::Read as _;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus_proto::codec::decode_request;
use annulus_proto::convert::standard_status_of;
use annulus_types::limits::{CLIENT_STREAM_WINDOW_BYTES, DECODE_BYTES};
use bytes::Bytes;
use flate2::bufread::GzDecoder;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Body as _;
use tonic::{Request, Status};

use super::pool::{FREE_BYTES, SMALL, Sizes};
use super::wire::{FIELD_BYTES, Skimmer, count_fields};
use super::{Intake, RequestMemory};

/// A message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// The memory of a queued message besides its bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// A sender is stalled once it is this far behind [`MIN_BYTES_PER_S`], or has been silent for this long.
const SEND_GRACE: Duration = Duration::from_secs(1);
const MIN_BYTES_PER_S: u64 = 256 * 1024;
/// A stream is stalled once its client has taken no reply for this long.
const READ_GRACE: Duration = Duration::from_secs(5);
/// A stream whose handler is this far behind is slowed down, if the pool can spare a receive window for it.
const BACKLOG_BYTES: usize = 512 * 1024;
/// A pipeline ends once this many refused calls wait for their answers.
const MAX_REFUSED_CALLS: usize = 128 * 1024;

/// How many messages a call has, and what a refusal costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One message, which is charged until the reply.
    Unary,
    /// A stream that ends if a message is refused.
    Stream,
    /// `Kv.Pipeline`, which answers the calls of a refused message and continues.
    Pipeline,
}

/// The request messages of one call. Their charge lasts at most as long as the last clone.
#[derive(Clone)]
pub struct Messages(Arc<Mutex<Reader>>);

impl Messages {
    /// Starts reading `body`. `is_gzip` says whether its messages may be compressed.
    pub fn new(intake: &Arc<Intake>, body: Body, kind: Kind, is_gzip: bool) -> Self {
        let now = Instant::now();
        let mut reader = Reader {
            intake: Arc::clone(intake),
            kind,
            is_gzip,
            body: Some(body),
            prefix: ([0; PREFIX_BYTES], 0),
            arriving: None,
            queue: VecDeque::new(),
            refused: Vec::new(),
            failure: None,
            handler: Waker::noop().clone(),
            due: now,
            polled: now,
            has_window: false,
            queued: Sizes::default(),
            in_use: Sizes::default(),
            charged: Sizes::default(),
        };
        reader.drain();
        let is_complete = kind == Kind::Unary && reader.body.is_none();
        let reader = Arc::new(Mutex::new(reader));
        if !is_complete {
            intake.readers.add(&reader);
            intake.memory.readers.add(&reader);
        }
        Self(reader)
    }

    /// The messages of a streaming call. They bypass tonic, which would keep a buffer for the largest one.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get().cloned().expect("every stream has a reader")
    }

    /// Returns the next message, uncompressed and with its prefix.
    pub fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.0.lock().poll_next(cx)
    }

    pub(crate) fn poll_message(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.poll_frame(cx).map_ok(|frame| frame.slice(PREFIX_BYTES..))
    }

    pub(crate) fn decoded<T>(self) -> BoxStream<'static, Result<T, Status>>
    where
        T: prost::Message + Default,
    {
        // Decoding from a slice copies the fields, so that none of them keeps the whole message in memory.
        stream::poll_fn(move |cx| self.poll_message(cx)).map(|it| decode_request(&it?[..])).boxed()
    }

    /// Takes the ids of the calls in refused messages.
    pub(crate) fn take_refused(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock().refused)
    }

    /// Charges what the handler holds now, in place of its last message.
    pub(crate) fn hold(&self, in_use: Sizes) {
        let mut reader = self.0.lock();
        (reader.in_use, reader.polled) = (in_use, Instant::now());
        reader.settle();
    }

    /// The free part of the pool for small messages.
    pub(crate) fn spare_bytes(&self) -> usize {
        let memory = &self.0.lock().intake.memory;
        memory.limit.saturating_sub(memory.used(SMALL))
    }

    /// Discards the messages that have not been taken, and ends the stream with `status`.
    pub(crate) fn abort(&self, status: Status) {
        self.0.lock().abort(status);
    }
}

/// A list of readers, which does not keep them alive.
#[derive(Default)]
pub(super) struct Readers(Mutex<Vec<Weak<Mutex<Reader>>>>);

impl Readers {
    fn add(&self, reader: &Arc<Mutex<Reader>>) {
        let mut list = self.0.lock();
        if list.len() == list.capacity() {
            list.retain(|it| it.strong_count() > 0);
            let live = list.len();
            list.reserve(live);
        }
        list.push(Arc::downgrade(reader));
    }

    pub(super) fn all(&self) -> Vec<Arc<Mutex<Reader>>> {
        let mut list = self.0.lock();
        list.retain(|it| it.strong_count() > 0);
        list.iter().filter_map(Weak::upgrade).collect()
    }
}

/// A message whose prefix has arrived.
struct Arriving {
    missing: usize,
    sink: Sink,
}

enum Sink {
    /// The message so far, with its prefix.
    Buffer(Vec<u8>),
    Skim(Skimmer),
    /// A refused unary call is read to its end, because h2 closes a connection that sends to many reset streams.
    Discard,
}

pub(super) struct Reader {
    intake: Arc<Intake>,
    kind: Kind,
    is_gzip: bool,
    body: Option<Body>,
    prefix: ([u8; PREFIX_BYTES], usize),
    arriving: Option<Arriving>,
    queue: VecDeque<Vec<u8>>,
    refused: Vec<u64>,
    /// Returned after the queued messages.
    failure: Option<Status>,
    handler: Waker,
    /// When the sender counts as stalled.
    due: Instant,
    /// When the handler last ran, or was given work.
    polled: Instant,
    /// Whether the whole receive window is charged, so that the body may be left unread.
    has_window: bool,
    queued: Sizes,
    in_use: Sizes,
    /// The bytes that the pools count for this call.
    charged: Sizes,
}

fn cost(frame_bytes: usize) -> usize {
    frame_bytes + MESSAGE_OVERHEAD_BYTES
}

fn exhausted() -> Status {
    let error = RequestMemory::exhausted();
    annulus_runtime::logging::log_failure("unread request", &error);
    standard_status_of(&error)
}

fn check_length(length: [u8; 4]) -> Result<usize, Status> {
    match u32::from_be_bytes(length) as usize {
        length if length > DECODE_BYTES => Err(Status::out_of_range(format!(
            "a message has {length} bytes, above the limit of {DECODE_BYTES}; send smaller messages"
        ))),
        length => Ok(length),
    }
}

impl Reader {
    /// Reads what the HTTP/2 layer has buffered. That layer has already woken the handler for it.
    pub(super) fn drain(&mut self) {
        let handler = self.handler.clone();
        self.read(&mut Context::from_waker(&handler), |reader| reader.has_window);
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        self.handler.clone_from(cx.waker());
        if self.kind == Kind::Stream {
            (self.in_use, self.polled) = (Sizes::default(), Instant::now());
        }
        // A unary message stays in the queue, where it can be evicted, until its client has ended the call.
        let has_next = |reader: &Self| {
            reader.body.is_none() || reader.kind != Kind::Unary && !reader.queue.is_empty()
        };
        self.read(cx, has_next);
        if !has_next(self) {
            return Poll::Pending;
        }
        let Some(frame) = self.queue.pop_front() else {
            return Poll::Ready(self.failure.take().map(Err));
        };
        *self.queued.pool_for(cost(frame.len())) -= cost(frame.len());
        let unpacked = self.unpack(frame);
        if let Err(status) = &unpacked {
            self.abort(status.clone());
        }
        Poll::Ready(Some(unpacked))
    }

    fn read(&mut self, cx: &mut Context<'_>, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self)
            && let Some(body) = &mut self.body
        {
            let Poll::Ready(next) = Pin::new(body).poll_frame(cx) else {
                self.has_window = false;
                break;
            };
            let result = match next {
                Some(frame) => {
                    frame.and_then(|it| it.data_ref().map_or(Ok(()), |it| self.feed(it)))
                }
                None if self.arriving.is_some() || self.prefix.1 > 0 => {
                    Err(Status::internal("the request ends within a message"))
                }
                None => {
                    (self.body, self.has_window) = (None, false);
                    Ok(())
                }
            };
            match result {
                Err(status) if self.kind == Kind::Unary => self.abort(status),
                Err(status) => self.fail(status),
                Ok(()) => {}
            }
        }
        self.settle();
    }

    fn feed(&mut self, mut data: &[u8]) -> Result<(), Status> {
        let now = Instant::now();
        let earned = Duration::from_micros(data.len() as u64 * 1_000_000 / MIN_BYTES_PER_S);
        self.due = (self.due + earned).min(now + SEND_GRACE);
        while !data.is_empty() {
            if self.arriving.is_none() {
                let (prefix, filled) = &mut self.prefix;
                *filled += data.read(&mut prefix[*filled..]).unwrap_or(0);
                if *filled < PREFIX_BYTES {
                    break;
                }
                let (prefix, _) = std::mem::take(&mut self.prefix);
                self.due = now + SEND_GRACE;
                self.arriving = Some(self.start_message(prefix)?);
                self.settle();
            }
            let Some(Arriving { missing, sink }) = &mut self.arriving else { break };
            let (piece, rest) = data.split_at(data.len().min(*missing));
            (data, *missing) = (rest, *missing - piece.len());
            match sink {
                Sink::Buffer(frame) => frame.extend_from_slice(piece),
                Sink::Skim(skimmer) => skimmer.feed(piece, &mut self.refused)?,
                Sink::Discard => {}
            }
            if let Some(Arriving { sink: Sink::Buffer(frame), .. }) =
                self.arriving.take_if(|it| it.missing == 0)
            {
                if self.queue.is_empty() {
                    self.polled = now;
                }
                self.queued.add(cost(frame.len()));
                self.queue.push_back(frame);
            }
        }
        if self.refused.len() > MAX_REFUSED_CALLS
            || size_of_val(&*self.refused) > FREE_BYTES && self.intake.memory.is_overdrawn()
        {
            return Err(exhausted());
        }
        Ok(())
    }

    fn start_message(&mut self, prefix: [u8; PREFIX_BYTES]) -> Result<Arriving, Status> {
        let [flag, length @ ..] = prefix;
        let missing = check_length(length)?;
        if flag > u8::from(self.is_gzip) {
            return Err(Status::internal("a message's compression flag contradicts grpc-encoding"));
        }
        if self.kind == Kind::Unary && (!self.queue.is_empty() || self.failure.is_some()) {
            return Err(Status::internal("this call takes only one message"));
        }
        let sink = if self.admit(cost(PREFIX_BYTES + missing)) {
            let mut frame = Vec::with_capacity(PREFIX_BYTES + missing);
            frame.extend(prefix);
            Sink::Buffer(frame)
        } else if self.kind == Kind::Unary {
            self.failure = Some(exhausted());
            Sink::Discard
        } else if self.kind == Kind::Pipeline && flag == 0 {
            Sink::Skim(Skimmer::default())
        } else {
            return Err(exhausted());
        };
        Ok(Arriving { missing, sink })
    }

    /// Decides whether the call may hold `bytes` more.
    fn admit(&mut self, bytes: usize) -> bool {
        self.settle();
        let memory = &self.intake.memory;
        let backlog = self.queued.total() - self.queue.front().map_or(0, |it| cost(it.len()));
        self.has_window |= backlog >= BACKLOG_BYTES
            && memory.used(SMALL) + CLIENT_STREAM_WINDOW_BYTES as usize <= memory.limit / 4 * 3;
        // A client's keep-alives share a pipeline with its other calls, which must not use up their allowance.
        let held = if memory.is_overdrawn() { self.charged } else { self.queued };
        let is_admitted = held.total() + bytes <= FREE_BYTES
            || (self.has_window || backlog < memory.limit / 4) && memory.make_room(bytes);
        if !is_admitted {
            memory.refusals.inc();
        }
        is_admitted
    }

    /// Inflates a message, checks its number of fields, and charges what it will take once it is decoded.
    fn unpack(&mut self, mut frame: Vec<u8>) -> Result<Bytes, Status> {
        let mut admitted = cost(frame.len());
        let mut grow = |reader: &mut Self, bytes: usize| {
            // A message that has been admitted is not refused for a modest overhead.
            if bytes > 2 * admitted {
                reader.admit(bytes).then_some(()).ok_or_else(exhausted)?;
                admitted = bytes;
            }
            *reader.in_use.pool_for(admitted) += bytes;
            reader.settle();
            Ok::<_, Status>(())
        };
        if frame[0] == 1 {
            // gzip ends with the inflated length, which the decoder verifies.
            let mut length = frame[PREFIX_BYTES..].last_chunk::<4>().copied().unwrap_or_default();
            length.reverse();
            let bytes = PREFIX_BYTES + check_length(length)?;
            let before = self.in_use;
            grow(self, cost(bytes))?;
            let mut inflated = Vec::with_capacity(bytes + 1);
            inflated.extend([0].into_iter().chain(length));
            let limit = (bytes + 1 - PREFIX_BYTES) as u64;
            let read =
                GzDecoder::new(&frame[PREFIX_BYTES..]).take(limit).read_to_end(&mut inflated);
            self.in_use = before;
            if read.is_err() || inflated.len() != bytes {
                return Err(Status::internal("a compressed message is not one valid gzip member"));
            }
            frame = inflated;
        }
        let fields = match self.kind {
            Kind::Pipeline => 0,
            Kind::Unary | Kind::Stream => count_fields(&frame[PREFIX_BYTES..], 0)?,
        };
        grow(self, cost(frame.len()) + fields * FIELD_BYTES)?;
        Ok(frame.into())
    }

    /// Ends the stream with `status`, after the messages that have arrived.
    fn fail(&mut self, status: Status) {
        (self.body, self.arriving, self.has_window) = (None, None, false);
        self.failure = Some(status);
    }

    fn abort(&mut self, status: Status) {
        self.fail(status);
        (self.queue, self.queued) = Default::default();
        self.settle();
    }

    /// Returns the size of the incomplete message, which stays charged until its client sends the rest.
    fn incomplete(&self) -> Sizes {
        let mut sizes = Sizes::default();
        if let Some(Arriving { missing, sink: Sink::Buffer(frame) }) = &self.arriving {
            sizes.add(cost(frame.len() + missing));
        }
        sizes
    }

    /// Brings the charge up to date.
    fn settle(&mut self) {
        let parts = [self.incomplete(), self.queued, self.in_use];
        let window = if self.has_window { CLIENT_STREAM_WINDOW_BYTES as usize } else { 0 };
        let held = Sizes([0, 1].map(|pool| parts.iter().map(|it| it.0[pool]).sum()))
            .with_small(window + size_of_val(&*self.refused));
        self.intake.memory.change(std::mem::replace(&mut self.charged, held), held);
    }

    /// Whether the client has stopped sending a message that is charged to `pool`.
    fn is_sender_stalled(&self, pool: usize, now: Instant) -> bool {
        let unended = if self.kind == Kind::Unary { self.queued.0[pool] } else { 0 };
        self.incomplete().0[pool] + unended > 0
            && self.body.is_some()
            && !self.has_window
            && self.due < now
    }

    /// If the client has stalled while the call holds a part of `pool`, returns how many bytes it has yet to send.
    pub(super) fn stall(&self, pool: usize, now: Instant) -> Option<usize> {
        if self.is_sender_stalled(pool, now) {
            return Some(self.arriving.as_ref().map_or(0, |it| it.missing));
        }
        let is_unread = match self.kind {
            Kind::Unary => false,
            Kind::Stream => !self.queue.is_empty(),
            Kind::Pipeline => true,
        };
        let held = self.charged.0[pool] - self.incomplete().0[pool];
        (is_unread && held > FREE_BYTES && self.polled + READ_GRACE < now).then_some(0)
    }

    /// Takes the memory of a stalled call away.
    pub(super) fn evict(&mut self, pool: usize, now: Instant) {
        if self.stall(pool, now).is_none() {
            return;
        }
        self.intake.memory.refusals.inc();
        self.handler.wake_by_ref();
        if !self.is_sender_stalled(pool, now) {
            // Only the transport can drop the replies, and it does not poll the stream.
            self.intake.close();
            (self.in_use, self.refused) = Default::default();
        } else if self.kind == Kind::Pipeline
            && let Some(Arriving { sink, .. }) = &mut self.arriving
            && let Sink::Buffer(frame) = sink
            && frame[0] == 0
        {
            let mut skimmer = Skimmer::default();
            if skimmer.feed(&frame[PREFIX_BYTES..], &mut self.refused).is_ok() {
                *sink = Sink::Skim(skimmer);
                return self.settle();
            }
        }
        self.abort(exhausted());
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.intake.memory.change(self.charged, Sizes::default());
    }
}
