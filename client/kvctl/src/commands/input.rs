//! Reads a command's input, from standard input or a file, before its time begins: `--timeout` is for the
//! cluster, and the input may take as long as it needs.

use std::io::IsTerminal;
use std::path::Path;

use annulus_client::Error;
use bytes::Bytes;

use crate::args::{Action, Input};
use crate::values::{read_file, read_stdin};

/// The largest value that any cluster can be set up for, bytes: more is not even read.
const VALUE_BYTES_MOST: u64 = 8 * 1024 * 1024;

/// The largest file of a batch, bytes: four times what a batch may hold, so that the largest batch fits in
/// however it is written.
const BATCH_BYTES_MOST: u64 = 32 * 1024 * 1024;

/// The input of the command; `None` when it takes none.
///
/// # Errors
/// `BadRequest` when it cannot be read or is too long.
pub async fn read(action: &Action) -> Result<Option<Bytes>, Error> {
    let (field, bytes_most) = match action.properties().input {
        Some(Input::Value) => ("value", VALUE_BYTES_MOST),
        Some(Input::File(path)) if path == Path::new("-") => ("file", BATCH_BYTES_MOST),
        Some(Input::File(path)) => {
            return read_file("file", path, BATCH_BYTES_MOST).await.map(Some);
        }
        None => return Ok(None),
    };
    if std::io::stdin().is_terminal() {
        eprintln!("reading the {field} from the terminal; Ctrl-D at the start of a line ends it");
    }
    read_stdin(field, bytes_most).await.map(Some)
}
