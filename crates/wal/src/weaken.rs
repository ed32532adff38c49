//! The safety rules that this crate's tests can disable; see [`annulus_runtime::weakened`].

/// A way to break one safety rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weaken {
    /// L2: batches above the durable mark are trusted instead of rewritten.
    TrustPageCache,
    /// L2: all segments have the same salt.
    OneSalt,
    /// L3: every bad batch is discarded as torn.
    DiscardAnyBadBatch,
    /// L3: a bad batch above the durable mark counts as torn without checking its sector tags.
    DiscardWithoutProof,
    /// L3: a batch with an unwritten sector counts as torn even below the durable mark.
    IgnoreMarks,
    /// L4: the hard state in a corrupt batch's manifest is ignored.
    IgnoreManifests,
    /// L6: new segments start without hard state.
    OmitHardState,
    /// Recovery resumes with the oldest format version, regardless of the versions it found.
    ForgetVersion,
    /// L9: completions run before the sync.
    CompleteBeforeSync,
    /// N1: the durable position advances before the sync.
    PublishBeforeSync,
}

annulus_runtime::weakened!();
