//! The `annulus` binary as a library: the command line, a local cluster of real
//! processes, and the guided tour.
//!
//! [`dev`] starts several; [`demo`] shows them to a person.
//! `main.rs` only reads the command line ([`cli`]).

// First: the others print with its macros.
#[macro_use]
mod out;

mod allocator;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod debug;
pub mod demo;
pub mod dev;
pub mod init;
pub mod logs;
mod stderr;
