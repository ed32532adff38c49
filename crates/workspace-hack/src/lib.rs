//! Gives the tests of every package the same features of all dependencies, so that they share one build.
//!
//! Cargo resolves features for the packages that a command selects, and compiles a crate again for each different set.
//! This package has no code. It depends on every external crate that the workspace uses, and every other package has
//! it as a dev-dependency. It therefore affects neither the released binaries nor the programs that use our libraries.
//!
//! `cargo xtask deps` reports a crate or feature that is missing from the manifest.
