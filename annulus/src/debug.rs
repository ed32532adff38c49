//! `annulus debug`: inspects the data directory of a stopped node.
//!
//! `debug find` lists the local replicas that hold a key. It locates shards by their stored metadata rather than a
//! routing table, so it shows what this node would serve. It reads only the engine and does not see unapplied log
//! entries. `debug salvage` exports the readable keys of corrupt replicas.
//!
//! The directory is locked while it is read, so the command fails on a running node. The identity file is not changed,
//! because an inspection does not count as a node start (N1). Opening the engine may repair it, as a start would.
//!
//! Exit codes: 1 if no replica holds the key or keys are lost, 2 for a usage error, 3 if the directory cannot be read.

mod salvage;

use std::io::{ErrorKind, IsTerminal as _};
use std::path::{Path, PathBuf};

use annulus_engine::key::{self, data};
use annulus_engine::{Engine, EngineKind};
use annulus_node::Identity;
use annulus_runtime::Env;
use annulus_runtime::disk::DiskLock;
use annulus_server::stored::{ShardHead, Value};
use annulus_text::table::{Table, numbers, or_dash, words};
use annulus_types::{GroupId, NamespaceId, ShardId, token_of};
use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::cluster::{UsageError, exit_code};

/// The number of rows fetched per engine scan.
const PAGE_SIZE: usize = 1_000;

// No doc comment here: clap would use it as the help of the enclosing command.
#[derive(Debug, Args)]
pub struct DebugArgs {
    #[command(subcommand)]
    what: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// List the replicas in a stopped node's data directory that hold a key; exits with 1 if none does
    #[command(after_help = "Example:\n  annulus debug find user:1 --data-dir /var/lib/annulus")]
    Find {
        /// The key to look for
        #[arg(value_name = "KEY")]
        key: String,
        /// Data directory of the node
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        /// Output format [default: table on a terminal, otherwise json]
        #[arg(short, long, value_enum, value_name = "FORMAT")]
        output: Option<Format>,
    },
    /// Save the readable keys of a stopped node's corrupt replicas to a file for `kvctl import`
    #[command(after_help = salvage::HELP)]
    Salvage(salvage::Args),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Aligned columns
    Table,
    /// One JSON document
    Json,
    /// One JSON document per line
    Jsonl,
}

/// A replica of the shard that owns the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Replica {
    node: u32,
    engine: &'static str,
    group: u64,
    shard: u64,
    revision: u64,
    found: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// The size of the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    /// Whether the value matches its checksum.
    #[serde(skip_serializing_if = "Option::is_none")]
    intact: Option<bool>,
}

/// Runs the command and returns the exit code.
pub async fn run(args: DebugArgs) -> u8 {
    let env = Env::real().map_err(anyhow::Error::from);
    let is_complete = env.and_then(|env| match args.what {
        DebugCommand::Find { key, data_dir, output } => {
            print_replicas(&env, &data_dir, &key, output)
        }
        DebugCommand::Salvage(args) => {
            let report = salvage::salvage(&env, &args)?;
            println!("{}", serde_json::to_string_pretty(&report)?);
            Ok(report.is_complete())
        }
    });
    is_complete.map_or_else(
        |error| {
            eprintln!("annulus debug: {error:#}");
            exit_code(&error)
        },
        |is_complete| u8::from(!is_complete),
    )
}

/// Returns whether a replica holds the key.
fn print_replicas(
    env: &Env,
    dir: &Path,
    key: &str,
    output: Option<Format>,
) -> anyhow::Result<bool> {
    let replicas = find(env, dir, key)?;
    let by_default = if std::io::stdout().is_terminal() { Format::Table } else { Format::Json };
    print!("{}", render(&replicas, output.unwrap_or(by_default))?);
    if replicas.is_empty() {
        eprintln!("no replica in {} hosts the shard of this key", dir.display());
    }
    Ok(replicas.iter().any(|replica| replica.found))
}

fn lock(env: &Env, dir: &Path) -> anyhow::Result<(Identity, Box<dyn DiskLock>)> {
    let (disk, place) = (env.disk.as_ref(), dir.display());
    let Some(identity) =
        Identity::read(disk, dir).with_context(|| format!("cannot read {place}"))?
    else {
        return Err(UsageError(format!("{place} is not the data directory of a node")).into());
    };
    match disk.lock_dir(dir) {
        Ok(lock) => Ok((identity, lock)),
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            bail!("{place} is in use by a running node; stop it first");
        }
        Err(error) => Err(error).with_context(|| format!("cannot lock {place}")),
    }
}

