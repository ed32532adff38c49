//! Selects an engine by name.
//!
//! The names appear in configuration and must not change. Engines cannot read each other's directories, so a node that
//! switches engines starts with an empty directory and rebuilds it.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;

use annulus_types::DiskReserve;

use crate::fjall::{FjallEngine, FjallOptions};
use crate::memory::MemoryEngine;
use crate::sled::{SledEngine, SledOptions};
use crate::{Engine, EngineError};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// The default. It has passed every crash test so far.
    #[default]
    Fjall,
    /// Optional. Its files are treated only as a cache; see [`crate::sled`] for the reasons.
    Sled,
    /// For tests and the simulation.
    Memory,
}

impl EngineKind {
    pub const ALL: [Self; 3] = [Self::Fjall, Self::Sled, Self::Memory];

    /// The name used in configuration and on `/metrics`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            Self::Sled => "sled",
            Self::Memory => "memory",
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown engine {0:?}; expected fjall, sled or memory")]
pub struct UnknownEngine(pub String);

impl FromStr for EngineKind {
    type Err = UnknownEngine;

    fn from_str(text: &str) -> Result<Self, UnknownEngine> {
        let found = Self::ALL.into_iter().find(|kind| kind.name() == text);
        found.ok_or_else(|| UnknownEngine(text.to_owned()))
    }
}

/// The default memory budget for an engine's caches and unflushed rows, in bytes.
pub const DEFAULT_MEMORY_BYTES: u64 = 256 << 20;

/// The memory that an engine may use, and the disk space that its node keeps free.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// The approximate budget for caches and unflushed rows.
    pub memory_bytes: u64,
    pub reserve: DiskReserve,
}

impl Default for Resources {
    fn default() -> Self {
        Self { memory_bytes: DEFAULT_MEMORY_BYTES, reserve: DiskReserve::DEFAULT }
    }
}

/// Opens or creates the engine in `dir`. The memory engine starts empty, and ignores both `dir` and `resources`.
///
/// # Errors
/// [`EngineError::DoesNotOpen`] if the directory is corrupt, including when the engine panics while opening.
/// [`EngineError::Failed`] if the directory is locked or on an environment error such as a full disk.
pub fn open(
    kind: EngineKind,
    dir: &Path,
    resources: Resources,
) -> Result<Arc<dyn Engine>, EngineError> {
    let Resources { memory_bytes, reserve } = resources;
    Ok(match kind {
        EngineKind::Fjall => {
            let options = FjallOptions { reserve, ..FjallOptions::within(memory_bytes) };
            Arc::new(FjallEngine::open(dir, options)?)
        }
        EngineKind::Sled => {
            // sled uses far more memory than the size of its cache.
            let options = SledOptions { cache_bytes: memory_bytes / 2, ..SledOptions::default() };
            Arc::new(SledEngine::open(dir, options)?)
        }
        EngineKind::Memory => Arc::new(MemoryEngine::new()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_names_round_trip_and_are_case_sensitive() {
        for kind in EngineKind::ALL {
            assert_eq!(kind.to_string().parse::<EngineKind>(), Ok(kind));
        }
        let refused = "Fjall".parse::<EngineKind>();
        assert_eq!(refused, Err(UnknownEngine("Fjall".to_owned())));
    }
}
