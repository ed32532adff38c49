//! Crate-level tests: vectors from an independent implementation, golden scripts and property tests.

mod properties;
mod scripts;
mod vectors;
