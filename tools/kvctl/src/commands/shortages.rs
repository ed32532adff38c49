//! JSON and text output for the moves that wait for disk space.

use annulus_health::{ADD_SPACE, Purpose};
use annulus_proto::v1;
use serde::Serialize;

/// The moves of one purpose that wait for disk space on one node.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ShortageView {
    pub purpose: Purpose,
    pub node: u32,
    pub groups: Vec<u64>,
    pub bytes: u64,
    pub missing_bytes: u64,
}

impl From<&v1::SpaceShortage> for ShortageView {
    fn from(shortage: &v1::SpaceShortage) -> Self {
        Self {
            purpose: Purpose::of(shortage),
            node: shortage.node,
            groups: shortage.groups.clone(),
            bytes: shortage.bytes,
            missing_bytes: shortage.missing_bytes,
        }
    }
}

/// Lines that say which moves wait, and how to help them. Empty if none waits.
pub fn text(shortages: &[v1::SpaceShortage]) -> String {
    if shortages.is_empty() {
        return String::new();
    }
    let lines: Vec<String> =
        Purpose::ALL.iter().filter_map(|purpose| purpose.describe(shortages)).collect();
    format!("{}\n{ADD_SPACE}\n", lines.join("\n"))
}
