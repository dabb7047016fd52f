//! Mutual TLS with members, for the operator and for the kubectl plugin.
//!
//! Owns: generating CAs, certificates and their keys ([`issue`]), and connections to members with a client certificate
//! that exists only in memory ([`connect`]).
//!
//! Must never know: the API server, or when a certificate is due. The planner decides that.
//!
//! Start reading in [`connect::Dialer`].

pub mod connect;
pub mod issue;
pub mod login;
