//! The loader against a store that refuses puts, loses their replies, and applies them late.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use annulus_client::ClusterId;
use annulus_types::{Limit, Token};
use bytes::Bytes;

use super::*;

#[derive(Default)]
struct State {
    keys: BTreeMap<Bytes, Bytes>,
    /// By sequence number: the outcome of each put whose reply was lost, and the put if it is still on its way.
    lost: Vec<(OpState, Option<(Record, bool)>)>,
    in_flight: usize,
    calls: usize,
}

impl State {
    fn apply(&mut self, record: Record, if_absent: bool) -> OpState {
        if if_absent && self.keys.contains_key(&record.key) {
            return OpState::Failed;
        }
        self.keys.insert(record.key, record.value);
        OpState::Applied
    }
}

struct Flaky {
    state: RefCell<State>,
    random: RefCell<fastrand::Rng>,
    /// All calls after this many fail.
    outage_after: usize,
}

impl Flaky {
    fn new(seed: u64, outage_after: usize) -> Self {
        let random = fastrand::Rng::with_seed(seed).into();
        Self { state: RefCell::default(), random, outage_after }
    }

    async fn load(&self, records: &[Record], if_absent: bool) -> (Result<(), Error>, Progress) {
        let (sender, batches) = mpsc::channel(records.len());
        for batch in (0..).zip(records.iter().cloned()).collect::<Batch>().chunks(20) {
            sender.try_send(without_superseded(batch.to_vec(), if_absent)).unwrap();
        }
        drop(sender);
        let (progress, watched) = watch::channel(Progress::default());
        let loader = Loader { store: self, if_absent, timeout: Duration::from_secs(5) };
        let result = loader.put_all(batches, &progress).await;
        let mut state = self.state.borrow_mut();
        for (record, if_absent) in std::mem::take(&mut state.lost).into_iter().filter_map(|it| it.1)
        {
            state.apply(record, if_absent);
        }
        (result, *watched.borrow())
    }
}

impl Store for Flaky {
    async fn write(&self, record: Record, if_absent: bool) -> Result<Stored, Error> {
        self.state.borrow_mut().in_flight += 1;
        let is_crowded = self.state.borrow().in_flight > 1;
        tokio::task::yield_now().await;
        let mut state = self.state.borrow_mut();
        state.in_flight -= 1;
        state.calls += 1;
        let lost = match self.random.borrow_mut().u8(..40) {
            _ if state.calls > self.outage_after => {
                return Err(Error::refused(ErrorKind::NoQuorum));
            }
            0 | 1 => return Err(Error::refused(ErrorKind::Overloaded)),
            2..8 if is_crowded => (state.apply(record, if_absent), None),
            8..14 if is_crowded => (OpState::NotApplied, Some((record, if_absent))),
            _ if state.apply(record, if_absent) == OpState::Applied => {
                return Ok((ShardId(1), Revision(1)));
            }
            _ => return Err(Error::refused(ErrorKind::PreconditionFailed { current: None })),
        };
        let op = OpIdText {
            cluster: ClusterId::default(),
            shard: ShardId(1),
            writer: Revision(1),
            seq: state.lost.len() as u64,
            token: Token(0),
        };
        state.lost.push(lost);
        Err(Error { op: Some(op), ..Error::unknown(ErrorKind::OutcomeUnknown) })
    }

    async fn status(&self, op: OpIdText) -> Result<OpState, Error> {
        if self.random.borrow_mut().u8(..8) == 0 {
            return Err(Error::refused(ErrorKind::Overloaded));
        }
        let (outcome, on_its_way) = &mut self.state.borrow_mut().lost[op.seq as usize];
        *on_its_way = None;
        Ok(*outcome)
    }
}

fn records(seed: u64) -> Vec<Record> {
    let mut random = fastrand::Rng::with_seed(seed);
    let record = |number: u32| Record {
        key: random.u8(..40).to_string().into(),
        value: number.to_string().into(),
        ttl: None,
    };
    (0..80).map(record).collect()
}

#[tokio::test]
async fn overload_and_lost_replies_change_neither_the_winning_record_nor_the_counts() {
    for seed in 0..40 {
        let (store, records, if_absent) =
            (Flaky::new(seed, usize::MAX), records(seed), seed % 2 == 0);
        let existing = BTreeMap::from([(records[7].key.clone(), Bytes::from("old"))]);
        store.state.borrow_mut().keys = existing.clone();
        let mut model = State { keys: existing, ..State::default() };
        let applied = records.iter().map(|record| model.apply(record.clone(), if_absent));
        let created = applied.filter(|state| *state == OpState::Applied).count() as u64;

        let (result, progress) = store.load(&records, if_absent).await;
        assert_eq!(result, Ok(()), "seed {seed}");
        assert_eq!(store.state.borrow().keys, model.keys, "seed {seed}");
        assert!(!if_absent || progress.created == created, "seed {seed}: {progress:?}");
    }
}

