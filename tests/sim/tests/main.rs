//! Tests that run the simulation. They share one binary, because each binary must link the whole server again.

mod network;
mod replay;
mod traces;
