//! Maps etcd's errors to gRPC statuses, and fills in response headers.

use proto::etcdserverpb::ResponseHeader;
use state::{Code, Error};
use tonic::Status;

use crate::Backend;

/// The status that etcd sends for an error.
pub(crate) fn from_error(error: Error) -> Status {
    let code = match error.code() {
        Code::Canceled => tonic::Code::Cancelled,
        Code::Unknown => tonic::Code::Unknown,
        Code::InvalidArgument => tonic::Code::InvalidArgument,
        Code::DeadlineExceeded => tonic::Code::DeadlineExceeded,
        Code::NotFound => tonic::Code::NotFound,
        Code::PermissionDenied => tonic::Code::PermissionDenied,
        Code::ResourceExhausted => tonic::Code::ResourceExhausted,
        Code::FailedPrecondition => tonic::Code::FailedPrecondition,
        Code::OutOfRange => tonic::Code::OutOfRange,
        Code::Unavailable => tonic::Code::Unavailable,
        Code::DataLoss => tonic::Code::DataLoss,
        Code::Unauthenticated => tonic::Code::Unauthenticated,
    };
    Status::new(code, error.text())
}

/// Like [`from_error`]. If the call is refused because this site is not the primary, the message names the other one.
pub(crate) fn naming_primary<B: Backend>(backend: &B, error: Error) -> Status {
    let is_wrong_site = matches!(error, Error::Standby | Error::NoCopy | Error::Fenced);
    match is_wrong_site.then(|| backend.other_site()).flatten() {
        Some(other) => Status::unavailable(format!("{error}; use {other}")),
        None => from_error(error),
    }
}

/// Fills in a header's IDs and term, and the current revision if it has none.
pub(crate) fn fill_header<B: Backend>(backend: &B, header: &mut Option<ResponseHeader>) {
    let header = header.get_or_insert_default();
    set_ids_and_term(backend, header);
    if header.revision == 0 {
        header.revision = backend.member_state().revision;
    }
}

/// A header without a revision, as the Cluster service sends it.
pub(crate) fn header<B: Backend>(backend: &B) -> Option<ResponseHeader> {
    let mut header = ResponseHeader::default();
    set_ids_and_term(backend, &mut header);
    Some(header)
}

/// Sets the cluster ID, the member ID and the term.
pub(crate) fn set_ids_and_term<B: Backend>(backend: &B, header: &mut ResponseHeader) {
    set_ids_and_term_in_headers(backend, std::iter::once(header));
}

/// Like [`set_ids_and_term`], for responses that are sent together.
pub(crate) fn set_ids_and_term_in_headers<'a, B: Backend>(
    backend: &B,
    headers: impl Iterator<Item = &'a mut ResponseHeader>,
) {
    let identity = backend.identity();
    let term = backend.member_state().term;
    for header in headers {
        header.cluster_id = identity.cluster_id;
        header.member_id = identity.member_id;
        header.raft_term = term;
    }
}
