//! Compiles and controls `preload/slow_reads.c`, which delays the table reads of one store's servers.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use super::compile_library;

const SOURCE: &str = include_str!("../../../preload/slow_reads.c");
// The layout of `struct control`.
const DELAY_OFFSET: u64 = 0;
const PROCESSES_OFFSET: u64 = 8;
const READS_OFFSET: u64 = 16;
const CONTROL_BYTES: u64 = 32;

pub struct SlowReads {
    /// The environment variables that load the library.
    pub variables: [(&'static str, PathBuf); 2],
    control: File,
}

impl SlowReads {
    /// Compiles the library into `dir`. The delay is off at first.
    pub fn compile(dir: &Path) -> Result<Self> {
        let library = compile_library(dir, "slow_reads", SOURCE)?;
        let path = dir.join("control");
        let control = File::create_new(&path)?;
        control.set_len(CONTROL_BYTES)?;
        Ok(Self { variables: [("LD_PRELOAD", library), ("SLOW_READS", path)], control })
    }

    pub fn set_delay(&self, delay: Duration) -> Result<()> {
        let delay_us = u64::try_from(delay.as_micros())?;
        Ok(self.control.write_all_at(&delay_us.to_ne_bytes(), DELAY_OFFSET)?)
    }

    pub fn was_loaded(&self) -> Result<bool> {
        Ok(self.counter(PROCESSES_OFFSET)? > 0)
    }

    pub fn delayed_reads(&self) -> Result<u64> {
        self.counter(READS_OFFSET)
    }

    fn counter(&self, offset: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.control.read_exact_at(&mut bytes, offset)?;
        Ok(u64::from_ne_bytes(bytes))
    }
}
