//! The commands. Each defines its own arguments and help text, and none imports the top-level parser.
//!
//! A command returns an [`Answer`](crate::output::Answer) or an error instead of printing its result. Each command has
//! one part that queries the cluster and a pure part that formats the result, so the output can be tested without a
//! cluster. Argument structs have no doc comments, because clap would print them as the command's help.
//!
//! To add a data command, copy [`incr`]. Then declare the module here, add a variant to `Action` in `cli.rs`, and fill in
//! the two matches that no longer compile, in `properties.rs` and `dispatch.rs`.

mod admin;
pub mod append;
pub mod auth;
pub mod autoscale;
pub mod backup;
pub mod batch;
pub mod bench;
mod can_stop;
pub mod change;
pub mod completions;
pub mod delete;
pub mod doctor;
pub mod elect;
pub mod expire;
pub mod explain;
pub mod export;
pub mod get;
mod growth;
pub mod hot;
pub mod import;
pub mod incr;
pub mod leader;
pub mod lease;
pub mod lock;
mod lock_status;
pub mod manager;
pub mod mirror;
pub mod moves;
pub mod node;
mod observe;
pub mod op;
mod plan;
pub mod put;
pub mod quota;
pub mod rebalance;
pub mod recover;
pub mod restore;
pub mod ring;
pub mod scan;
pub mod settings;
pub mod shortages;
pub mod slow_nodes;
pub mod status;
pub mod txn;
pub mod unlock;
pub mod upgrade;
pub mod verify;
pub mod version;
mod wait;
pub mod watch;
pub mod what_if;
