//! Process exit codes.

/// Success.
pub const DONE: u8 = 0;
/// A negative result, such as a missing key or a failed condition.
pub const NO: u8 = 1;
/// The command line or request is invalid.
pub const USAGE: u8 = 2;
/// Unavailable, out of space or timed out; nothing was applied.
pub const UNAVAILABLE: u8 = 3;
/// The outcome is unknown.
pub const UNKNOWN: u8 = 4;
/// Permission denied, or a failed TLS handshake.
pub const DENIED: u8 = 5;
