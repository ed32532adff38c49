//! The gateway's own limits, as listed in `docs/operations/limits.md`.

use std::time::Duration;

const KIB: usize = 1024;
const MIB: usize = KIB * KIB;

pub const DATABASES: i64 = 16;
/// Leaves room for the longest database prefix.
pub const KEY_BYTES: usize = annulus_types::limits::KEY_BYTES - "redis/15/".len();
pub const REQUEST_BYTES: usize = 8 * MIB;
/// For an inline request, and for any request before a required `AUTH`.
pub const SMALL_REQUEST_BYTES: usize = 64 * KIB;
pub const REQUEST_ARGS: usize = 100_000;
/// Of a job, which can read 3 MiB.
pub const REPLY_BYTES: usize = 4 * MIB;
/// Of `KEYS`, and of `MGET` outside a block or script.
pub const LARGE_REPLY_BYTES: usize = 16 * MIB;
/// The reads beyond the limits of one atomic read that run at a time.
pub const LARGE_READS: usize = 8;
/// After this time, a command that is divided into calls starts no more of them.
pub const LARGE_COMMAND_TIME: Duration = Duration::from_secs(30);
/// The keys that one `SCAN` reads ahead, and those that the gateway keeps for all unfinished iterations.
pub const LISTING_BYTES: usize = 8 * MIB;
pub const KEPT_LISTING_BYTES: usize = 32 * MIB;
pub const QUEUED_COMMANDS: usize = 10_000;
/// Of `CLIENT`, `COMMAND` and `INFO` in one block, whose replies arise too late to count towards its limit.
pub const QUEUED_CONNECTION_COMMANDS: usize = 16;
/// The room that a connection has for the replies of its running commands.
pub const RUNNING_REPLY_BYTES: usize = 128 * MIB;
/// A connection stops taking requests while it has this much to send.
pub const UNSENT_BYTES: usize = 32 * MIB;
pub const UNSENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection that holds at most this much is never slowed down for memory.
pub const SMALL_HOLDING_BYTES: usize = 64 * KIB;
/// A large request that takes longer to arrive goes on, but no longer makes others wait.
pub const TURN_TIME: Duration = Duration::from_secs(1);
/// How long a job may keep losing to other writers, or wait for its turn.
pub const RETRY_TIME: Duration = Duration::from_secs(5);
pub const GLOB_BYTES: usize = KIB;
pub const CLIENT_NAME_BYTES: usize = KIB;
pub const TOKENS: usize = 256;

/// Compiling cannot be interrupted, and can take quadratic time.
pub const SCRIPT_BYTES: usize = 64 * KIB;
pub const SCRIPT_CACHE_BYTES: usize = 32 * MIB;
pub const SCRIPT_MEMORY_BYTES: usize = 32 * MIB;
pub const SCRIPT_INSTRUCTIONS: u32 = 20_000_000;
pub const SCRIPT_TIME: Duration = Duration::from_secs(2);
pub const SCRIPT_REPLY_DEPTH: usize = 32;
pub const SCRIPT_THREADS: usize = 8;
/// Keeps one connection from taking all threads.
pub const SCRIPT_THREADS_PER_CONNECTION: usize = 2;
pub const LUA_PATTERN_BYTES: usize = KIB;
