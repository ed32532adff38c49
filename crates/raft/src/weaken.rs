//! The safety rules that this crate's tests can disable; see [`annulus_runtime::weakened`].

/// A safety rule to disable. Each variant describes the unsafe behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// R1 a: credit a confirmation with its arrival time instead of the frame's send time.
    CreditReplyTime,
    /// R1 a: extend the lease only with full heartbeat replies, which wait for the follower's disk.
    AwaitDisks,
    /// R1 a: send a vote promise before openraft has accepted the heartbeat.
    PromiseBeforeAccept,
    /// R1 c: keep the lease after voting for another candidate.
    NoRevokeOnVote,
    /// R1 b: keep counting the voters of an older membership.
    IgnoreMembership,
    /// R1 d: count heartbeat confirmations from any term for a strict read.
    AnyVoteConfirms,
    /// R1 e: confirm a heartbeat during a pending leadership transfer, and rely on openraft to keep the promise.
    ConfirmDuringTransfer,
    /// H3, R1 c: keep the lease during a leadership transfer.
    NoRevokeOnTransfer,
    /// R2: read without waiting for the commit index sent to followers.
    IgnorePublished,
    /// H3: ignore a leader's resignation.
    IgnoreResignation,
    /// N3: do not wait after a restart, and rely on openraft to renew the vote promise.
    NoQuarantine,
    /// W9: propose without a valid lease.
    ProposeWithoutLease,
    /// W5: advance an idle group's clock only when something expires, not periodically.
    NoTimeSteps,
    /// W5: let a new leader's clock start at the last applied time, which loses the time since then.
    ClockStopsBetweenLeaders,
    /// L7: do not reset a log that ends before the applied entry.
    KeepLogBelowApplied,
    /// L7: reset the log before the engine is synced.
    ResetBeforeDurable,
    /// L10: send and accept an append whose commit index is from a later leadership than its vote.
    AnyCommit,
    /// N1, N2: accept frames without checking cluster, sender or receiver.
    TrustEveryFrame,
    /// N1: do not remember the boot counts and log positions of other nodes.
    ForgetBootHistory,
    /// R1 d: let a follower read before it has applied the read index.
    ReadBeforeApplied,
    /// R4: give followers a read index without holding a valid lease.
    PollWithoutLease,
    /// H6: change the membership without checking the expected index.
    AnyMembership,
    /// H2: resend log entries that a new replica already got with its initial snapshot.
    ForgetSeeds,
    /// H4: destroy a replica without proof of its removal.
    DestroyWithoutProof,
    /// H4: let a new replica inherit its predecessor's rows.
    KeepOldRows,
    /// E5: compute a digest from a later state than that of its entry.
    LateDigest,
    /// E7: let a distrusted leader acknowledge writes.
    DistrustedWrites,
    /// E1: take checkpoints without syncing the engine.
    PurgeWithoutCheckpoint,
    /// R6: keep proposing during a hold.
    CutWithoutHold,
    /// R6: capture a group although its hold has lapsed.
    CutAfterLapse,
    /// R6: capture a group without a proof of leadership.
    CutWithoutGrant,
    /// R6: capture a group under another leadership than the one that was held.
    CutUnderAnyLeader,
    /// R7: confirm the hold of a snapshot while an entry is in flight.
    HoldWithEntryInFlight,
    /// S1: apply a split without validating it.
    SplitUnchecked,
    /// S2, M7: create a child's log before its base state is durable.
    ChildBeforeDurable,
    /// S3, M7: write a child's base state even if the node has had that child before.
    ChildCreatedAgain,
    /// S4: propose a split although a voter lacks part of the log.
    SplitWithoutAllVoters,
    /// S4: change the membership before a majority has a checkpoint after the last split.
    ChangeBeforeCheckpoint,
    /// S4: count the checkpoint of a replica that has skipped a split.
    SkippedSplitCounts,
    /// S5: do not create the child's replica on a node that skipped the split.
    ForgetSkippedChild,
    /// M1: propose a seal although a voter lacks part of a log.
    MergeWithoutAllVoters,
    /// M1: apply a seal without validating it.
    SealUnchecked,
    /// M2: let a sealed group create shards.
    SealedCreatesShards,
    /// M3: build no child if the second group does not join.
    NoChildAfterAbort,
    /// M4: append nothing to the second group after giving up.
    NoBlankEntry,
    /// M5: take a lost replica of the second group for an abort.
    LossAborts,
    /// M6: change the members of a sealed group.
    SealedChangesMembers,
    /// M6: purge a seal from the log.
    PurgeSeal,
    /// M8: never open an empty replica of the child.
    NoEmptyChild,
    /// M8: open an empty replica as soon as the child exists on another node.
    EmptyChildTooEarly,
    /// M9: destroy the sources as soon as the child is open.
    RetireBeforeSettled,
}

annulus_runtime::weakened!();
