//! The keys under `annulus/`, in which restores, mirrors and the autoscaler keep their state.
//!
//! They are ordinary keys in users' clusters, and other releases read them, so their names must not change.

/// Every reserved key starts with this prefix. No quota may overlap with it.
pub const RESERVED_PREFIX: &str = "annulus/";

/// A key that exists while a restore replaces the cluster's data. A cut that has it is not backed up.
pub const RESTORE_MARKER: &[u8] = b"annulus/restore-in-progress";

/// The prefix of a standby's keys, apart from its restore marker.
const STANDBY_KEYS: &[u8] = b"annulus/{standby}/";
/// A key that replaces the restore marker when a standby is promoted. It is never copied to another cluster.
pub const PROMOTED_KEY: &[u8] = b"annulus/{standby}/promoted";

/// The prefix of the keys in which mirrors keep their state in the target. The tag makes their scan a single call.
pub const MIRROR_MARKERS: &[u8] = b"annulus/{mirror}/";

/// The prefix of the autoscaler's keys.
pub const AUTOSCALER_KEYS: &[u8] = b"annulus/{autoscale}/";
/// The lock that the active autoscaler holds.
pub const AUTOSCALER_LOCK_KEY: &str = "annulus/{autoscale}/lock";
/// The autoscaler's current step.
pub const AUTOSCALER_STEP_KEY: &str = "annulus/{autoscale}/step";

/// The prefixes of the keys that belong to one cluster.
pub const LOCAL_PREFIXES: [&[u8]; 3] = [MIRROR_MARKERS, AUTOSCALER_KEYS, STANDBY_KEYS];

/// Starts the restore marker of a standby. The line continues with the Unix time of the last complete mark in
/// milliseconds, or with 0 during the first copy. Other releases compare this string.
pub const STANDBY_PREFIX: &str = "standby ";

/// Returns the time in the first line of a restore marker, or `None` if the marker is not that of a standby.
#[must_use]
pub fn standby_as_of_ms(marker: &[u8]) -> Option<u64> {
    let rest = marker.strip_prefix(STANDBY_PREFIX.as_bytes())?;
    str::from_utf8(rest.split(|byte| *byte == b'\n').next()?).ok()?.parse().ok()
}
