//! Replaces tonic's error texts with grpc-go's, for requests that tonic rejects itself. Tools match on these texts.

use axum::response::Response;
use tonic::{Code, Status};

/// Rewrites tonic's error for a request that is too large or uses an unknown compression.
pub(crate) fn use_go_error_text(mut response: Response) -> Response {
    let headers = response.headers_mut();
    if !headers.contains_key(Status::GRPC_MESSAGE) {
        return response;
    }
    let tonic_status = Status::from_header_map(headers);
    if let Some(go_status) = tonic_status.and_then(|status| to_go_status(status.message())) {
        // If the new text does not fit into a header, tonic's text stays.
        let _ = go_status.add_header(headers);
    }
    response
}

/// The status that grpc-go sends in place of tonic's `message`; `None` if the message needs no rewriting.
fn to_go_status(message: &str) -> Option<Status> {
    let text_between = |begin, end| message.strip_prefix(begin)?.strip_suffix(end);
    let exhausted = |text| Some(Status::new(Code::ResourceExhausted, text));
    let size_and_limit = text_between("Error, decoded message length too large: found ", " bytes");
    if let Some((found, limit)) =
        size_and_limit.and_then(|numbers| numbers.split_once(" bytes, the limit is: "))
    {
        return exhausted(format!(
            "grpc: received message larger than max ({found} vs. {limit})"
        ));
    }
    let decompression_limit = text_between(
        "Error decompressing: size limit, of ",
        " bytes, exceeded while decompressing message",
    );
    if let Some(limit) = decompression_limit {
        return exhausted(format!(
            "grpc: received message after decompression larger than max {limit}"
        ));
    }
    let encoding = text_between("Content is compressed with `", "` which isn't supported")?;
    Some(Status::unimplemented(format!(
        "grpc: Decompressor is not installed for grpc-encoding {encoding:?}"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tonic_errors_are_rewritten() {
        let go_message = |text| to_go_status(text).map(|status| status.message().to_owned());
        for (tonic_text, expected) in [
            (
                "Error, decoded message length too large: found 9 bytes, the limit is: 5 bytes",
                "grpc: received message larger than max (9 vs. 5)",
            ),
            (
                "Error decompressing: size limit, of 5 bytes, exceeded while decompressing message",
                "grpc: received message after decompression larger than max 5",
            ),
            (
                "Content is compressed with `br` which isn't supported",
                "grpc: Decompressor is not installed for grpc-encoding \"br\"",
            ),
        ] {
            assert_eq!(go_message(tonic_text).as_deref(), Some(expected));
        }
        assert_eq!(go_message("etcdserver: no leader"), None);
    }
}
