//! The requests to a member about the role of its site.

use proto::cairnpb::site_change::Change;

/// A request to a member about the role of its site.
#[derive(Clone, Debug, PartialEq)]
pub struct SiteStep {
    /// The IP address of the member's pod.
    pub address: String,
    /// The request.
    pub change: Change,
}

impl SiteStep {
    pub(crate) const DEMOTE: &str = "DemoteSite";
    pub(crate) const CANCEL: &str = "CancelDemotion";
    pub(crate) const PROMOTE: &str = "PromoteSite";
    pub(crate) const REJOIN: &str = "RejoinSite";

    /// The step's name, for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self.change {
            Change::Fence(_) | Change::TakeOver(_) => Self::DEMOTE,
            Change::Unfence(_) => Self::CANCEL,
            Change::Supersede(_) => "FenceMember",
            Change::Promote(_) => Self::PROMOTE,
            Change::Rejoin(_) => Self::REJOIN,
        }
    }
}
