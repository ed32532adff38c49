//! Reads a command's input from standard input or a file.
//!
//! This happens before the timeout starts: `--timeout` limits time spent on the cluster, not on slow input.

use std::io::IsTerminal;
use std::path::Path;

use annulus_client::Error;
use bytes::Bytes;

use crate::args::{Action, Input};
use crate::values::{read_file, read_stdin};

/// The largest value size that a cluster can be configured for. Reading stops there.
const MAX_VALUE_BYTES: u64 = 8 * 1024 * 1024;

/// Four times the batch size limit, so that the largest batch fits in any encoding.
const MAX_BATCH_FILE_BYTES: u64 = 32 * 1024 * 1024;

/// Reads the command's input, if it takes any. Fails with `BadRequest` if the input is unreadable or too large.
pub async fn read(action: &Action) -> Result<Option<Bytes>, Error> {
    let (field, max_bytes) = match action.properties().input {
        Some(Input::Value) => ("value", MAX_VALUE_BYTES),
        Some(Input::File(path)) if path == Path::new("-") => ("file", MAX_BATCH_FILE_BYTES),
        Some(Input::File(path)) => {
            return read_file("file", path, MAX_BATCH_FILE_BYTES).await.map(Some);
        }
        None => return Ok(None),
    };
    if std::io::stdin().is_terminal() {
        eprintln!("reading the {field} from the terminal; press Ctrl-D on an empty line to finish");
    }
    read_stdin(field, max_bytes).await.map(Some)
}