/// After a change of engine, the previous engine's directory is still there.
fn engine_dirs(env: &Env, dir: &Path) -> anyhow::Result<Vec<(EngineKind, PathBuf)>> {
    let mut found = Vec::new();
    for kind in [EngineKind::Fjall, EngineKind::Sled] {
        let path = dir.join(format!("engine-{kind}"));
        found.extend(env.disk.exists(&path)?.then_some((kind, path)));
    }
    if found.is_empty() {
        let place = dir.display();
        bail!(
            "{place} contains no engine: the node uses the memory engine or has never stored data"
        );
    }
    Ok(found)
}

/// Returns every replica in `dir` whose shard owns `key`.
fn find(env: &Env, dir: &Path, key: &str) -> anyhow::Result<Vec<Replica>> {
    if key.is_empty() {
        return Err(UsageError("the key must not be empty".to_owned()).into());
    }
    let (identity, _lock) = lock(env, dir)?;
    let mut replicas = Vec::new();
    for (kind, path) in engine_dirs(env, dir)? {
        let engine = annulus_engine::open(kind, &path, annulus_engine::Resources::default())?;
        if let Some(damage) = engine.damage().first() {
            let file = damage.file.display();
            bail!("{file} was corrupt; start the node once, or run `annulus debug salvage`");
        }
        let found = find_in(engine.as_ref(), key.as_bytes())?;
        replicas.extend(found.into_iter().map(|found| found.on(identity.node.0, kind)));
    }
    Ok(replicas)
}

/// A shard that owns the key, and the stored value, if any.
#[derive(Debug)]
struct Found {
    group: GroupId,
    shard: ShardId,
    head: ShardHead,
    value: Option<Value>,
}

impl Found {
    fn on(self, node: u32, kind: EngineKind) -> Replica {
        let Self { group, shard, head, value } = self;
        Replica {
            node,
            engine: kind.name(),
            group: group.0,
            shard: shard.0,
            revision: head.revision.0,
            found: value.is_some(),
            version: value.as_ref().map(|value| value.revision.0),
            bytes: value.as_ref().map(|value| value.value.len() as u64),
            intact: value.as_ref().map(|value| crc32fast::hash(&value.value) == value.crc),
        }
    }
}

fn find_in(engine: &dyn Engine, user_key: &[u8]) -> anyhow::Result<Vec<Found>> {
    let token = token_of(user_key);
    let mut found = Vec::new();
    for (group, shard, head) in heads(engine)? {
        if !head.owns(token) {
            continue;
        }
        let physical = data(head.prefix, NamespaceId::default(), token, user_key);
        let stored = engine.get(&[&physical])?.into_iter().next().flatten();
        let value = stored.map(Value::decode).transpose();
        let value = value.with_context(|| format!("cannot decode the value in shard {shard}"))?;
        found.push(Found { group, shard, head, value });
    }
    Ok(found)
}

/// Reads the metadata ([`ShardHead`]) of every shard. Skips group 0, which stores the manager's state instead.
fn heads(engine: &dyn Engine) -> anyhow::Result<Vec<(GroupId, ShardId, ShardHead)>> {
    // Scan the metadata key range of all data groups.
    let mut from = key::records_range(GroupId::MANAGER).end;
    let end = key::records_range(GroupId(u64::MAX)).end;
    let mut heads = Vec::new();
    loop {
        let page = engine.rows(from..end.clone(), PAGE_SIZE)?;
        let is_last = page.len() < PAGE_SIZE;
        let last = page.last().map(|(record, _)| record.clone());
        for (record, stored) in page {
            let Some((group, shard)) = head_of(&record) else { continue };
            let head = ShardHead::decode(stored)
                .with_context(|| format!("cannot decode the metadata of shard {shard}"))?;
            heads.push((group, shard, head));
        }
        let Some(last) = last.filter(|_| !is_last) else { return Ok(heads) };
        from = key::after(&last);
    }
}

/// Returns the group and shard if `record` is the engine key of a [`ShardHead`].
fn head_of(record: &Bytes) -> Option<(GroupId, ShardId)> {
    let number = |at: std::ops::Range<usize>| {
        let bytes: [u8; 8] = record.get(at)?.try_into().ok()?;
        Some(u64::from_be_bytes(bytes))
    };
    let (group, shard) = (GroupId(number(1..9)?), ShardId(number(9..17)?));
    (*record == key::record(group, shard, 0, &[])).then_some((group, shard))
}

fn render(replicas: &[Replica], format: Format) -> serde_json::Result<String> {
    match format {
        Format::Json => Ok(serde_json::to_string(replicas)? + "\n"),
        Format::Jsonl => {
            let line = |one: &Replica| serde_json::to_string(one).map(|line| line + "\n");
            replicas.iter().map(line).collect()
        }
        Format::Table => Ok(table(replicas)),
    }
}

