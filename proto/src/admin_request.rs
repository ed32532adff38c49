//! Generic access to the header of `Admin` requests, and the check that precedes `Admin.FinishUpgrade`.

use annulus_types::Error;

use crate::v1;

/// An `Admin` request that has a header.
pub trait AdminRequest: Clone + Send + Sync + 'static {
    fn header(&self) -> Option<&v1::RequestHeader>;
    /// Replaces the header, for example before a retry.
    fn set_header(&mut self, header: v1::RequestHeader);
}

macro_rules! admin_requests {
    ($($message:ident),+ $(,)?) => {
        $(impl AdminRequest for v1::$message {
            fn header(&self) -> Option<&v1::RequestHeader> {
                self.header.as_ref()
            }

            fn set_header(&mut self, header: v1::RequestHeader) {
                self.header = Some(header);
            }
        })+
    };
}

admin_requests!(
    AddNoteRequest,
    ApplyRebalanceRequest,
    BalanceLeadersRequest,
    CancelMoveRequest,
    ChangeAuthRequest,
    ChangeGrowthRequest,
    ChangeNodeRequest,
    ChangePlacementRequest,
    ChangeQuotaRequest,
    ChangeSettingsRequest,
    DiagnosticsRequest,
    ExplainRequest,
    ExportManagerRequest,
    FinishUpgradeRequest,
    GetAuthRequest,
    GetGrowthRequest,
    GetPlacementRequest,
    GetQuotasRequest,
    GetSettingsRequest,
    GetUpgradeRequest,
    HistoryRequest,
    HotRequest,
    ListMovesRequest,
    MoveLeaderRequest,
    OverviewRequest,
    PauseRebalanceRequest,
    PlanRebalanceRequest,
    RecoverRequest,
    VerifyRequest,
    WhatIfRequest,
    WhoAmIRequest,
);

impl v1::UpgradeStatus {
    /// Checks that every node is known to support the newest version.
    ///
    /// # Errors
    /// `BadRequest`, which names each node that is too old or silent.
    pub fn check_nodes(&self) -> Result<(), Error> {
        let obstacle = |&v1::NodeVersion { node, supported_version }: &v1::NodeVersion| {
            match supported_version {
                Some(version) if version >= self.newest_version => None,
                Some(_) => Some(format!("node {node} runs an older release (upgrade it)")),
                None => Some(format!("node {node} does not respond (start or remove it)")),
            }
        };
        let obstacles: Vec<String> = self.nodes.iter().filter_map(obstacle).collect();
        if obstacles.is_empty() {
            return Ok(());
        }
        let (version, obstacles) = (self.newest_version, obstacles.join(", "));
        let message =
            format!("every node must support state machine version {version}, but {obstacles}");
        Err(Error::bad_request("upgrade", message))
    }
}
