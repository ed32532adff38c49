//! Cycle workload: transactions and plain calls read lists of numbers, and append to some of those that they read.
//!
//! Clients use a window of a few keys, which slides on as they write. This keeps the lists short, and provides absent
//! keys throughout the run. Two of every three keys share a tag, so some transactions have only one participant.
//!
//! One further key is *shared*: most transactions only guard it, and so share its lock, while a few write it.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_client::{Error, Revision};
use annulus_runtime::Clock;
use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;
use serde_json::json;

use super::calls::Stored;
use super::context::{ClientContext, NO_NUMBER, SETUP_DEADLINE, Workload};
use super::paced::Turns;
use crate::checkers::cycle::{self, Call, Lists, Method};
use crate::journal::{Journal, Timing};
use crate::python::instance;

/// With more keys, concurrent operations would rarely depend on each other.
const MAX_WINDOW_KEYS: u64 = 100;
const MAX_KEYS_PER_CALL: u64 = 4;
/// The window moves on by one key after this many attempts to write.
const WRITES_PER_SLIDE: u64 = 16;
/// The shared key is far from the window. The next key replaces it after this many attempts to write.
const WRITES_PER_SHARED_KEY: u64 = 256;
const FIRST_SHARED_KEY: u64 = 1_000_000_000;
const KEYS_PER_FINAL_READ: usize = 50;

/// A bug to plant, to show that the checker can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CycleBug {
    /// A `txn` omits the guards of the keys that it only reads, which allows write skew.
    UnguardedRead,
    /// An atomic read is a series of plain gets.
    TornRead,
}

#[derive(Clone)]
pub struct Cycles {
    journal: Journal<Call, Lists>,
    /// The number of attempts to write, which is also the next element.
    writes: Arc<AtomicU64>,
    bug: Option<CycleBug>,
}

impl Workload for Cycles {
    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, ()> {
        let this = self.clone();
        Box::pin(async move {
            let mut turns = Turns::new(&Method::ALL);
            while let Some(method) = turns.next(&ctx).await {
                turns.end(Box::pin(this.round(&ctx, method)).await.is_some());
            }
        })
    }

    fn close(&self, mut ctx: ClientContext) -> BoxFuture<'static, Result<()>> {
        let this = self.clone();
        ctx.shape.deadline = SETUP_DEADLINE;
        Box::pin(async move {
            let all = (0..this.window(&ctx).end).chain(FIRST_SHARED_KEY..=this.shared_key());
            for keys in Vec::from_iter(all).chunks(KEYS_PER_FINAL_READ) {
                let found = this.read(&ctx, Method::TxnGet, keys).await;
                found.with_context(|| format!("the atomic read of the lists {keys:?} failed"))?;
            }
            Ok(())
        })
    }

    fn timings(&self) -> Vec<Timing> {
        self.journal.timings(|_| true)
    }

    fn check(&self) -> Result<String> {
        cycle::check(&self.journal.entries().context("the history is incomplete")?)
    }
}

impl Cycles {
    #[must_use]
    pub fn new(clock: Clock, sink: Box<dyn Write + Send>) -> Self {
        Self { journal: Journal::new(clock, sink), writes: Arc::default(), bug: None }
    }

    #[must_use]
    pub fn with_bug(self, bug: CycleBug) -> Self {
        Self { bug: Some(bug), ..self }
    }

    fn window(&self, ctx: &ClientContext) -> std::ops::Range<u64> {
        let first = self.writes.load(Ordering::Relaxed) / WRITES_PER_SLIDE;
        first..first + ctx.shape.keys.min(MAX_WINDOW_KEYS)
    }

    fn shared_key(&self) -> u64 {
        FIRST_SHARED_KEY + self.writes.load(Ordering::Relaxed) / WRITES_PER_SHARED_KEY
    }

