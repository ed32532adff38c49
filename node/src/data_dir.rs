//! The data directory: its identity and the files in it.

pub(crate) mod ballast;
pub(crate) mod boots;
pub(crate) mod corruption;
pub(crate) mod crashes;
pub(crate) mod identity;
pub(crate) mod last_backup;
pub(crate) mod log_report;
pub(crate) mod plans;
pub(crate) mod records;
pub(crate) mod stores;
