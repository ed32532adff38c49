//! `annulus debug salvage`: writes the readable keys of a stopped node's corrupt replicas to a file for `kvctl import`.
//!
//! It first does what a start would do: it mends the tables and sets the affected replicas aside (E7). A key that is
//! readable but lies in a hole is *doubtful*, because the hole may have held a later write or a delete. Such keys go
//! to a second file. No value in the first is wrong, but all are as old as the last applied entry.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Write as _};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_engine::{Engine, Resources, key};
use annulus_runtime::Env;
use annulus_server::shards::damage::{self, DamagedCopy};
use annulus_server::stored::{ShardHead, Value};
use annulus_text::json::json_forms;
use annulus_text::table::commas;
use annulus_types::{GroupId, KeyRange, NamespaceId, token_of};
use annulus_wal::Wal;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde::Serialize;

use super::{engine_dirs, lock};
use crate::cluster::UsageError;

/// A page of the largest values takes 64 MiB.
const PAGE_ROWS: usize = 64;

pub const HELP: &str = "\
Use this if a group has no intact copy left; `kvctl doctor` names the group. Keys that may be outdated or deleted go to
FILE.doubtful. The command prints a JSON report, and exits with 1 if keys are lost or doubtful.

Example:
  annulus debug salvage saved.jsonl --group 7 --data-dir /var/lib/annulus
  # Start the node, and then:
  kvctl recover --allow-empty
  kvctl import --if-absent saved.jsonl";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The new file for the keys, as JSON lines
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Data directory of the node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The groups to read. Name none that still works, or the import would bring back its deleted keys
    #[arg(long, value_name = "ID,...", value_delimiter = ',', required = true)]
    group: Vec<u64>,
}

#[derive(Debug, Default, Serialize)]
pub struct Report {
    exported: u64,
    /// Keys that are readable, but may be outdated or deleted.
    doubtful: u64,
    /// Keys that are left out because a lease owns them.
    leased: u64,
    /// At least this many keys are unreadable.
    lost: u64,
    /// Log entries whose writes the file lacks. An idle group also writes entries.
    unapplied_entries: u64,
    /// Whether the log may have more such entries.
    is_log_corrupt: bool,
    /// The last applied log entry of each group. Of several nodes' copies, the one with the highest is the newest.
    applied_index: BTreeMap<u64, u64>,
    lost_ranges: Vec<LostRange>,
    notes: Vec<String>,
}

/// The part of a hole in one shard. Keys are ordered by micro-slice, and then by their bytes.
#[derive(Debug, Serialize)]
struct LostRange {
    group: u64,
    first: Position,
    last: Position,
}

#[derive(Debug, Serialize)]
struct Position {
    micro_slice: u16,
    /// Without a key, the range includes the whole micro-slice.
    #[serde(flatten)]
    key: Key,
}

#[derive(Debug, Default, Serialize)]
struct Key {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

impl Key {
    fn of(bytes: &[u8]) -> Self {
        let (key, key_base64) = json_forms(bytes);
        Self { key, key_base64 }
    }
}

/// A line of the file, as `kvctl export` writes it.
#[derive(Serialize)]
struct Record {
    #[serde(flatten)]
    key: Key,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<String>,
}

impl Report {
    pub fn is_complete(&self) -> bool {
        !self.is_log_corrupt
            && self.lost_ranges.is_empty()
            && self.doubtful + self.lost + self.unapplied_entries == 0
    }
}

pub fn salvage(env: &Env, args: &Args) -> Result<Report> {
    let (_, _lock) = lock(env, &args.data_dir)?;
    let [(kind, dir)] = &engine_dirs(env, &args.data_dir)?[..] else {
        let advice = "has the directories of two engines; move the one that is not in use away";
        return Err(UsageError(format!("{} {advice}", args.data_dir.display())).into());
    };
    let files = [args.file.clone(), args.file.with_added_extension("doubtful")];
    if let Some(file) = files.iter().find(|file| matches!(env.disk.exists(file), Ok(true))) {
        return Err(UsageError(format!("{} exists; name a new file", file.display())).into());
    }
    let random = env.random.clone();
    let (disk, options) = (Arc::clone(&env.disk), annulus_wal::Options::default());
    let (wal, _writer) =
        Wal::open(disk, &args.data_dir.join("log"), options, move || random.u64())?;
    if *kind == annulus_engine::EngineKind::Fjall {
        annulus_engine::fjall::mark_suspect(dir);
    }
    let engine = annulus_engine::open(*kind, dir, Resources::default())?;
    annulus_node::contain_damage(env, &args.data_dir, &*engine, &wal)?;

    let mut report = Report::default();
    let mut copies = BTreeMap::new();
    for group in damage::groups(&*engine)?.into_iter().filter(|it| *it != GroupId::MANAGER) {
        copies.insert(group.0, DamagedCopy::of(&*engine, group)?);
    }
    for id in BTreeSet::from_iter(&args.group) {
        let Some(copy) = copies.get(id) else {
            let known = commas(copies.keys());
            return Err(UsageError(format!(
                "this node has no data of group {id}, only of {known}"
            ))
            .into());
        };
        let streams = wal.streams().into_iter().filter(|stream| stream.group.0 == *id);
        report.is_log_corrupt |= streams.clone().any(|stream| wal.damage(stream).is_some());
        report.applied_index.insert(*id, copy.applied_index);
        let last = streams.filter_map(|it| Some(wal.log(it).ok()?.state().last?.index)).max();
        report.unapplied_entries += last.unwrap_or(0).saturating_sub(copy.applied_index);
    }
    // The files get their names only once they are complete.
    let create = |file: &Path| {
        let partial = file.with_added_extension("partial");
        let mut options = OpenOptions::new();
        let opened = options.write(true).create(true).truncate(true).mode(0o600).open(&partial);
        opened.map(BufWriter::new).with_context(|| format!("cannot write {}", partial.display()))
    };
    let out = [create(&files[0])?, create(&files[1])?];
    let mut export = Export { engine: &*engine, out, foreign: BTreeSet::new(), report };
    export.groups(&copies, &args.group)?;
    let Export { out, mut report, .. } = export;
    for (out, file) in out.into_iter().zip(&files).rev() {
        out.into_inner()?.sync_all().with_context(|| format!("cannot write {}", file.display()))?;
        env.disk.rename(&file.with_added_extension("partial"), file)?;
    }
    report.notes.push("Transactions across shards may be half applied.".to_owned());
    if report.doubtful == 0 {
        env.disk.remove_file(&files[1])?;
    } else {
        report.notes.push(format!("Review the doubtful keys in {}.", files[1].display()));
    }
    Ok(report)
}

struct Export<'a> {
    engine: &'a dyn Engine,
    /// The files for certain and for doubtful keys.
    out: [BufWriter<File>; 2],
    /// The micro-slices of the groups that are not exported.
    foreign: BTreeSet<u16>,
    report: Report,
}

