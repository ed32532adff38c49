//! Tests of the `annulus` and `kvctl` binaries as real processes.
//!
//! All modules share one test binary, because each binary must compile and link the client and the harness again.
//! Tests of different modules therefore run at the same time. A test gets its own ports and directory from the harness,
//! and sets variables, limits and signals only for its child processes.
//!
//! Declare every new file here. `cargo xtask check` reports a test that no binary runs.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod access;
mod adopt;
mod advertised;
mod autoscale;
mod backup;
mod backup_cut;
mod backup_dest;
mod cache;
mod catch_up;
mod change_log;
mod console;
mod corruption;
mod delete_range;
mod doctor;
mod export;
mod first_hour;
mod foreign;
mod forwarding;
mod fresh_cluster;
mod growth;
mod harness;
mod health;
mod http_kv;
mod import_export;
mod init;
mod join;
mod kvctl_txn;
mod large_replies;
mod leases;
mod libraries;
mod listings;
mod lock_admin;
mod logging;
mod majority;
mod metrics;
mod mirror;
mod once;
mod pipeline;
mod policy;
mod put_many;
mod queue;
mod quotas;
mod recover;
mod redis;
mod request_ids;
mod request_memory;
mod restore;
mod scan;
mod shop;
mod sled;
mod smoke;
mod snapshots;
mod stock_grpc;
mod support;
mod test_server;
mod tls;
mod transactions;
mod tutorial;
mod upgrade;
mod usage;
mod watch;
