//! Text that people write and read: durations, sizes, the encodings of text files, tables, JSON lines and names.
//!
//! Nothing here performs I/O.

pub mod consistency;
pub mod decode;
pub mod error;
pub mod json;
pub mod names;
pub mod spelling;
pub mod table;
pub mod units;
