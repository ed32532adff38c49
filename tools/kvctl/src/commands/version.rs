//! `version`: prints the version and commit of `kvctl`.

use serde::Serialize;

use crate::output::{Answer, Format};

pub fn version(format: Format, commit: &'static str) -> Answer {
    #[derive(Serialize)]
    struct VersionView {
        version: &'static str,
        commit: &'static str,
    }
    let version = env!("CARGO_PKG_VERSION");
    Answer::one(format, &VersionView { version, commit }, |_| match format {
        Format::Value => format!("{version}\n"),
        _ => format!("kvctl {version} ({commit})\n"),
    })
}
