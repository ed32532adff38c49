//! The driver and the mutations that all fuzz targets share. Each target includes this file as a module.
//!
//! A *case* is a function of one seed: it builds a valid input, mutates it, parses it and checks the result. The driver
//! runs cases with consecutive seeds, and fails with the seed of the first that panics, hangs or allocates too much.
//!
//! `FUZZ_SEED` sets the first seed, and `FUZZ_SECONDS` replaces the number of cases by a duration.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use annulus_runtime::Random;

const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// Far above the size of any input, and above what the allocator reserves for a few new threads.
const MAX_GROWTH_KIB: u64 = 512 << 10;

/// Runs `cases` cases. Each returns whether the parser accepted its input.
#[expect(clippy::disallowed_methods, reason = "a fuzzer runs for real time")]
pub(super) fn run(cases: u64, mut case: impl FnMut(&Random) -> bool + Send + 'static) {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let first = variable("FUZZ_SEED").unwrap_or(0);
    let end = variable("FUZZ_SECONDS").map(|it| Instant::now() + Duration::from_secs(it));
    let (started, (done, outcome)) = (Arc::new(AtomicU64::new(0)), mpsc::channel());
    let current = Arc::clone(&started);
    std::thread::spawn(move || {
        let (mut count, mut accepted, mut peak_kib) = (0, 0, peak_memory_kib());
        while end.map_or(count < cases, |end| Instant::now() < end) {
            current.store(count, Ordering::Relaxed);
            accepted += u64::from(case(&Random::seeded(first.wrapping_add(count))));
            let before_kib = std::mem::replace(&mut peak_kib, peak_memory_kib());
            let grown_kib = peak_kib.saturating_sub(before_kib);
            assert!(grown_kib <= MAX_GROWTH_KIB, "the case allocated {grown_kib} KiB");
            count += 1;
        }
        done.send((count, accepted))
    });
    let mut previous = None;
    let problem = loop {
        match outcome.recv_timeout(HANG_TIMEOUT) {
            Ok((count, accepted)) => {
                println!("{count} cases, {accepted} accepted");
                let is_mixed = 0 < accepted && accepted < count;
                return assert!(is_mixed || count < cases, "all cases had the same outcome");
            }
            Err(RecvTimeoutError::Disconnected) => break "failed",
            Err(RecvTimeoutError::Timeout) => {
                let now = started.load(Ordering::Relaxed);
                if previous.replace(now) == Some(now) {
                    break "hangs";
                }
            }
        }
    };
    let seed = first.wrapping_add(started.load(Ordering::Relaxed));
    let (package, thread) = (env!("CARGO_PKG_NAME"), std::thread::current());
    let test = thread.name().unwrap_or("fuzz::");
    panic!(
        "a case {problem}; repeat it with: FUZZ_SEED={seed} cargo xtask test -p {package} {test}"
    );
}

/// The peak virtual memory, which includes allocations that were never touched. It is 0 without `/proc`, and if other
/// tests may share the process.
fn peak_memory_kib() -> u64 {
    if std::env::args().all(|word| word != "--exact") {
        return 0;
    }
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.split_once("VmPeak:").and_then(|(_, rest)| rest.split_whitespace().next());
    line.map_or(0, |kib| kib.parse().unwrap())
}

pub(super) fn pick<'a, T>(random: &Random, choices: &'a [T]) -> &'a T {
    &choices[random.below(choices.len() as u64) as usize]
}

/// Applies one to three mutations: a bit flip, a cut, a deletion, a splice, zeros, or an extreme number.
pub(super) fn mutate(random: &Random, bytes: &mut Vec<u8>) {
    let up_to = |most: usize| random.below(most as u64 + 1) as usize;
    for _ in 0..*pick(random, &[1, 1, 2, 3]) {
        let range = || {
            let start = up_to(bytes.len());
            start..bytes.len().min(start + 1 + up_to(*pick(random, &[0, 8, 64, 8_192])))
        };
        let (target, source) = (range(), range());
        let at = target.start;
        let extreme = (u64::MAX >> pick(random, &[0, 1, 24, 32, 33, 48, 56, 63])) - random.below(2);
        let width = *pick(random, &[2, 4, 8]);
        let (removed, inserted) = match random.below(12) {
            0..=2 => (1, Vec::from_iter(bytes.get(at).map(|byte| byte ^ (1 << up_to(7))))),
            3 => (bytes.len(), Vec::new()),
            4 => (target.len(), Vec::new()),
            5 => (0, bytes[source].to_vec()),
            6 => (source.len(), bytes[source].to_vec()),
            7 => (target.len(), vec![0; target.len()]),
            8 => (width, extreme.to_le_bytes()[..width].to_vec()),
            9 => (width, extreme.to_be_bytes()[8 - width..].to_vec()),
            10 => (up_to(1), vec![*pick(random, b"\r\n\"'\\,:{}[]*$- \x80\xff")]),
            _ => {
                let digits = bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                (digits, extreme.to_string().into_bytes())
            }
        };
        bytes.splice(at..bytes.len().min(at + removed), inserted);
    }
}
