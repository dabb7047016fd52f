//! Leases. The leader renews and expires them by its own clock, and other members forward to it.

use std::sync::atomic::Ordering;

use api::{Backend, Caller, Permissions, backend::ReadPermit};
use proto::etcdserverpb::{
    InternalRaftRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use state::{Auth, AuthInfo, Error, Reply, Revoked};
use tokio::time::{sleep, timeout};

use super::{NodeBackend, POLL_INTERVAL, expect_reply};
use crate::{lock_lessor, child_spans, tasks};

impl NodeBackend {
    /// Waits until an expired lease is revoked, or this member loses leadership.
    async fn wait_revoked(&self, id: i64) -> Error {
        let limit = self.shared.settings.request_timeout();
        let revoked = async {
            loop {
                {
                    let lessor = lock_lessor(&self.shared);
                    if !lessor.contains(id) {
                        return Error::LeaseNotFound;
                    }
                    if !lessor.is_primary() {
                        return Error::NoLeader;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(limit, revoked).await.unwrap_or(Error::Timeout)
    }

    /// On the primary lessor, waits until all committed entries are applied. A follower may apply a grant before this
    /// member does, and its client may already use the lease.
    pub async fn wait_granted(&self) -> Result<(), Error> {
        if !lock_lessor(&self.shared).is_primary() {
            return Err(Error::NotLeader);
        }
        let committed = self.shared.raft.committed.load(Ordering::Acquire);
        if self.shared.applied.load(Ordering::Acquire) >= committed {
            return Ok(());
        }
        let applied = self.shared.wait_applied(committed);
        let waited = timeout(self.shared.settings.request_timeout(), applied).await;
        waited.map_err(|_| Error::Timeout)
    }

    /// Checks that this member is still the leader. While its process or disk was stalled, another member may have been
    /// elected. Leases then expire by that member's clock.
    ///
    /// # Errors
    /// `NotLeader` if this member is not the leader. `NotPrimary` if no quorum confirms it in time.
    pub async fn check_still_leader(&self) -> Result<(), Error> {
        if !self.shared.is_leader() {
            Err(Error::NotLeader)
        } else if self.shared.is_active() {
            Ok(())
        } else {
            self.confirm_leadership().await
        }
    }

    /// Confirms leadership with a quorum, and waits until all entries committed so far, by any leader, are applied.
    async fn confirm_leadership(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let asked = timeout(shared.settings.election, self.wait_linearizable()).await;
        match asked {
            _ if !shared.is_leader() => Err(Error::NotLeader),
            Ok(Ok(())) => Ok(()),
            _ => Err(Error::NotPrimary),
        }
    }

    /// Confirms leadership before an unknown lease is reported as not found. A new leader may have granted the lease
    /// while this member still considers itself the leader.
    async fn confirm_unknown_lease(&self, id: i64) -> Result<(), Error> {
        if lock_lessor(&self.shared).contains(id) {
            return Ok(());
        }
        self.confirm_leadership().await
    }

    /// Whether a lease is renewed without waiting for the apply backlog. It could expire behind one large write.
    fn renews_at_once(&self, id: i64) -> bool {
        self.shared.settings.fast_lease_keep_alive && lock_lessor(&self.shared).contains(id)
    }

    /// Renews a lease locally, if this member is the primary lessor.
    pub async fn renew_here(&self, id: i64) -> Result<i64, Error> {
        self.check_still_leader().await?;
        if !self.renews_at_once(id) {
            self.wait_granted().await?;
            self.confirm_unknown_lease(id).await?;
        }
        // Clear the checkpoint, or the next leader would expire the lease too early.
        let must_clear = lock_lessor(&self.shared).must_forget_checkpoint(id);
        if must_clear {
            Box::pin(tasks::checkpoint(&self.shared, vec![(id, 0)])).await?;
        }
        let renewed = {
            let mut lessor = lock_lessor(&self.shared);
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.renew(id, self.shared.now())?
        };
        match renewed {
            Some(ttl) => {
                let renewed = &self.shared.counters.leases_renewed;
                renewed.fetch_add(1, Ordering::Relaxed);
                Ok(ttl)
            }
            None => Err(self.wait_revoked(id).await),
        }
    }

    async fn may_renew(&self, caller: &Caller, id: i64) -> Result<(), Error> {
        let permit = self.permit_lease(caller, &[id], may_write).await?;
        self.recheck_permit(permit)
    }

    /// Renews a lease locally, if the caller may write its keys.
    async fn renew_for(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        // Check first: the wait below can only succeed on the leader.
        self.check_still_leader().await?;
        if self.is_auth_enabled() && !self.renews_at_once(id) {
            // The keys of a new lease are known once all committed entries are applied.
            self.wait_granted().await?;
        }
        self.may_renew(caller, id).await?;
        self.renew_here(id).await
    }

    /// The remaining TTL of a lease, if this member is the primary lessor.
    pub async fn time_to_live_here(
        &self,
        r: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.check_still_leader().await?;
        self.wait_granted().await?;
        self.confirm_unknown_lease(r.id).await?;
        let left = {
            let lessor = lock_lessor(&self.shared);
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.time_to_live(r.id, self.shared.now())
        };
        let left = left.ok_or(Error::LeaseNotFound)?;
        let keys = if r.keys {
            let read = self.read_blocking(self.published(), move |of| of.view.lease_keys(r.id));
            read.await?
        } else {
            Vec::new()
        };
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id: r.id,
            ttl: left.remaining,
            granted_ttl: left.granted,
            keys,
        })
    }

    /// The client and the peer URLs for the leader, if it is another member. The leader manages leases.
    fn remote_leader(&self) -> Option<(peer::Client, Vec<String>)> {
        let transport = self.shared.transport()?;
        let urls = self.shared.leader_urls()?;
        Some((transport.client().clone(), urls))
    }
}

fn may_read(auth: &Auth, by: &AuthInfo, key: &[u8]) -> Result<(), Error> {
    auth.check_read(by, key, b"")
}

fn may_write(auth: &Auth, by: &AuthInfo, key: &[u8]) -> Result<(), Error> {
    auth.check_write(by, key, b"")
}

impl api::Leases for NodeBackend {
    async fn lease_grant(
        &self,
        caller: &Caller,
        mut r: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        self.admit_size(state::cost::LEASE).await?;
        while r.id == 0 {
            // As in etcd, use a request ID without its sign bit. It is unique.
            r.id = (self.shared.next_id() & i64::MAX as u64) as i64;
        }
        let part = child_spans::lease_grant(&r);
        self.require_user(caller).await?;
        let request = InternalRaftRequest {
            lease_grant: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        expect_reply!(proposed.await?, LeaseGrant)
    }

    async fn lease_revoke(
        &self,
        caller: &Caller,
        r: LeaseRevokeRequest,
    ) -> Result<(LeaseRevokeResponse, Revoked), Error> {
        let part = child_spans::lease_revoke(&r);
        self.require_user(caller).await?;
        let request = InternalRaftRequest {
            lease_revoke: Some(r),
            ..InternalRaftRequest::default()
        };
        let proposed = part.run(self.propose_for(caller, request));
        match proposed.await? {
            Reply::LeaseRevoke(response, revoked) => Ok((response, *revoked)),
            // As in `expect_reply`.
            _ => Err(Error::Stopped),
        }
    }

    async fn lease_keep_alive(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        let _part = child_spans::lease_renew(id);
        self.ask_leader(|| async move {
            match self.remote_leader() {
                Some((client, urls)) => {
                    self.may_renew(caller, id).await?;
                    Box::pin(client.renew_lease(&urls, id)).await
                }
                None => self.renew_for(caller, id).await,
            }
        })
        .await
    }

    async fn lease_time_to_live(
        &self,
        caller: &Caller,
        r: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.require_user(caller).await?;
        let permit = if r.keys {
            self.permit_lease(caller, &[r.id], may_read).await?
        } else {
            ReadPermit(None)
        };
        let asked = self.ask_leader(|| async move {
            match self.remote_leader() {
                Some((client, urls)) => client.lease_time_to_live(&urls, r).await,
                None => self.time_to_live_here(r).await,
            }
        });
        let mut response = asked.await?;
        self.recheck_permit(permit)?;
        // Drop the leader's header, so that the response gets this member's.
        response.header = None;
        Ok(response)
    }

    async fn lease_leases(&self, caller: &Caller) -> Result<LeaseLeasesResponse, Error> {
        let mut expiries = lock_lessor(&self.shared).expiries();
        expiries.sort_unstable();
        let ids: Vec<i64> = expiries.into_iter().map(|(_, id)| id).collect();
        let permit = self.permit_lease(caller, &ids, may_read).await?;
        self.recheck_permit(permit)?;
        Ok(LeaseLeasesResponse {
            header: None,
            leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
        })
    }
}
