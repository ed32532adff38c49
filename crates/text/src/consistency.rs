//! The names of the read modes, shared by `kvctl` and the HTTP API.

use annulus_types::Consistency;

use crate::units::parse_duration;

const EXPECTED_MODES: &str = "expected linearizable, session, bounded:TIME (as in bounded:500ms), any, \
    cp (linearizable) or ap (any)";

/// # Errors
/// A message for the user if `text` names no mode.
pub fn parse_consistency(text: &str) -> Result<Consistency, String> {
    match text {
        "linearizable" | "cp" | "CP" => Ok(Consistency::Linearizable),
        "session" => Ok(Consistency::Session),
        "any" | "ap" | "AP" => Ok(Consistency::Any),
        _ => match text.strip_prefix("bounded:") {
            Some(limit) => parse_duration(limit).map(Consistency::Bounded),
            None => Err(EXPECTED_MODES.to_owned()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cp_and_ap_name_the_linearizable_and_any_replica_modes() {
        assert_eq!(parse_consistency("cp"), Ok(Consistency::Linearizable));
        assert_eq!(parse_consistency("ap"), Ok(Consistency::Any));
        assert_eq!(parse_consistency("AP"), parse_consistency("ap"));
        assert!(parse_consistency("ca").unwrap_err().contains("cp (linearizable) or ap (any)"));
    }
}
