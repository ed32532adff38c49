//! The load generator of [`annulus_load`], under its released name.

pub use annulus_load::*;
