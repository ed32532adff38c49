//! Every version supports what earlier releases offered, and opens the data that they wrote.
//!
//! The lists in `testdata/released` have a line for each thing that programs may rely on ([`offers`]).
//! `surface` compares those that the binary knows of itself: command lines, settings, the protocol. `data`
//! opens copies of data folders that released binaries left behind, in real processes. On one of these
//! clusters `output` compares the fields of the JSON that commands print and the names of the metrics, and
//! `library` is a program written for release 0.1.1. `library_0_1_4` and its successors use what later
//! releases added. `version` checks how a build names itself.
//!
//! A release adds what is new to the lists, with `UPDATE=1 cargo test -p annulus --test released`, and a data
//! folder (see [`data`]). Nothing else changes them.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod chart;
mod data;
mod library;
mod library_0_1_4;
mod library_0_1_5;
mod library_0_1_6;
mod library_0_1_7;
mod offers;
mod output;
mod surface;
mod version;
