//! How a member reports bad health among the errors of its status.

const PREFIX: &str = "cairn: member is unhealthy (";
const DRAINING: &str = "; it drains its clients";

/// The member ID of the NOSPACE alarm that says that the members with free disk space are no quorum.
pub const LOW_SPACE_ALARM_ID: u64 = 0xd15c;

/// The error for a reason such as `SlowDisk`.
pub fn status_error(reason: &str, explanation: &str, is_draining: bool) -> String {
    format!(
        "{PREFIX}{reason}): {explanation}{}",
        if is_draining { DRAINING } else { "" }
    )
}

/// The reason in an error of [`status_error`].
pub fn reason(error: &str) -> Option<&str> {
    Some(error.strip_prefix(PREFIX)?.split_once(')')?.0)
}

/// Like [`reason`], if a new pod or a new member may help. A member that is only behind may be receiving a snapshot,
/// and a new volume would be as small as a full one.
pub fn repairable_reason(error: &str) -> Option<&str> {
    reason(error)
        .filter(|reason| error.ends_with(DRAINING) && !["FarBehind", "LowSpace"].contains(reason))
}
