//! The errors of an invalid configuration.

/// One configuration error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {reason}")]
pub struct Problem {
    /// The setting's name in the file, such as `timing.lease`, or the path of an unreadable file.
    pub setting: String,
    /// The problem, including the violated limit.
    pub reason: String,
}

/// All errors in a configuration, at least one. Displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", lines(.problems))]
pub struct ConfigErrors {
    pub problems: Vec<Problem>,
}

fn lines(problems: &[Problem]) -> String {
    problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}
