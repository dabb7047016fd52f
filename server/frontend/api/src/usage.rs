//! The Usage service reports the requests, bytes, watchers and leases of each client and prefix. etcd lacks it.

use proto::cairnpb::{Account, UsageRequest, UsageResponse, usage_server::Usage};
use tonic::{Request, Response, Status};

use crate::{AuthBackend, caller::Caller, status};

/// Maximum number of accounts in a response.
const MAX_ACCOUNTS: usize = 5000;

pub(crate) struct UsageService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: AuthBackend> Usage for UsageService<B> {
    async fn list(
        &self,
        request: Request<UsageRequest>,
    ) -> Result<Response<UsageResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        self.backend
            .require_root(&caller)
            .await
            .map_err(status::from_error)?;
        let Some(limiter) = self
            .backend
            .interceptor()
            .and_then(|interceptor| interceptor.limiter.as_ref())
        else {
            return Err(Status::failed_precondition(
                "the member does not count usage: start it with --cairn-limits-file; an empty file sets no limits",
            ));
        };
        let usage_by_account = limiter.usage();
        Ok(Response::new(UsageResponse {
            omitted: usage_by_account.len().saturating_sub(MAX_ACCOUNTS) as u64,
            accounts: usage_by_account
                .iter()
                .take(MAX_ACCOUNTS)
                .map(to_account)
                .collect(),
        }))
    }
}

fn to_account(usage: &limiter::Usage) -> Account {
    let limits = usage.rule.limits();
    Account {
        kind: usage.subject.kind().to_owned(),
        name: usage.subject.name(),
        requests: usage.requests,
        delayed: usage.delayed,
        refused: usage.refused,
        bytes: usage.bytes,
        running: usage.running,
        watches: usage.watches,
        leases: usage.leases,
        stored_bytes: usage.stored_bytes,
        limits: limits
            .map(|(name, limit)| (name.to_owned(), limit))
            .collect(),
    }
}
