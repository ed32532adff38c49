//! Test switches that disable one safety rule at a time. Each rule's test must fail with the rule disabled, which shows
//! that the rule is needed.

/// Defines a crate-local `Weakened` type that holds at most one disabled rule. The rules are the variants of the
/// caller's `Weaken` enum, which must be `Copy` and `Eq`.
///
/// Only that crate's unit tests can disable a rule. In other builds the type is empty and `is` always returns `false`.
#[macro_export]
macro_rules! weakened {
    () => {
        /// The safety rule that a test has disabled, if any.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub(crate) struct Weakened(#[cfg(test)] Option<Weaken>);

        impl Weakened {
            #[cfg(test)]
            pub(crate) fn by(rule: Weaken) -> Self {
                Self(Some(rule))
            }

            #[cfg(test)]
            pub(crate) fn is(self, rule: Weaken) -> bool {
                self.0 == Some(rule)
            }

            #[cfg(not(test))]
            pub(crate) fn is(self, _rule: Weaken) -> bool {
                false
            }
        }
    };
}
