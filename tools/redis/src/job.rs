//! A job: one data command, one script or one `MULTI` block, which takes effect atomically unless it is large.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_client::Revision;
use annulus_types::limits::{TXN_KEYS, VALUE_BYTES};
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::commands::{Command, Kind};
use crate::limits::{KEY_BYTES, LARGE_REPLY_BYTES, REPLY_BYTES};
use crate::quota::{self, Quota};
use crate::reply::{Outcome, Reply};
use crate::script::{Budget, Scripts};
use crate::view::{View, stored_key};

/// The versions that `WATCH` has seen, by stored key.
pub type Watched = BTreeMap<Bytes, Revision>;

#[derive(Debug)]
pub struct Job {
    /// The database of the first command. A block can select others.
    pub db: u8,
    pub commands: Vec<Command>,
    /// `Some` for a `MULTI` block.
    pub watched: Option<Watched>,
    /// The stored names of all keys that the job can touch, sorted and distinct.
    pub keys: Vec<Bytes>,
    /// The connection's share of the script threads, if the job has a script.
    pub script_threads: Option<Arc<Semaphore>>,
}

/// Returns the stored names of `keys` and of the watched keys, sorted and distinct, if one transaction can hold them.
/// Each key comes with its database.
pub fn stored_keys<'a>(
    keys: impl Iterator<Item = (u8, &'a Bytes)>,
    watched: Option<&Watched>,
) -> Outcome<Vec<Bytes>> {
    let stored = all_stored_keys(keys, watched)?;
    if stored.len() > TXN_KEYS {
        return Err(format!(
            "ERR a command or transaction may use at most {TXN_KEYS} keys, got {}; split it, or pipeline without MULTI",
            stored.len()
        ));
    }
    Ok(stored)
}

fn all_stored_keys<'a>(
    keys: impl Iterator<Item = (u8, &'a Bytes)>,
    watched: Option<&Watched>,
) -> Outcome<Vec<Bytes>> {
    let mut stored: Vec<Bytes> = watched.into_iter().flat_map(Watched::keys).cloned().collect();
    for (db, key) in keys {
        if key.len() > KEY_BYTES {
            return Err(format!(
                "ERR a key may have at most {KEY_BYTES} bytes, got {}; shorten or hash it",
                key.len()
            ));
        }
        stored.push(stored_key(db, key));
    }
    stored.sort_unstable();
    stored.dedup();
    Ok(stored)
}

impl Job {
    pub fn new(
        db: u8,
        commands: Vec<Command>,
        watched: Option<Watched>,
        threads: &Arc<Semaphore>,
    ) -> Outcome<Self> {
        let is_divisible = |command: &Command| {
            matches!(command.spec.name, "mget" | "exists" | "touch" | "del" | "unlink")
        };
        let mut selected = db;
        let names = commands.iter().flat_map(|command| {
            selected = command.selected_db().unwrap_or(selected);
            std::iter::repeat(selected).zip(command.keys())
        });
        let keys = if watched.is_none() && commands.first().is_some_and(is_divisible) {
            all_stored_keys(names, None)?
        } else {
            stored_keys(names, watched.as_ref())?
        };
        let has_script = commands.iter().any(|command| matches!(command.spec.kind, Kind::Script));
        Ok(Self {
            db,
            commands,
            watched,
            keys,
            script_threads: has_script.then(|| Arc::clone(threads)),
        })
    }

    pub fn name(&self) -> &'static str {
        self.commands
            .first()
            .filter(|_| self.watched.is_none())
            .map_or("exec", |command| command.spec.name)
    }

    /// Whether this is a block with commands for `local::complete_block`. A `SELECT` of the current database needs
    /// nothing, which matters because StackExchange.Redis queues one after every script.
    pub fn needs_completion(&self) -> bool {
        self.commands.iter().any(|command| {
            matches!(command.spec.kind, Kind::Connection) && command.selected_db() != Some(self.db)
        })
    }

    /// Whether the job has more keys than a transaction. Only `divided::large` can execute it.
    pub fn is_large(&self) -> bool {
        self.keys.len() > TXN_KEYS
    }

    /// The memory that the commands and the stored keys take.
    pub fn size(&self) -> usize {
        let keys = self.keys.iter().map(|key| size_of::<Bytes>() + key.len());
        self.commands.iter().map(Command::size).chain(keys).sum()
    }

    /// The room to reserve for the reply. Only an `MGET` can exceed it, which is too rare to slow down all others.
    pub fn max_reply_bytes(&self) -> usize {
        if self.is_large() && self.name() == "mget" {
            return LARGE_REPLY_BYTES;
        }
        let has_one_key = self.plain_command().is_some_and(|it| it.keys().count() == 1);
        if has_one_key { VALUE_BYTES } else { REPLY_BYTES }
    }

    /// The job's command, unless it is a script or a `MULTI` block.
    pub fn plain_command(&self) -> Option<&Command> {
        self.commands.first().filter(|_| self.watched.is_none() && self.script_threads.is_none())
    }

    /// The keys that must be fetched before a run. A script is too costly to run just to learn what it reads.
    pub fn prefetched(&self) -> impl Iterator<Item = &Bytes> {
        let is_watched =
            |key| self.watched.as_ref().is_some_and(|watched| watched.contains_key(key));
        self.keys.iter().filter(move |key| self.script_threads.is_some() || is_watched(*key))
    }

    /// Applies the job to `view`. It leaves no writes if it reaches a limit, or if one of `quotas` refuses it. Blocks if
    /// it has a script.
    pub fn run(&self, view: &mut View, scripts: &Scripts, quotas: &[Quota]) -> Reply {
        view.was_undone = false;
        view.own_writes.clear();
        if !self.watched.iter().flatten().all(|(key, version)| view.is_unchanged(key, *version)) {
            return Reply::NullArray;
        }
        view.db = self.db;
        let (before, budget) = (view.clone(), Budget::new());
        let (mut replies, mut bytes) = (Vec::new(), 0);
        let limit = if self.name() == "mget" { LARGE_REPLY_BYTES } else { REPLY_BYTES };
        for command in &self.commands {
            let mut reply = Reply::from(match command.spec.kind {
                Kind::Data(_, run) => run(view, &command.args),
                Kind::Connection => {
                    view.db = command.selected_db().unwrap_or(view.db);
                    Ok(Reply::OK)
                }
                Kind::Script | Kind::Other => scripts.run(command, view, &budget),
            });
            bytes += reply.size();
            if bytes > limit {
                reply = view
                    .exceed(format!("a reply may have at most {limit} bytes; ask for less"))
                    .into();
            }
            if let Some(problem) = view.exceeded.take() {
                view.roll_back(before);
                view.was_undone = true;
                return Reply::Error(problem);
            }
            replies.push(reply);
        }
        if let Some(refusal) = quota::screen(quotas, view, self.keys.len()) {
            view.roll_back(before);
            return Reply::Error(refusal);
        }
        if self.watched.is_some() { Reply::Array(replies) } else { replies.swap_remove(0) }
    }
}
