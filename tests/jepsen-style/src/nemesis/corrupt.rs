//! The corrupt nemesis flips a bit in an engine table on each of two or three running nodes (E7).
//!
//! Each victim loses a block of a different group, so no group has more than one damaged voter. To aim that well, the
//! step writes keys of its own, and flips a bit in the value of the middle one. The harness acts as the supervisor.
//!
//! The step fails unless each victim reports the corruption, exits to mend the table, gets its replicas back and
//! deletes the corrupt copy. Meanwhile a victim may reject reads of the keys, but must never answer them wrongly.

use std::path::PathBuf;
use std::time::Duration;

use annulus_client::{Client, Consistency, NodeId};
use annulus_runtime::disk::read_file;
use annulus_runtime::{Disk as _, Open, Random, RealDisk};
use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::moves::MOVES_TIMEOUT;
use super::{Step, StepContext};
use crate::cluster::{Cluster, READY};
use crate::faults::{status, waits};
use crate::process::wait_for;

const KEYS: usize = 5;
/// More than a block, so that the hole lies between two of the keys.
const VALUE_BYTES: usize = 8 << 10;
/// The length of the part of a value by which it is found in a table.
const PATTERN_BYTES: usize = 16;
const FINDINGS: &str = "annulus_corrupt_data_findings";
/// If a node has the block in its cache, only its throttled check finds the corruption.
const HEAL_TIMEOUT: Duration = Duration::from_secs(300);
const READ_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Victim {
    node: u16,
    group: u64,
    tables: PathBuf,
    pairs: Vec<(String, Vec<u8>)>,
    /// The bytes of the middle value that get the flipped bit.
    pattern: Vec<u8>,
    has_exited: bool,
}

pub(super) async fn step(context: &mut StepContext<'_>) -> Result<Step> {
    let (cluster, random) = (&mut *context.cluster, context.random);
    let client = cluster.client().await?;
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let mut victims = choose(cluster, &client, random).await?;
    if victims.len() < 2 || !RealDisk.exists(&victims[0].tables)? {
        return Ok(Step::Skipped("it needs fjall, and two groups with three voters".to_owned()));
    }
    for victim in &victims {
        Box::pin(victim.prepare(cluster, &client)).await?;
    }
    for victim in &victims {
        let flip = || async {
            ensure!(victim.flip(random)?, "no table of node {} has the value", victim.node);
            Ok(())
        };
        wait_for("a bit is flipped", READY, flip).await?;
    }
    Box::pin(supervise(cluster, &client, &mut victims, random)).await?;
    for (key, value) in victims.iter().flat_map(|victim| &victim.pairs) {
        let found = client.get(key.clone()).deadline(READY).await?.value;
        ensure!(found.is_some_and(|found| found == *value), "the write of {key} was lost");
        client.delete(key.clone()).deadline(READY).await?;
    }
    waits::idle(&client, MOVES_TIMEOUT).await?;
    let places = victims.iter().map(|it| format!("group {} on node {}", it.group, it.node));
    Ok(Step::Installed(places.collect::<Vec<_>>().join(", ")))
}

