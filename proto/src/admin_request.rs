//! Generic access to the header of `Admin` requests.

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
    ApplyRebalanceRequest,
    BalanceLeadersRequest,
    CancelMoveRequest,
    ChangeNodeRequest,
    ChangeSettingsRequest,
    ExplainRequest,
    ExportManagerRequest,
    GetSettingsRequest,
    ListMovesRequest,
    MoveLeaderRequest,
    OverviewRequest,
    PauseRebalanceRequest,
    PlanRebalanceRequest,
    VerifyRequest,
);
