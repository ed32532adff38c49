//! Crate-level tests: vectors from an independent implementation, golden scripts and property tests.

mod leader_zones;
mod properties;
mod scripts;
mod vectors;
