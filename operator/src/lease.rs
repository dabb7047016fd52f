//! Leader election among operators, with a Lease.
//!
//! Another operator takes over after it has seen no renewal for the lease duration, by its own clock. So the holder's
//! deadline is the time at which it sent its last successful renewal, plus that duration, minus a margin. Every
//! mutating call times out by that deadline. A lost Lease ends the process; any request still in flight was sent while
//! the Lease was held.
//!
//! No library is used, because calls must know how much of the Lease remains.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::MicroTime,
};
use kube::{Api, Client, ResourceExt, api::PostParams};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::Error;

/// How long the Lease lasts without a renewal.
pub const LEASE_DURATION: Duration = Duration::from_secs(15);
/// Interval between renewals, and between attempts to acquire the Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
/// How much earlier than other operators the holder considers the Lease expired.
const MARGIN: Duration = Duration::from_secs(3);
/// Timeout of one attempt.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadline until which this operator holds the leader election Lease and may make changes. Clones share it. It is
/// `None` before the Lease is acquired and after it is lost or released.
#[derive(Clone, Debug)]
pub struct LeaseDeadline(Arc<Mutex<Option<Instant>>>);

impl LeaseDeadline {
    /// A deadline that allows no change until the Lease is acquired.
    pub fn expired() -> Self {
        Self(Arc::new(Mutex::new(None)))
    }

    /// A deadline that allows changes for this long from now.
    pub fn valid_for(duration: Duration) -> Self {
        let lease_deadline = Self::expired();
        lease_deadline.extend(Instant::now() + duration);
        lease_deadline
    }

    fn extend(&self, deadline: Instant) {
        *self.0.lock() = Some(deadline);
    }

    fn expire(&self) {
        *self.0.lock() = None;
    }

    /// The time until the deadline.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] when there is no time left.
    pub fn remaining(&self) -> Result<Duration, Error> {
        let deadline = self.0.lock().ok_or(Error::LeaseLost)?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            Err(Error::LeaseLost)
        } else {
            Ok(remaining)
        }
    }
}

/// A candidate for the Lease.
pub struct Candidate {
    api: Api<Lease>,
    name: String,
    identity: String,
    lease_deadline: LeaseDeadline,
    /// The last observed resource version of the Lease, and when it was first seen, by our own clock.
    last_observed: Option<(String, Instant)>,
}

