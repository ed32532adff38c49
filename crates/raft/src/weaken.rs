//! The safety rules that tests of this crate can turn off: see [`annulus_runtime::weakened`].

/// A rule that a test can turn off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// R1 a: credit a confirm with the present moment instead of its frame's send time.
    CreditReplyTime,
    /// R1 a: ask for no promise before the answer.
    AwaitDisks,
    /// R1 a: promise before openraft has judged the frame.
    PromiseUnasked,
    /// R1 c: do not latch when another's vote is saved.
    NoLatchOnVote,
    /// R1 b: keep counting the voters of an older membership.
    IgnoreMembership,
    /// R1 d: let confirms of any vote release a strict read.
    AnyVoteConfirms,
    /// R1 e: confirm a heartbeat although a transfer's vote request may end the promise.
    ConfirmDuringTransfer,
    /// H3, R1 c: do not latch before a transfer.
    NoLatchOnTransfer,
    /// R2: do not wait for what followers were told.
    IgnorePublished,
    /// H3: pay no attention to a leader that says that it resigned.
    IgnoreResignation,
    /// openraft restores a leader after a restart.
    LeaderRestore,
    /// N3: vote at once after a restart.
    NoQuarantine,
    /// W9: propose although no majority is known to follow.
    ProposeWithShutGate,
    /// W5: propose a time entry only when something is due.
    NoTimeSteps,
    /// L7: leave a log that ends below the engine as it is.
    KeepLogBelowApplied,
    /// L7: give up the log before what the engine holds instead is durable.
    ResetBeforeDurable,
    /// N1, N2: obey frames of other clusters and for former replicas, whoever sends them.
    TrustEveryFrame,
    /// N1: remember nothing of other nodes.
    ForgetLives,
    /// R1 d: a follower reads when it was told how far to apply, not when it has.
    ReadBeforeApplied,
    /// R4: answer a poll with whatever is applied, gate or not.
    PollWithoutGate,
    /// H6: change whatever membership is in force.
    AnyMembership,
    /// H2: send a seeded replica what it holds already.
    ForgetSeeds,
    /// H4: destroy a replica because somebody says so.
    DestroyWithoutProof,
    /// H4: take whatever the engine holds of a group for the state of its next replica.
    KeepRemains,
    /// E5: read the engine for a digest as it is by then.
    LateDigest,
    /// E1: take what is applied for durable.
    CutWithoutCheckpoint,
}

annulus_runtime::weakened!();
