//! The gateway's errors.

use prost_reflect::DescriptorError;
use tonic::Status;

/// Why the gateway cannot be built, or a request is rejected.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The compiled .proto files cannot be read.
    #[error("the compiled .proto files cannot be read: {0}")]
    Descriptors(DescriptorError),
    /// A path names a method that no .proto file has.
    #[error("no .proto file has the method {0}")]
    NoMethod(&'static str),
    /// The body is not valid JSON. The text is that of Go's encoding/json.
    #[error("{0}")]
    Syntax(String),
    /// The body is JSON, but not the expected message. The text is that of Go's protojson.
    #[error("proto: {0}")]
    InvalidMessage(String),
    /// The body exceeds this many bytes, so it cannot hold an acceptable message.
    #[error("grpc: received message larger than max (more than {0} bytes of JSON)")]
    TooLong(usize),
    /// The memory for requests has no room for it.
    #[error("etcdserver: too many requests")]
    Refused,
}

impl Error {
    /// The status for the client.
    pub(crate) fn status(&self) -> Status {
        match self {
            Self::TooLong(_) => Status::resource_exhausted(self.to_string()),
            Self::Syntax(_) | Self::InvalidMessage(_) => Status::invalid_argument(self.to_string()),
            Self::Refused => Status::unknown(self.to_string()),
            Self::Descriptors(_) | Self::NoMethod(_) => Status::internal(self.to_string()),
        }
    }
}
