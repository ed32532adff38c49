//! Describes the moves that wait for disk space, for findings and for the commands that report on moves.

use std::collections::BTreeSet;

use annulus_proto::v1;
use annulus_text::units::{counted, human_bytes};
use serde::Serialize;

use crate::text::join_with_and;

/// The remedies for moves that wait for disk space.
pub const ADD_SPACE: &str = "Enlarge those disks, remove other programs' files from them, or start another node with \
    `--join`. The moves then start by themselves.";

/// The purpose of a move that waits for disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Purpose {
    Repair,
    Drain,
    Rebalance,
}

impl Purpose {
    pub const ALL: [Self; 3] = [Self::Repair, Self::Drain, Self::Rebalance];

    #[must_use]
    pub fn of(shortage: &v1::SpaceShortage) -> Self {
        match shortage.priority {
            0 => Self::Repair,
            1 => Self::Drain,
            _ => Self::Rebalance,
        }
    }

    /// Says in one sentence how much space the moves with this purpose lack. `None` if none of them waits.
    #[must_use]
    pub fn describe(self, shortages: &[v1::SpaceShortage]) -> Option<String> {
        let mut groups = BTreeSet::<u64>::new();
        let mut lacks = Vec::new();
        for shortage in shortages.iter().filter(|shortage| Self::of(shortage) == self) {
            groups.extend(&shortage.groups);
            lacks.push(format!(
                "node {} lacks {}",
                shortage.node,
                human_bytes(shortage.missing_bytes)
            ));
        }
        if lacks.is_empty() {
            return None;
        }
        let work = match self {
            Self::Repair => "repair",
            Self::Drain => "drain",
            Self::Rebalance => "rebalancing",
        };
        let groups = counted(groups.len() as u64, "group");
        Some(format!("The {work} of {groups} waits for disk space: {}.", join_with_and(&lacks)))
    }
}
