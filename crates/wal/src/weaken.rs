//! The safety rules that this crate's tests can disable; see [`annulus_runtime::weakened`].

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// L2: recovery trusts batches that are not known to be durable, instead of rewriting them.
    TrustPageCache,
    /// L2: all segments have the same salt.
    OneSalt,
    /// L3: every bad batch is discarded as torn.
    DiscardAnyBadBatch,
    /// L3: a bad batch not known to be durable counts as torn, even if all its sectors were written.
    DiscardWithoutProof,
    /// L3: a batch with an unwritten sector counts as torn, even if a later batch records it as durable.
    IgnoreMarks,
    /// L4: the hard state in a corrupt batch's manifest is ignored.
    IgnoreManifests,
    /// L6: new segments start without hard state.
    OmitHardState,
    /// Recovery resumes with the oldest format version, regardless of the versions it found.
    ForgetVersion,
    /// L9: operations are acknowledged before the sync.
    CompleteBeforeSync,
    /// N1: the durable position advances before the sync.
    PublishBeforeSync,
}

annulus_runtime::weakened!();
