//! Exports to standard output or a pipe, which cannot be resumed or taken back.
//!
//! If the scan fails, the stream ends with [`INCOMPLETE_MARK`], so that its reader fails too.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};

use super::checkpoint::{Progress, Target};
use super::rows::{Layout, Rows};
use crate::record::Record;

/// The quote is never closed, which is invalid in both JSON and CSV.
const INCOMPLETE_MARK: &[u8] = b"\"kvctl export failed, so this output is incomplete\n";

/// Marks standard output after a failure that precedes the scan. It would otherwise pass for the export of no keys.
pub fn mark_stdout() {
    if !io::stdout().is_terminal() {
        // The export fails in any case.
        let _ = io::stdout().write_all(INCOMPLETE_MARK);
    }
}

pub struct StreamTarget(Rows);

impl StreamTarget {
    pub fn open(file: File, layout: Layout) -> io::Result<Box<dyn Target>> {
        Ok(Box::new(Self(Rows::new(file, layout)?)))
    }
}

impl Target for StreamTarget {
    fn write(&mut self, record: &Record) -> io::Result<()> {
        self.0.write(record)
    }

    fn checkpoint(&mut self, _: &Progress) -> io::Result<()> {
        self.0.flush().map(drop)
    }

    fn abandon(&mut self, _: &Progress) -> io::Result<()> {
        self.0.flush()?.write_all(INCOMPLETE_MARK)
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        let file = self.0.flush()?;
        // Some file systems report a full disk only now.
        if file.metadata()?.is_file() { file.sync_data() } else { Ok(()) }
    }
}

/// The target of a dry run.
pub struct Discard;

impl Target for Discard {
    fn write(&mut self, _: &Record) -> io::Result<()> {
        Ok(())
    }

    fn checkpoint(&mut self, _: &Progress) -> io::Result<()> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        Ok(())
    }
}
