//! `annulus statefulset`: the steps of the Helm chart, whose image has no shell.
//!
//! A StatefulSet reuses its pod ordinals, but a cluster never reuses the id of a removed node. Pod `n` therefore runs
//! node `n + 1` at first, and moves on to the id 1,000 higher whenever its data directory is dead. Each id has its own
//! directory on the pod's volume, so nothing is deleted and no other state is needed. A pod with a new volume starts
//! over at its first id, and the manager's rejections lead it to the current one, with one restart each.

mod scale;
mod shrink;

use std::io;
use std::path::{Path, PathBuf};

use annulus_node::DataDir;
use annulus_runtime::{Disk, RealDisk};
use clap::{Args, Subcommand};

pub use self::scale::{ScaleArgs, scale};
pub use self::shrink::{Goal, ShrinkArgs, shrink};
use crate::config::Flags;

/// The limit on pods, and the distance between the successive node ids of one pod.
const MAX_PODS: u32 = 1_000;

#[derive(Debug, Subcommand)]
pub enum Step {
    /// Run the node of a pod, with an id and a data directory that follow from its ordinal
    Start(Box<StartArgs>),
    /// Before a scale-down: drain the nodes of the surplus pods, and wait until they are empty
    Drain(ShrinkArgs),
    /// After a scale-down: wait until the nodes of the surplus pods are down, and remove them
    Remove(ShrinkArgs),
    /// As the hook of `kvctl autoscale`: set the number of pods, deleting only drained ones
    Scale(ScaleArgs),
}

#[derive(Debug, Args)]
pub struct StartArgs {
    /// The pod's ordinal, from 0 to 999
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(..i64::from(MAX_PODS)))]
    #[arg(conflicts_with = "node_id")]
    ordinal: u32,
    /// The pod's volume; the data directory is DIR/node-ID
    #[arg(long, value_name = "DIR", conflicts_with = "data_dir")]
    volume: PathBuf,
    #[command(flatten)]
    flags: Flags,
}

impl StartArgs {
    /// Returns the flags of `annulus start`, with the pod's node id and data directory.
    pub fn into_flags(self) -> Result<Flags, String> {
        let (id, dir) = identity(&RealDisk, &self.volume, self.ordinal).map_err(|error| {
            format!("cannot read the volume {}: {error}", self.volume.display())
        })?;
        Ok(Flags { node_id: Some(id), data_dir: Some(dir), ..self.flags })
    }
}

/// The pod's first node id whose data directory is not dead, and that directory.
fn identity(disk: &dyn Disk, volume: &Path, ordinal: u32) -> io::Result<(u32, PathBuf)> {
    let mut id = ordinal + 1;
    loop {
        let dir = volume.join(format!("node-{id}"));
        if !DataDir::is_dead(disk, &dir)? {
            return Ok((id, dir));
        }
        id += MAX_PODS;
    }
}

#[cfg(test)]
mod tests {
    use annulus_runtime::disk::{create_dir_durably, replace_file};

    use super::*;

    #[test]
    fn pod_keeps_its_node_id_until_the_data_directory_is_dead() {
        let volume = tempfile::tempdir().unwrap();
        let current = || identity(&RealDisk, volume.path(), 3).unwrap();
        for id in [4, 1_004, 2_004] {
            let dir = volume.path().join(format!("node-{id}"));
            assert_eq!(current(), (id, dir.clone()));
            create_dir_durably(&RealDisk, &dir).unwrap();
            assert_eq!(current(), (id, dir.clone()));
            replace_file(&RealDisk, &dir, "dead", b"removed").unwrap();
        }
    }
}
