//! The `memory` setting: a size, or `auto` for a share of the memory that the process may use.
//!
//! `auto` takes half of what remains after 128 MiB. The process needs about 1.5 times its budget, and the page cache
//! gets the rest. The limit is read once, when the setting is parsed. Validation rejects an unknown or too low limit,
//! so a size from a flag still overrides `auto` in the file.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use annulus_text::units::{SizeError, human_bytes};

use super::units::ByteSize;

const MIB: u64 = 1 << 20;
/// With less memory, the caches are almost useless and large values do not fit into the queues.
const BUDGETS: RangeInclusive<u64> = 64 * MIB..=1 << 40;
/// The part of a process that does not shrink with its budget. The Helm chart adds the same amount to a pod's limit.
const OVERHEAD_BYTES: u64 = 128 * MIB;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Memory {
    Fixed(ByteSize),
    /// The limit in bytes and the name of its source, if they are known.
    Auto(Option<(u64, &'static str)>),
}

impl Memory {
    /// The budget of each of `nodes` processes that share the limit, or the reason why there is no valid one.
    pub(crate) fn per_node(self, nodes: u32) -> Result<ByteSize, String> {
        let (min, max) = (ByteSize(*BUDGETS.start()), ByteSize(*BUDGETS.end()));
        match self {
            Self::Fixed(size) if BUDGETS.contains(&size.0) => Ok(size),
            Self::Fixed(size) => Err(out_of_range(size.legible())),
            Self::Auto(None) => {
                Err("auto cannot read the machine's memory (/proc/meminfo) or a cgroup limit; set a size such as 2GiB"
                    .to_owned())
            }
            Self::Auto(Some((limit_bytes, source))) => {
                let half = (limit_bytes / u64::from(nodes)).saturating_sub(OVERHEAD_BYTES) / 2;
                if half < min.0 {
                    return Err(format!(
                        "auto needs at least {} per node, but {source} is {}; provide more memory, or set a size",
                        ByteSize(2 * min.0 + OVERHEAD_BYTES),
                        human_bytes(limit_bytes)
                    ));
                }
                Ok(ByteSize(half / MIB * MIB).min(max))
            }
        }
    }

    /// The node's budget. A setting that fails validation gets the minimum.
    pub(crate) fn budget(self) -> ByteSize {
        self.per_node(1).unwrap_or(ByteSize(*BUDGETS.start()))
    }

    /// Says which size `auto` stands for, and why. `None` for any other value.
    pub(crate) fn explain(self) -> Option<String> {
        let Self::Auto(Some((limit_bytes, source))) = self else { return None };
        let (budget, limit) = (self.per_node(1).ok()?, human_bytes(limit_bytes));
        Some(format!("memory auto is {budget}, because {source} is {limit}"))
    }
}

fn out_of_range(size: impl fmt::Display) -> String {
    let (min, max) = (ByteSize(*BUDGETS.start()), ByteSize(*BUDGETS.end()));
    format!("must be between {min} and {max}, got {size}")
}

impl FromStr for Memory {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.trim() == "auto" {
            return Ok(Self::Auto(annulus_node::MemoryBudget::limit()));
        }
        text.parse().map(Self::Fixed).map_err(|error| match error {
            SizeError::TooLarge => out_of_range(text),
            SizeError::Unclear(message) => message,
            SizeError::Malformed(_) => {
                format!("expected auto, or a size such as 2GiB or 10GB, got {text:?}")
            }
        })
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(size) => size.fmt(f),
            Self::Auto(_) => f.write_str("auto"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auto(limit_mib: u64) -> Memory {
        Memory::Auto(Some((limit_mib * MIB, "the limit")))
    }

    #[test]
    fn an_overflowing_size_is_out_of_range() {
        for text in ["99999999999999GiB", "18446744073709551616B", "99999999999999GB"] {
            let reason = format!("must be between 64MiB and 1024GiB, got {text}");
            assert_eq!(text.parse::<Memory>(), Err(reason));
        }
        for text in ["", "GiB", "half", "-1GiB"] {
            assert!(text.parse::<Memory>().unwrap_err().starts_with("expected auto"), "{text}");
        }
    }

    #[test]
    fn auto_budgets_fit_the_limit() {
        for (limit_mib, nodes, budget_mib) in [
            (256, 1, 64),
            (1_153, 1, 512),
            (8_192, 1, 4_032),
            (8_192, 3, 1_301),
            (4 << 20, 1, 1 << 20),
        ] {
            assert_eq!(auto(limit_mib).per_node(nodes), Ok(ByteSize(budget_mib * MIB)));
            let total_bytes = budget_mib * MIB * u64::from(nodes);
            assert_eq!(annulus_node::memory_shortage(total_bytes, Some(limit_mib * MIB)), None);
        }
        let explained = auto(8_192).explain().unwrap();
        assert_eq!(explained, "memory auto is 4032MiB, because the limit is 8.0 GiB");
    }

    #[test]
    fn auto_rejects_an_unknown_or_low_limit() {
        for (memory, nodes, part) in [
            (Memory::Auto(None), 1, "cannot read"),
            (auto(0), 1, "at least 256MiB"),
            (auto(255), 1, "the limit is 255.0 MiB"),
            (auto(767), 3, "at least 256MiB per node"),
        ] {
            let reason = memory.per_node(nodes).unwrap_err();
            assert!(reason.contains(part) && reason.contains("set a size"), "{reason}");
        }
    }
}