impl Candidate {
    /// Creates a candidate. `identity` must be unique to this process.
    pub fn new(
        client: Client,
        namespace: &str,
        name: &str,
        identity: &str,
        lease_deadline: LeaseDeadline,
    ) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            name: name.to_owned(),
            identity: identity.to_owned(),
            lease_deadline,
            last_observed: None,
        }
    }

    /// Waits until this candidate holds the Lease.
    ///
    /// # Errors
    /// The API server forbids the request.
    pub async fn acquire(&mut self) -> Result<(), Error> {
        loop {
            match self.try_acquire().await {
                Ok(true) => {
                    info!(
                        lease = self.name,
                        identity = self.identity,
                        "acquired the lease"
                    );
                    return Ok(());
                }
                Ok(false) => {}
                Err(error) if is_forbidden_error(&error) => return Err(error),
                Err(error) => warn!(%error, "failed to acquire the lease; retrying"),
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    /// Renews the Lease periodically. Returns when it is lost.
    pub async fn keep_renewing(&mut self) -> Error {
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.try_acquire().await {
                Ok(true) => {}
                // Another operator has taken the Lease.
                Ok(false) => {
                    self.lease_deadline.expire();
                    return Error::LeaseLost;
                }
                Err(error) => warn!(%error, "failed to renew the lease; retrying"),
            }
            // Renewals have failed for so long that the Lease has expired.
            if self.lease_deadline.remaining().is_err() {
                return Error::LeaseLost;
            }
        }
    }

    /// Releases the Lease, so that the next operator need not wait for it to expire.
    pub async fn release(&mut self) {
        self.lease_deadline.expire();
        let release = async {
            let mut lease = self.api.get(&self.name).await?;
            let spec = lease.spec.get_or_insert_default();
            if spec.holder_identity.as_deref() != Some(&self.identity) {
                return Ok(());
            }
            // client-go releases a Lease in the same way: no holder, and a duration of one second.
            spec.holder_identity = Some(String::new());
            spec.lease_duration_seconds = Some(1);
            self.api
                .replace(&self.name, &PostParams::default(), &lease)
                .await
                .map(|_| ())
        };
        match timeout(CALL_TIMEOUT, release).await {
            Ok(Ok(())) => info!("released the lease"),
            Ok(Err(error)) => warn!(%error, "failed to release the lease; it will expire"),
            Err(_) => warn!("failed to release the lease in time; it will expire"),
        }
    }

    /// Acquires or renews the Lease. Returns `false` if another operator holds it.
    async fn try_acquire(&mut self) -> Result<bool, Error> {
        let sent_at = Instant::now();
        let result = timeout(CALL_TIMEOUT, self.write_lease()).await;
        let is_ours = match result {
            Ok(Ok(is_ours)) => is_ours,
            Ok(Err(source)) => {
                return Err(Error::Api {
                    action: format!("write the Lease {}", self.name),
                    source: Box::new(source),
                });
            }
            Err(_) => return Err(Error::Timeout("write the Lease".to_owned())),
        };
        if is_ours {
            // Count from before the request was sent, because other operators may have seen the renewal from then on.
            self.lease_deadline
                .extend(sent_at + LEASE_DURATION - MARGIN);
        }
        Ok(is_ours)
    }

    /// Writes this candidate into the Lease, unless another holder's Lease is still valid. Returns whether it did.
    async fn write_lease(&mut self) -> kube::Result<bool> {
        let Some(lease) = self.api.get_opt(&self.name).await? else {
            let mut lease = Lease::default();
            lease.metadata.name = Some(self.name.clone());
            let transitions = 0;
            lease.spec = Some(self.lease_spec(transitions, None));
            let created = self.api.create(&PostParams::default(), &lease).await;
            return is_write_successful(created);
        };
        let spec = lease.spec.clone().unwrap_or_default();
        let holder = spec.holder_identity.clone().unwrap_or_default();
        let is_ours = holder == self.identity;
        if !is_ours && !holder.is_empty() && !self.has_expired(&lease) {
            return Ok(false);
        }
        // A renewal keeps the acquire time. A takeover resets it, and counts as a transition.
        let transitions = spec.lease_transitions.unwrap_or_default() + i32::from(!is_ours);
        let acquired_at = spec.acquire_time.clone().filter(|_| is_ours);
        let mut next = lease;
        next.spec = Some(self.lease_spec(transitions, acquired_at));
        // The update names the version that was read, so only one of two competing candidates succeeds.
        is_write_successful(
            self.api
                .replace(&self.name, &PostParams::default(), &next)
                .await,
        )
    }

    /// Whether the Lease has not been renewed for its whole duration. Only our own clock is used, because the holder's
    /// may differ.
    fn has_expired(&mut self, lease: &Lease) -> bool {
        let version = lease.resource_version().unwrap_or_default();
        let spec = lease.spec.clone().unwrap_or_default();
        let seconds = spec
            .lease_duration_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        let duration = seconds.map_or(LEASE_DURATION, Duration::from_secs);
        match &self.last_observed {
            Some((last_version, first_seen_at)) if *last_version == version => {
                first_seen_at.elapsed() > duration
            }
            _ => {
                self.last_observed = Some((version, Instant::now()));
                false
            }
        }
    }

    fn lease_spec(&self, transitions: i32, acquired_at: Option<MicroTime>) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(LEASE_DURATION.as_secs()).ok(),
            acquire_time: Some(acquired_at.unwrap_or_else(|| now.clone())),
            renew_time: Some(now),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
    }
}

/// Whether a write of the Lease succeeded. A conflict (409) means that another candidate wrote it first.
fn is_write_successful(written: kube::Result<Lease>) -> kube::Result<bool> {
    match written {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_forbidden_error(error: &Error) -> bool {
    match error {
        Error::Api { source, .. } => {
            matches!(source.as_ref(), kube::Error::Api(status) if status.is_forbidden())
        }
        _ => false,
    }
}
