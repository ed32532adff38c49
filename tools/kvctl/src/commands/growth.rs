//! Queries the manager about splits and merges. A manager of an older release has neither, which is not an error.

use std::io::Write as _;
use std::time::Duration;

use annulus_client::{Admin, Error, ErrorKind};
use annulus_proto::v1;

/// Returns `None` if the manager runs an older release.
pub async fn fetch(admin: &Admin) -> Result<Option<v1::GrowthStatus>, Error> {
    match admin.growth().await {
        Err(error) if error.kind == ErrorKind::Unimplemented => Ok(None),
        status => status.map(Some),
    }
}

/// Like [`fetch`], for a command that has its main result and `budget` left. A failure only prints a warning, because
/// the client tries every node of an older cluster, and times out if one of them hangs.
pub async fn fetch_or_warn(admin: &Admin, budget: Duration) -> Option<v1::GrowthStatus> {
    fetch(&admin.clone().deadline(budget / 2)).await.unwrap_or_else(|error| {
        // A closed stderr is no reason to fail.
        let _ = writeln!(std::io::stderr(), "warning: growth and splits are not shown: {error}");
        None
    })
}

/// Says why the needed splits do not start, with the manager's remedy.
pub fn blocked_note(splits: usize, blocked: &str) -> String {
    match splits {
        1 => format!("1 split is needed, but it does not start: {blocked}"),
        _ => format!("{splits} splits are needed, but they do not start: {blocked}"),
    }
}
