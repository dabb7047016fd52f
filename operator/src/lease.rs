//! Leader election among operators, with a Lease.
//!
//! Another operator takes over after it has seen no renewal for the lease duration, by its own clock. So the holder
//! measures from before it sent the last successful renewal, and subtracts a margin. Every mutating call times out by
//! that deadline. A lost Lease ends the process; any request still in flight was sent while the Lease was held.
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
pub const LENGTH: Duration = Duration::from_secs(15);
/// Interval between renewals, and between attempts to acquire the Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
/// How much earlier than other operators the holder considers the Lease expired.
const MARGIN: Duration = Duration::from_secs(3);
/// Timeout of one attempt.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadline until which this operator may make changes.
#[derive(Clone, Debug)]
pub struct Fence(Arc<Mutex<Option<Instant>>>);

impl Fence {
    /// A fence that is closed until the Lease is held.
    pub fn closed() -> Self {
        Self(Arc::new(Mutex::new(None)))
    }

    /// A fence that stays open this long.
    pub fn open_for(time: Duration) -> Self {
        let fence = Self::closed();
        fence.extend(Instant::now() + time);
        fence
    }

    fn extend(&self, until: Instant) {
        *self.0.lock() = Some(until);
    }

    fn close(&self) {
        *self.0.lock() = None;
    }

    /// The time until the deadline.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] when there is no time left.
    pub fn remaining(&self) -> Result<Duration, Error> {
        let until = self.0.lock().ok_or(Error::LeaseLost)?;
        let remaining = until.saturating_duration_since(Instant::now());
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
    fence: Fence,
    /// The last observed resource version of the Lease, and when it was first seen, by our own clock.
    last_observed: Option<(String, Instant)>,
}

impl Candidate {
    /// Creates a candidate. `identity` must be unique to this process.
    pub fn new(client: Client, namespace: &str, name: &str, identity: &str, fence: Fence) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            name: name.to_owned(),
            identity: identity.to_owned(),
            fence,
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
                Ok(false) => {
                    self.fence.close();
                    return Error::LeaseLost;
                }
                Err(error) => warn!(%error, "failed to renew the lease; retrying"),
            }
            if self.fence.remaining().is_err() {
                return Error::LeaseLost;
            }
        }
    }

    /// Releases the Lease, so that the next operator need not wait for it to expire.
    pub async fn release(&mut self) {
        self.fence.close();
        let release = async {
            let mut lease = self.api.get(&self.name).await?;
            let spec = lease.spec.get_or_insert_default();
            if spec.holder_identity.as_deref() != Some(&self.identity) {
                return Ok(());
            }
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
        let sent = Instant::now();
        let result = timeout(CALL_TIMEOUT, self.write()).await;
        let held = match result {
            Ok(Ok(held)) => held,
            Ok(Err(source)) => {
                return Err(Error::Api {
                    action: format!("write the Lease {}", self.name),
                    source: Box::new(source),
                });
            }
            Err(_) => return Err(Error::Timeout("write the Lease".to_owned())),
        };
        if held {
            self.fence.extend(sent + LENGTH - MARGIN);
        }
        Ok(held)
    }

    async fn write(&mut self) -> kube::Result<bool> {
        let Some(lease) = self.api.get_opt(&self.name).await? else {
            let mut lease = Lease::default();
            lease.metadata.name = Some(self.name.clone());
            lease.spec = Some(self.lease_spec(0, None));
            let created = self.api.create(&PostParams::default(), &lease).await;
            return is_won(created);
        };
        let spec = lease.spec.clone().unwrap_or_default();
        let holder = spec.holder_identity.clone().unwrap_or_default();
        let is_ours = holder == self.identity;
        if !is_ours && !holder.is_empty() && !self.has_expired(&lease) {
            return Ok(false);
        }
        let transitions = spec.lease_transitions.unwrap_or_default();
        let acquired_at = spec.acquire_time.clone().filter(|_| is_ours);
        let mut next = lease;
        next.spec = Some(self.lease_spec(transitions + i32::from(!is_ours), acquired_at));
        // The update names the version that was read, so only one of two competing candidates succeeds.
        is_won(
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
            .and_then(|length| u64::try_from(length).ok());
        let length = seconds.map_or(LENGTH, Duration::from_secs);
        match &self.last_observed {
            Some((last_version, acquired_at)) if *last_version == version => {
                acquired_at.elapsed() > length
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
            lease_duration_seconds: i32::try_from(LENGTH.as_secs()).ok(),
            acquire_time: Some(acquired_at.unwrap_or_else(|| now.clone())),
            renew_time: Some(now),
            lease_transitions: Some(transitions),
            ..LeaseSpec::default()
        }
    }
}

fn is_won(written: kube::Result<Lease>) -> kube::Result<bool> {
    match written {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_forbidden_error(error: &Error) -> bool {
    matches!(error, Error::Api { source, .. } if matches!(source.as_ref(), kube::Error::Api(status) if status.is_forbidden()))
}
