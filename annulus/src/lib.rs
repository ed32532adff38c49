//! The `annulus` binary as a library.
//!
//! `main.rs` only calls [`cli`], which runs a node or dispatches to a subcommand. [`dev`] and [`demo`] share the local
//! multi-process [`cluster`].

// Must come first, because the other modules use its macros.
#[macro_use]
mod out;

mod allocator;
mod certs;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod debug;
pub mod demo;
pub mod dev;
pub mod init;
pub mod logs;
mod redis;
#[cfg(test)]
mod reference;
mod statefulset;
mod stderr;
mod traces;