/// Chooses replicas that share neither a node nor a group.
async fn choose(cluster: &Cluster, client: &Client, random: &Random) -> Result<Vec<Victim>> {
    let (table, wanted) = (client.routes().await?, 2 + random.below(2) as usize);
    let groups = table.groups.iter().filter(|group| group.members.len() >= status::REPLICATION);
    let mut replicas: Vec<_> =
        groups.flat_map(|group| group.members.iter().map(move |it| (group.id, it.node))).collect();
    replicas.sort_by_cached_key(|_| random.u64());
    let mut victims: Vec<Victim> = Vec::new();
    for (group, node) in replicas {
        let node = u16::try_from(node.0)?;
        if victims.len() == wanted
            || victims.iter().any(|it| it.node == node || it.group == group.0)
        {
            continue;
        }
        let tag = table.key_in(&format!("corrupt-{}", random.u64()), |it| it.group == group);
        let tag = tag.context("a group has no shard")?;
        // Random values are stored uncompressed.
        let value = || (0..VALUE_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect();
        let pairs: Vec<(_, Vec<u8>)> =
            (0..KEYS).map(|index| (format!("{{{tag}}}/{index}"), value())).collect();
        // The compressor may replace the ends of a value by references.
        let at = VALUE_BYTES / 4 + random.below(VALUE_BYTES as u64 / 2) as usize;
        let pattern = pairs[KEYS / 2].1[at..at + PATTERN_BYTES].to_vec();
        let tables = cluster.data_dir(node).join("engine-fjall/keyspaces/1/tables");
        victims.push(Victim { node, group: group.0, tables, pairs, pattern, has_exited: false });
    }
    Ok(victims)
}

/// Restarts the victims that exit, until all have healed.
async fn supervise(
    cluster: &mut Cluster,
    client: &Client,
    victims: &mut [Victim],
    random: &Random,
) -> Result<()> {
    let deadline = Instant::now() + HEAL_TIMEOUT;
    loop {
        let mut healed = Ok(());
        for victim in &mut *victims {
            let node = victim.node;
            if let Some(exit) = cluster.exit_status(node)? {
                ensure!(exit.code() == Some(1), "node {node} exited with {exit}");
                victim.has_exited = true;
                cluster.start_node(node)?;
            }
            if !victim.has_exited && matches!(cluster.metric(node, FINDINGS).await, Ok(0)) {
                // A compaction may have copied the block just before the flip.
                victim.flip(random)?;
            }
            let serves = Box::pin(victim.serves(client)).await?;
            if healed.is_ok() {
                healed = Box::pin(victim.ensure_healed(cluster, client, serves)).await;
            }
        }
        if healed.is_ok() || Instant::now() >= deadline {
            return healed.with_context(|| format!("not healed after {HEAL_TIMEOUT:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Victim {
    /// Writes the keys, and restarts the node, which moves them into a table. The node then has no old findings, and
    /// checks its tables often until its next start.
    async fn prepare(&self, cluster: &mut Cluster, client: &Client) -> Result<()> {
        for (key, value) in &self.pairs {
            client.put(key.clone(), value.clone()).deadline(READY).await?;
        }
        let last = client.get(self.pairs[KEYS - 1].0.clone()).strict(true);
        last.from_node(NodeId(self.node.into())).deadline(READY).await?;
        cluster.stop(self.node).await?;
        let findings = cluster.data_dir(self.node).join("corruption");
        if RealDisk.exists(&findings)? {
            RealDisk.remove_file(&findings)?;
        }
        let program = cluster.program().to_owned();
        cluster.set_program(self.node, &program, &["--verify-every=1s"]);
        cluster.start_node(self.node)?;
        cluster.set_program(self.node, &program, &[]);
        waits::back(client, self.node).await
    }

    /// Flips a bit of the pattern in each table that has it. Returns whether there was one.
    fn flip(&self, random: &Random) -> Result<bool> {
        let mut is_flipped = false;
        for name in RealDisk.list(&self.tables)? {
            // A compaction may delete a table at any time.
            let path = self.tables.join(name);
            let Ok(file) = RealDisk.open(&path, Open::Write) else { continue };
            let Ok(bytes) = read_file(&RealDisk, &path, u64::MAX) else { continue };
            if let Some(at) = bytes.windows(PATTERN_BYTES).position(|it| it == self.pattern) {
                file.write_all_at(&[bytes[at] ^ (1 << random.below(8))], at as u64)?;
                is_flipped = true;
            }
        }
        Ok(is_flipped)
    }

    /// Reads the keys from the node's own replica. Returns `false` if it rejects one, and fails if one is wrong.
    async fn serves(&self, client: &Client) -> Result<bool> {
        let mut serves = true;
        for (key, value) in &self.pairs {
            let read = client.get(key.clone()).consistency(Consistency::Any);
            match read.from_node(NodeId(self.node.into())).deadline(READ_TIMEOUT).await {
                Ok(found) => ensure!(
                    found.value.is_some_and(|found| found == *value),
                    "node {} returned a wrong value or none for {key}",
                    self.node
                ),
                Err(_) => serves = false,
            }
        }
        Ok(serves)
    }

    async fn ensure_healed(&self, cluster: &Cluster, client: &Client, serves: bool) -> Result<()> {
        let node = self.node;
        ensure!(cluster.metric(node, FINDINGS).await? > 0, "node {node} reports no corruption");
        ensure!(self.has_exited, "node {node} has not exited to mend its table");
        let status = client.status(false).await?;
        status::ensure_no_moves(&status)?;
        let assigned = status::assigned(&status, node)?;
        let missing = &assigned - &status::open(&status, node);
        ensure!(missing.is_empty(), "node {node} has not opened {missing:?} (group, replica)");
        // The manager may have put the new replica on another node.
        let has_moved = assigned.iter().all(|(group, _)| *group != self.group);
        ensure!(serves || has_moved, "node {node} still rejects reads");
        let kept = cluster.metric(node, "annulus_damaged_copy_bytes").await?;
        ensure!(kept == 0, "node {node} still keeps its corrupt table");
        Ok(())
    }
}
