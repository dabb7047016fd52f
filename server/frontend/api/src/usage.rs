//! The Usage service reports the requests, bytes, watchers and leases of each client and prefix. etcd lacks it.

use std::time::{Duration, Instant};

use proto::cairnpb::{
    Account, SampleRequest, SampleResponse, UsageRequest, UsageResponse, usage_server::Usage,
};
use tonic::{Request, Response, Status};

use crate::{AuthBackend, traffic::MAX_SAMPLES};

/// Maximum number of accounts in a response.
const MAX_ACCOUNTS: usize = 5000;
/// Maximum length of a sample.
const MAX_SAMPLE_TIME: Duration = Duration::from_secs(60);

pub(crate) struct UsageService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: AuthBackend> Usage for UsageService<B> {
    async fn list(&self, _: Request<UsageRequest>) -> Result<Response<UsageResponse>, Status> {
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

    async fn sample(
        &self,
        request: Request<SampleRequest>,
    ) -> Result<Response<SampleResponse>, Status> {
        let request = request.into_inner();
        let duration = Duration::from_millis(request.milliseconds.into());
        if duration > MAX_SAMPLE_TIME {
            return Err(Status::invalid_argument(
                "cairn: a sample takes at most a minute",
            ));
        }

        let traffic = &self.backend.meter().traffic;
        let Some(sample) = traffic.begin(request.prefix, request.depth as usize) else {
            return Err(Status::resource_exhausted(format!(
                "cairn: {MAX_SAMPLES} samples are running at this member: stop another 'cairn top' or console"
            )));
        };
        let began = Instant::now();
        tokio::time::sleep(duration).await;
        Ok(Response::new(SampleResponse {
            seconds: began.elapsed().as_secs_f64(),
            flows: sample.finish(),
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