#[tokio::test]
async fn outage_stops_the_import_and_the_error_says_whether_anything_was_written() {
    for (calls, expected) in [(0, MayHaveApplied::No), (30, MayHaveApplied::Unknown)] {
        let (result, progress) = Flaky::new(1, calls).load(&records(1), false).await;
        assert_eq!(result.unwrap_err().may_have_applied, expected);
        assert!(progress.written < 80);
    }
}

#[tokio::test(start_paused = true)]
async fn overload_is_waited_out_for_the_whole_timeout() {
    struct Overloaded(Error);

    impl Store for Overloaded {
        async fn write(&self, _: Record, _: bool) -> Result<Stored, Error> {
            Err(self.0.clone())
        }

        async fn status(&self, _: OpIdText) -> Result<OpState, Error> {
            Err(self.0.clone())
        }
    }

    let store =
        Overloaded(Error { retry_after_ms: 1_000, ..Error::refused(ErrorKind::Overloaded) });
    let loader = Loader { store: &store, if_absent: false, timeout: OVERLOAD_PATIENCE * 2 };
    let started = Instant::now();
    loader.repeat(&records(1)[0], store.0.clone(), started, &mut false).await.unwrap_err();
    assert!(started.elapsed() >= loader.timeout);
}

/// Answers after 100 ms. It fails with its scripted `errors` first, and refuses the puts beyond 32 in flight.
#[derive(Default)]
struct Busy {
    errors: RefCell<VecDeque<Error>>,
    in_flight: Cell<usize>,
}

fn overloaded() -> Error {
    annulus_types::Error::overloaded(Limit::WriteQueue, 3_000).into()
}

impl Store for Busy {
    async fn write(&self, _: Record, _: bool) -> Result<Stored, Error> {
        let others = self.in_flight.replace(self.in_flight.get() + 1);
        sleep(Duration::from_millis(100)).await;
        self.in_flight.set(self.in_flight.get() - 1);
        match self.errors.borrow_mut().pop_front() {
            Some(error) => Err(error),
            None if others >= 32 => Err(overloaded()),
            None => Ok((ShardId(1), Revision(1))),
        }
    }

    async fn status(&self, _: OpIdText) -> Result<OpState, Error> {
        Ok(OpState::NotApplied)
    }
}

#[tokio::test(start_paused = true)]
async fn refused_window_waits_once_and_is_repeated_a_few_puts_at_a_time() {
    let record = |key: u64| Record { key: key.to_string().into(), value: Bytes::new(), ttl: None };
    let (sender, batches) = mpsc::channel(1);
    sender.try_send((0..64).map(|number| (number, record(number))).collect()).unwrap();
    drop(sender);
    let (progress, watched) = watch::channel(Progress::default());
    let loader = Loader { store: &Busy::default(), if_absent: false, timeout: OVERLOAD_PATIENCE };
    let started = Instant::now();
    loader.put_all(batches, &progress).await.unwrap();
    assert_eq!(watched.borrow().created, 64);
    assert_eq!(started.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn timeouts_are_waited_out_only_after_a_refusal() {
    let late = Error::refused(ErrorKind::DeadlineExceeded { stage: String::new() });
    for (first, succeeds) in [(overloaded(), true), (late.clone(), false)] {
        let store = Busy { errors: RefCell::new(vec![late.clone(); 3].into()), ..Busy::default() };
        let loader = Loader { store: &store, if_absent: false, timeout: OVERLOAD_PATIENCE };
        let result = loader.repeat(&records(1)[0], first.clone(), Instant::now(), &mut false).await;
        assert_eq!(result.is_ok(), succeeds, "after {first}");
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_in_a_window_excuses_the_timeouts_of_its_repeats() {
    let late = Error::refused(ErrorKind::DeadlineExceeded { stage: String::new() });
    let errors = [overloaded(), late.clone(), late.clone(), late];
    let store = Busy { errors: RefCell::new(errors.into()), ..Busy::default() };
    let (sender, batches) = mpsc::channel(1);
    sender.try_send(vec![(0, records(1).remove(0))]).unwrap();
    drop(sender);
    let (progress, watched) = watch::channel(Progress::default());
    let loader = Loader { store: &store, if_absent: false, timeout: OVERLOAD_PATIENCE };
    loader.put_all(batches, &progress).await.unwrap();
    assert_eq!(watched.borrow().created, 1);
}