    /// Makes one call on random keys, after the gets that it needs. Returns `None` if any of them fails.
    async fn round(&self, ctx: &ClientContext, method: Method) -> Option<()> {
        let mut window = Vec::from_iter(self.window(ctx));
        let below = |limit: usize| ctx.random.below(limit as u64) as usize;
        let count = match method {
            Method::Get | Method::Cas => 1,
            _ => window.len().min(2 + ctx.random.below(MAX_KEYS_PER_CALL - 1) as usize),
        };
        let mut keys: Vec<u64> =
            (0..count).map(|_| window.swap_remove(below(window.len()))).collect();
        let mut written = match method {
            Method::Get | Method::TxnGet => return self.read(ctx, method, &keys).await.map(drop),
            // The last key is only read.
            Method::Txn => 1 + below(count - 1),
            Method::Cas => 1,
            Method::Transact => below(count + 1),
        };
        if method != Method::Cas {
            match below(10) {
                0 => {
                    keys.insert(0, self.shared_key());
                    written += 1;
                }
                1..8 => keys.push(self.shared_key()),
                _ => {}
            }
        }
        let mut found = Vec::new();
        if method != Method::Transact {
            for key in &keys {
                found.extend(self.read(ctx, Method::Get, &[*key]).await?);
            }
        }
        let element = self.writes.fetch_add(1, Ordering::Relaxed);
        let appends = keys[..written].iter().map(|key| (*key, element)).collect();
        let call = Call { method, guards: lists_of(&keys, &found), appends };
        let append = Append { keys: full_keys(ctx, &keys), written, element };
        if self.bug == Some(CycleBug::UnguardedRead) {
            found.truncate(written);
        }
        let writing = Box::pin(async {
            match method {
                Method::Transact => return Ok(lists_of(&keys, &append.by_transact(ctx).await?)),
                Method::Txn => append.by_txn(ctx, &found).await?,
                _ => {
                    let (version, value) = (version_of(&found[0]), append.after(&found[0]));
                    ctx.cas(&name_of(keys[0]), version, value, None).await?;
                }
            }
            Ok(Lists::new())
        });
        ctx.record(&self.journal, call, writing).await.map(drop)
    }

    /// Runs and records a get or an atomic read.
    async fn read(&self, ctx: &ClientContext, method: Method, keys: &[u64]) -> Option<Vec<Stored>> {
        let mut found = Vec::new();
        let reading = Box::pin(async {
            if method == Method::Get || self.bug == Some(CycleBug::TornRead) {
                for key in keys {
                    found.push(ctx.get(&name_of(*key)).await?);
                }
            } else {
                found = ctx.txn_get(full_keys(ctx, keys)).await?;
            }
            Ok(lists_of(keys, &found))
        });
        let call = Call { method, guards: Lists::new(), appends: [].into() };
        ctx.record(&self.journal, call, reading).await.map(|_| found)
    }
}

/// A transaction that reads `keys`, and appends `element` to the first `written` of them.
struct Append {
    keys: Vec<String>,
    written: usize,
    element: u64,
}

impl Append {
    /// The new value of a list.
    fn after(&self, old: &Stored) -> String {
        format!("{} {}", old.value.as_deref().unwrap_or_default(), self.element)
    }

    fn puts(&self, found: &[Stored]) -> Vec<(String, String)> {
        let written = self.keys[..self.written].iter().zip(found);
        written.map(|(key, old)| (key.clone(), self.after(old))).collect()
    }

    /// Commits if the keys still have the versions in `found`.
    async fn by_txn(&self, ctx: &ClientContext, found: &[Stored]) -> Result<(), Error> {
        let guards = Vec::from_iter(self.keys.iter().cloned().zip(found.iter().map(version_of)));
        if let Some(python) = &ctx.python {
            let mut items = Vec::from_iter(guards.iter().map(|it| instance("Expect", &json!(it))));
            items.extend(self.puts(found).iter().map(|it| instance("Put", &json!(it))));
            return python
                .call::<serde_json::Value>("txn", json!({"items": items}))
                .await
                .map(drop);
        }
        let mut txn = ctx.client.txn().deadline(ctx.shape.deadline);
        for (key, version) in guards {
            txn = match version {
                Some(version) => txn.expect_version(key, Revision(version)),
                None => txn.expect_absent(key),
            };
        }
        self.puts(found).into_iter().fold(txn, |txn, (key, value)| txn.put(key, value)).await?;
        Ok(())
    }

    /// Returns the values that the committed run has read.
    async fn by_transact(&self, ctx: &ClientContext) -> Result<Vec<Stored>, Error> {
        let Self { keys, written, element } = self;
        if let Some(python) = &ctx.python {
            let arguments =
                json!({"body": "append", "keys": keys, "written": written, "element": element});
            return python.call("transact", arguments).await.map(Stored::or_absent);
        }
        let appending = ctx.client.transact(|tx| async move {
            let found = Vec::from_iter(tx.get_many(keys.clone()).await?.iter().map(Stored::from));
            for (key, value) in self.puts(&found) {
                tx.put(key, value);
            }
            Ok(found)
        });
        appending.deadline(ctx.shape.deadline).await
    }
}

fn name_of(key: u64) -> String {
    format!("cycle/{{lists-{}}}/{key}", key * 2 / 3)
}

fn full_keys(ctx: &ClientContext, keys: &[u64]) -> Vec<String> {
    keys.iter().map(|key| ctx.run.key(name_of(*key))).collect()
}

fn version_of(stored: &Stored) -> Option<u64> {
    stored.value.as_ref().map(|_| stored.version)
}

fn lists_of(keys: &[u64], found: &[Stored]) -> Lists {
    let list = |stored: &Stored| {
        let words = stored.value.as_deref().unwrap_or_default().split_whitespace();
        words.map(|word| word.parse().unwrap_or(NO_NUMBER)).collect()
    };
    keys.iter().copied().zip(found.iter().map(list)).collect()
}
