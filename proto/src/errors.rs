//! Parts of etcd's error messages that clients act on. A watch reports its errors without a gRPC code, so only the
//! message identifies one.

/// The error for a login while authentication is disabled.
pub const AUTH_NOT_ENABLED: &str = "authentication is not enabled";
/// The error of a standby that has no users yet. Its status needs no login.
pub const NO_COPY: &str = "this is a standby that has no copy yet";
/// The error for a request without a user while authentication is enabled.
pub const USER_EMPTY: &str = "user name is empty";
/// The error for a token that has expired, or that the member does not know.
pub const INVALID_TOKEN: &str = "invalid auth token";
/// The error for a JWT from before the last change of users or roles.
const AUTH_OLD_REVISION: &str = "revision of auth store is old";

/// Whether a request was refused with this message because its token is missing or stale, so that a login may help.
pub fn needs_login(message: &str) -> bool {
    [USER_EMPTY, INVALID_TOKEN, AUTH_OLD_REVISION]
        .iter()
        .any(|text| message.contains(text))
}