fn yes_no(yes: bool) -> String {
    let word = if yes { "yes" } else { "no" };
    word.to_owned()
}

fn table(replicas: &[Replica]) -> String {
    Table::of(
        replicas,
        [
            (numbers("node"), |one| one.node.to_string()),
            (words("engine"), |one| one.engine.to_owned()),
            (numbers("group"), |one| one.group.to_string()),
            (numbers("shard"), |one| one.shard.to_string()),
            (numbers("revision"), |one| one.revision.to_string()),
            (words("found"), |one| yes_no(one.found)),
            (numbers("version"), |one| or_dash(one.version)),
            (numbers("bytes"), |one| or_dash(one.bytes)),
            (words("intact"), |one| or_dash(one.intact.map(yes_no))),
        ],
    )
    .to_string()
}

#[cfg(test)]
mod tests {
    use annulus_engine::Batch;
    use annulus_engine::key::Prefix;
    use annulus_node::DataDir;
    use annulus_types::{Epoch, NodeId, Revision};

    use super::*;

    const GROUP: GroupId = GroupId(9);

    fn head(prefix: u64, first: u16) -> ShardHead {
        ShardHead {
            prefix: Prefix(prefix),
            first,
            count: 512,
            revision: Revision(5),
            epoch: Epoch(1),
            time_offset_ms: 0,
            keys: 1,
            bytes: 6,
        }
    }

    /// Creates a data directory for node 3 with two shards, and stores `user_key` in the shard that owns it.
    fn node_dir(user_key: &str) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let env = Env::real().unwrap();
        DataDir::open(&env, dir.path(), NodeId(3)).unwrap();
        let engine = annulus_engine::open(
            EngineKind::Fjall,
            &dir.path().join("engine-fjall"),
            annulus_engine::Resources::default(),
        );
        let engine = engine.unwrap();
        let token = token_of(user_key.as_bytes());
        let mut batch = Batch::default();
        for (shard, head) in [(1, head(11, 0)), (2, head(12, 512))] {
            batch.put(key::record(GROUP, ShardId(shard), 0, &[]), head.encode());
            batch.put(key::record(GROUP, ShardId(shard), 7, b"later"), "not a head");
            if head.owns(token) {
                let crc = crc32fast::hash(b"value");
                let (value, revision) = (Bytes::from_static(b"value"), Revision(4));
                let value = Value { revision, deadline_ms: 0, lease: None, crc, value };
                let physical =
                    data(head.prefix, NamespaceId::default(), token, user_key.as_bytes());
                batch.put(physical, value.encode());
            }
        }
        engine.apply(batch).unwrap();
        engine.make_durable().unwrap();
        dir
    }

    #[test]
    fn key_is_found_in_the_shard_that_owns_it() {
        let dir = node_dir("k");
        let env = Env::real().unwrap();
        let before = Identity::read(env.disk.as_ref(), dir.path()).unwrap();
        let found = find(&env, dir.path(), "k").unwrap();
        assert_eq!(found.len(), 1);
        let replica = &found[0];
        assert_eq!((replica.node, replica.group, replica.revision), (3, 9, 5));
        assert_eq!(
            (replica.version, replica.bytes, replica.intact),
            (Some(4), Some(5), Some(true))
        );
        let lines = render(&found, Format::Jsonl).unwrap();
        assert!(lines.starts_with(r#"{"node":3,"engine":"fjall","group":9,"#), "{lines}");
        assert_eq!(lines.lines().count(), 1);
        assert_eq!(render(&found, Format::Table).unwrap().lines().count(), 2);
        let absent = find(&env, dir.path(), "another key").unwrap();
        assert_eq!(absent.iter().map(|replica| replica.found).collect::<Vec<_>>(), [false]);
        assert_eq!(Identity::read(env.disk.as_ref(), dir.path()).unwrap(), before);
    }

    #[test]
    fn find_rejects_a_directory_that_is_in_use_or_not_a_data_directory() {
        let dir = node_dir("k");
        let env = Env::real().unwrap();
        let running = DataDir::open(&env, dir.path(), NodeId(3)).unwrap();
        let error = find(&env, dir.path(), "k").unwrap_err();
        assert!(error.to_string().contains("in use by a running node"), "{error:#}");
        assert_eq!(exit_code(&error), 3);
        drop(running);
        let unrelated = tempfile::tempdir().unwrap();
        let error = find(&env, unrelated.path(), "k").unwrap_err();
        assert_eq!(exit_code(&error), 2, "{error:#}");
    }
}