impl Export<'_> {
    fn groups(&mut self, copies: &BTreeMap<u64, DamagedCopy>, wanted: &[u64]) -> Result<()> {
        let mut shards = Vec::new();
        for (group, copy) in copies {
            shards.extend(copy.heads()?.into_iter().map(|head| (head, *group, copy)));
        }
        // The newest copy of a shard comes first, and data without a record last.
        shards.sort_by_key(|(head, ..)| Reverse((head.count > 0, head.epoch, head.revision)));
        let (mut prefixes, mut firsts) = (BTreeSet::new(), BTreeSet::new());
        for (head, group, copy) in shards {
            let is_newest = head.count == 0 || firsts.insert(head.first);
            if !wanted.contains(&group) {
                self.foreign.extend((head.first..head.first + head.count).filter(|_| is_newest));
            } else if is_newest && prefixes.insert(head.prefix) {
                self.shard(GroupId(group), copy, &head)?;
            }
        }
        Ok(())
    }

    fn shard(&mut self, group: GroupId, copy: &DamagedCopy, head: &ShardHead) -> Result<()> {
        let has_record = head.count > 0;
        let slice = |at| key::slice(head.prefix, NamespaceId::default(), at, &KeyRange::all());
        let (first, last) =
            if has_record { (head.first, head.first + head.count - 1) } else { (0, 1_023) };
        let keys = slice(first).start..slice(last).end;
        let mut holes: Vec<Range<Bytes>> =
            copy.holes().filter(|it| it.start < keys.end && keys.start < it.end).collect();
        holes.sort_by_key(|hole| hole.start.clone());
        holes.dedup();
        for Range { start, end } in &holes {
            // A hole ends just after its last key.
            let ends = [(&start[..], first), (&end[..end.len() - 1], last)];
            let [first, last] = ends.map(|(row, otherwise)| {
                match key::user_key(row).filter(|_| keys.start <= row && row < keys.end) {
                    Some(key) => {
                        Position { micro_slice: token_of(key).micro_slice(), key: Key::of(key) }
                    }
                    None => Position { micro_slice: otherwise, key: Key::default() },
                }
            });
            self.report.lost_ranges.push(LostRange { group: group.0, first, last });
        }
        let (mut rest, mut readable, mut corrupt) = (keys, 0, 0);
        loop {
            let rows = self.engine.rows(rest.clone(), PAGE_ROWS)?;
            let Some((last, _)) = rows.last() else { break };
            rest.start = key::after(last);
            for (row, stored) in rows {
                let key = key::user_key(&row).context("a data key is malformed")?;
                let value = Value::decode(stored).ok();
                let Some(value) = value.filter(|it| crc32fast::hash(&it.value) == it.crc) else {
                    corrupt += 1;
                    continue;
                };
                readable += 1;
                if has_record || !self.foreign.contains(&token_of(key).micro_slice()) {
                    let is_doubtful = !has_record || holes.iter().any(|hole| hole.contains(&row));
                    self.key(key, &value, head.shard_time_ms(copy.group_time_ms), is_doubtful)?;
                }
            }
        }
        self.report.lost += head.keys.saturating_sub(readable).max(corrupt);
        Ok(())
    }

    fn key(&mut self, key: &[u8], value: &Value, time_ms: u64, is_doubtful: bool) -> Result<()> {
        if value.lease.is_some() {
            self.report.leased += 1;
            return Ok(());
        }
        let ttl = Some(value.ttl_ms(time_ms)).filter(|ms| *ms > 0).map(|ms| format!("{ms}ms"));
        let (text, value_base64) = json_forms(&value.value);
        let record = Record { key: Key::of(key), value: text, value_base64, ttl };
        let out = &mut self.out[usize::from(is_doubtful)];
        serde_json::to_writer(&mut *out, &record).context("cannot write the file")?;
        out.write_all(b"\n").context("cannot write the file")?;
        *(if is_doubtful { &mut self.report.doubtful } else { &mut self.report.exported }) += 1;
        Ok(())
    }
}
