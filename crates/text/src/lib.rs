//! Text that people write and read: durations, sizes, the encodings of text files, tables, JSON lines, names and
//! transactions.
//!
//! Nothing here performs I/O.

pub mod consistency;
pub mod decode;
pub mod encoding;
pub mod error;
pub mod json;
pub mod names;
pub mod receipt;
pub mod spelling;
pub mod steps;
pub mod table;
pub mod txn;
pub mod units;
