//! Cluster tests of peer links and message validation.

mod boot_history;
mod commit_index;
mod idle;
mod later_commit;
mod ping_replies;
mod plain;
mod timeouts;
mod validation;
