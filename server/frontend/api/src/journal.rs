//! The Journal service streams applied entries for backups. etcd does not have it.

use std::pin::Pin;

use proto::cairnpb::{FollowRequest, FollowResponse, journal_server::Journal};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::{Request, Response, Status};

use crate::{MaintenanceBackend, backend::JournalError, caller::Caller, status};

/// The metadata key that gives the log's first index to a reader that is too far behind.
const FIRST_INDEX_KEY: &str = "cairn-first-index";

pub(crate) struct JournalService<B> {
    pub backend: B,
}

type Responses = Pin<Box<dyn Stream<Item = Result<FollowResponse, Status>> + Send>>;

#[tonic::async_trait]
impl<B: MaintenanceBackend> Journal for JournalService<B> {
    type FollowStream = Responses;

    async fn follow(&self, request: Request<FollowRequest>) -> Result<Response<Responses>, Status> {
        let caller = Caller::from_request(&request);
        let responses = self
            .backend
            .journal(request.into_inner().after)
            .await
            .map_err(to_status)?;
        let backend = self.backend.clone();
        let responses = ReceiverStream::new(responses).then(move |response| {
            let backend = backend.clone();
            let caller = caller.clone();
            async move {
                // Check for each response, so that revoking the role ends the stream.
                backend
                    .require_root(&caller)
                    .await
                    .map_err(status::from_error)?;
                response.map_err(to_status)
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

fn to_status(error: JournalError) -> Status {
    let text = error.to_string();
    match error {
        JournalError::Gone(first_index) => {
            let mut status = Status::out_of_range(text);
            status
                .metadata_mut()
                .insert(FIRST_INDEX_KEY, first_index.into());
            status
        }
        JournalError::OtherHistory(_) => Status::failed_precondition(text),
        JournalError::Empty => Status::unavailable(text),
        JournalError::Busy(_) => Status::resource_exhausted(text),
        JournalError::Failed(error) => status::from_error(error),
    }
}
