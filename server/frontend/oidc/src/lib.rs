//! Verifies the tokens of OIDC issuers, and maps them to user names.
//!
//! Owns: the file of issuers and its reload; fetching, refreshing and saving their keys; the checks of a token; the
//! cache of verified tokens; the log of refusals.
//!
//! Must never know: flags, raft, which users exist, or how a token arrives.
//!
//! Start reading in `verifier.rs`, then `token.rs` and `keys.rs`. `docs/server/oidc.md` is the manual.

mod cache;
mod fetch;
mod files;
mod key_set;
mod keys;
pub mod limits;
mod location;
mod parsers;
mod refusal;
mod settings;
mod token;
mod verifier;

pub use keys::IssuerStatus;
pub use parsers::{check_key_set, check_settings, check_token};
pub use refusal::{Reason, Refusal};
pub use token::is_jwt;
pub use verifier::{Error, Status, Verifier};
