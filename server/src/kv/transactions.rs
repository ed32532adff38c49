//! Transactions across tokens: two-phase commit with replicated locks.
//!
//! A *participant* is a token, which no split or move divides. The *home* is the token of the first written key, and
//! its leader coordinates:
//!
//! 1. `Prepare` checks the guards of each other participant, and locks it with an intent.
//! 2. `Decide` applies the home's part and stores a commit record. This is the commit point.
//! 3. `Finish` applies the writes of each intent. Only then is the caller answered (T4).
//! 4. `Forget` deletes the record.
//!
//! `coordinator` runs the attempts of a `commit` or an `atomic_read`, and `steps` reaches the participants. If a
//! coordinator fails, the `resolver` finishes what it has left behind.

mod atomic_read;
mod commit;
mod coordinator;
mod resolver;
mod steps;

pub use self::resolver::resolve_transactions;
