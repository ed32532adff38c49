//! Jepsen-style testing: runs real node processes, injects faults, and checks what the clients observed.
//!
//! A run has independent parts. *Nodes* are child processes that can be paused and killed ([`process`]), or partitioned
//! at a [`proxy`]. A [`nemesis`] decides which fault hits which node, and when. *Clients* send operations
//! ([`workloads`]) and record each invocation and response ([`history`], [`journal`]). *Checkers* are pure functions
//! over that record ([`checkers`]), and are themselves tested against histories with known verdicts. A [`run`] ties
//! these parts together and ends with a [`report`]. `docs/harness.md` is the user's manual.
//!
//! A *scenario* tests one situation and prints measurements (`scenarios`). Scenarios share one load engine, which
//! verifies every reply (`load`). They and the nemeses share one fault kit (`faults`).
//!
//! # Rules that make a verdict trustworthy
//! - An operation counts as *failed* only if it definitely was not and will not be applied (W4). After any other error
//!   the outcome is *unknown*: the operation may take effect at any later time, or never. A client that guesses here
//!   invalidates every checker.
//! - A check passes only with proof. An abandoned search, a process that did not exit or an incomplete history fails
//!   the run.
//! - Tests wait for conditions instead of sleeping. [`process::wait_until`] takes a deadline and a description of the
//!   condition.
//! - Every run keeps its history and report, and a failed one also its data and logs.
//!
//! The harness treats nodes as black boxes. It uses only the client libraries, the command line and the operating
//! system.

pub mod checkers;
mod client_tasks;
pub mod cluster;
pub mod command;
mod event_log;
mod faults;
pub mod flood;
mod gateways;
pub mod history;
mod http;
pub mod journal;
pub mod load;
mod metrics;
pub mod nemesis;
pub mod network;
mod owners;
pub mod process;
mod program;
pub mod proxy;
pub mod python;
pub mod report;
pub mod run;
mod scenarios;
pub mod secure;
pub mod unsynced;
pub mod workloads;
