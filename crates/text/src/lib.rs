//! Text that people write and read: durations, sizes and the encodings of text files.

pub mod decode;
pub mod units;
