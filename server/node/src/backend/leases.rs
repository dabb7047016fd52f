//! Leases. The leader renews and expires them by its own clock, and other members forward to it.

use std::sync::atomic::Ordering;

use api::{
    AuthBackend, Backend, Caller,
    backend::{InterceptorBackend, ReadPermit},
};
use budget::{Client, LARGE_RESPONSE_BYTES, ReadMemory};
use proto::etcdserverpb::{
    InternalRaftRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use state::{Access, AuthInfo, Error, Published, Reply, Revoked};
use tokio::time::{sleep, timeout};

use super::{NodeBackend, POLL_INTERVAL, expect_reply, too_many_requests};
use crate::{child_spans, reads::LeaseKeys, shared::Snapshot, tasks};

/// The list of a lease with more keys may be a large response.
const FEW_KEYS: usize = 64;

impl NodeBackend {
    /// Waits until an expired lease is revoked, or this member loses leadership. Returns the error for the client.
    async fn wait_revoked(&self, id: i64) -> Error {
        let request_timeout = self.shared.settings.request_timeout();
        let revoked = async {
            loop {
                {
                    let lessor = self.shared.lock_lessor();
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
        timeout(request_timeout, revoked)
            .await
            .unwrap_or(Error::Timeout)
    }

    /// On the primary lessor, waits until all committed entries are applied. A follower may apply a grant before this
    /// member does, and its client may already use the lease.
    pub async fn wait_until_committed_is_applied(&self) -> Result<(), Error> {
        if !self.shared.lock_lessor().is_primary() {
            return Err(Error::NotLeader);
        }
        let committed = self.shared.raft.committed.load(Ordering::Acquire);
        if self.shared.applied.load(Ordering::Acquire) >= committed {
            return Ok(());
        }
        let applied = self.shared.wait_applied(committed);
        timeout(self.shared.settings.request_timeout(), applied)
            .await
            .map_err(|_| Error::Timeout)
    }

    /// Checks that this member is still the leader. While it was paused or cut off, another member may have been
    /// elected. Leases then expire by that member's clock.
    ///
    /// # Errors
    /// `NotLeader` if this member knows that it is not the leader, so the caller may retry at the leader. `NotPrimary`
    /// if it still considers itself the leader, but no quorum confirms that in time.
    pub async fn check_still_leader(&self) -> Result<(), Error> {
        if !self.shared.is_leader() {
            Err(Error::NotLeader)
        } else if self.shared.is_leader_recently_confirmed() {
            Ok(())
        } else {
            self.confirm_leadership().await
        }
    }

    /// Confirms leadership with a quorum, and waits until all entries committed so far, by any leader, are applied.
    async fn confirm_leadership(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let confirmed = timeout(shared.settings.election_timeout, self.wait_linearizable()).await;
        match confirmed {
            _ if !shared.is_leader() => Err(Error::NotLeader),
            Ok(Ok(())) => Ok(()),
            _ => Err(Error::NotPrimary),
        }
    }

    /// Confirms leadership before an unknown lease is reported as not found. A new leader may have granted the lease
    /// while this member still considers itself the leader.
    async fn confirm_leadership_if_lease_unknown(&self, id: i64) -> Result<(), Error> {
        if self.shared.lock_lessor().contains(id) {
            return Ok(());
        }
        self.confirm_leadership().await
    }

    /// Whether a lease is renewed without waiting for unapplied entries. While waiting for a large write, it could
    /// expire.
    fn can_renew_without_waiting(&self, id: i64) -> bool {
        self.shared.settings.fast_lease_keep_alive
            && !self.shared.revocations.contains(id)
            && self.shared.lock_lessor().contains(id)
    }

    /// Renews a lease locally, if this member is the primary lessor.
    pub async fn renew_locally(&self, id: i64) -> Result<i64, Error> {
        self.check_still_leader().await?;
        if !self.can_renew_without_waiting(id) {
            self.wait_until_committed_is_applied().await?;
            self.confirm_leadership_if_lease_unknown(id).await?;
        }

        // Clear the lease's checkpoint. Otherwise the next leader would start from it, and expire the lease too early.
        let must_clear_checkpoint = self.shared.lock_lessor().has_checkpoint_to_clear(id);
        if must_clear_checkpoint {
            let no_remaining_ttl = 0;
            Box::pin(tasks::checkpoint(
                &self.shared,
                vec![(id, no_remaining_ttl)],
            ))
            .await?;
        }

        let renewed_ttl = {
            let mut lessor = self.shared.lock_lessor();
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.renew(id, self.shared.now())?
        };
        match renewed_ttl {
            Some(ttl) => {
                let counter = &self.shared.counters.leases_renewed;
                counter.fetch_add(1, Ordering::Relaxed);
                Ok(ttl)
            }
            // The lease has expired, and its revocation is not applied yet.
            None => Err(self.wait_revoked(id).await),
        }
    }

    async fn check_may_renew(&self, caller: &Caller, id: i64) -> Result<(), Error> {
        let permit = self
            .check_lease_key_permissions(caller, &[id], Access::Write)
            .await?;
        // Fail if users or roles changed while the keys were checked.
        self.recheck_permit(permit)
    }

    /// Renews a lease locally, if the caller may write its keys.
    async fn renew_locally_as_caller(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        // Check leadership first, because the wait below can only succeed on the leader.
        self.check_still_leader().await?;
        if self.is_auth_enabled() && !self.can_renew_without_waiting(id) {
            // The keys of a new lease are known once all committed entries are applied.
            self.wait_until_committed_is_applied().await?;
        }
        self.check_may_renew(caller, id).await?;
        self.renew_locally(id).await
    }

    /// The remaining TTL of a lease, if this member is the primary lessor.
    pub async fn time_to_live_locally(
        &self,
        client: Client,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.check_still_leader().await?;
        self.wait_until_committed_is_applied().await?;
        self.confirm_leadership_if_lease_unknown(request.id).await?;

        let ttl = {
            let lessor = self.shared.lock_lessor();
            if !lessor.is_primary() {
                return Err(Error::NotLeader);
            }
            lessor.time_to_live(request.id, self.shared.now())
        };
        let ttl = ttl.ok_or(Error::LeaseNotFound)?;

        let keys = if request.keys {
            self.read_permitted(client, LeaseKeys(request.id)).await?
        } else {
            Vec::new()
        };
        Ok(LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl: ttl.remaining,
            granted_ttl: ttl.granted,
            keys,
        })
    }

    /// The leader cannot see for which client it lists the keys of a lease, so a long list is a large read here too.
    async fn turn_for_keys_from_leader(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<Option<ReadMemory>, Error> {
        if !request.keys || self.has_few_keys(request.id, FEW_KEYS) {
            return Ok(None);
        }
        let budget = &self.shared.budget;
        let turn = budget.wait_to_read(caller.client(), LARGE_RESPONSE_BYTES);
        turn.await.map(Some).map_err(too_many_requests)
    }

    /// Runs a request that only the leader answers and that may be repeated. An attempt ends with its term, because a
    /// lease can expire before a call to a vanished leader times out.
    async fn ask_leader<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let term = || self.shared.raft.term.load(Ordering::Acquire);
        self.retry_while_leaderless(|| async {
            let first_term = term();
            let term_ended = async {
                while term() == first_term {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                result = attempt() => result,
                () = term_ended => Err(Error::NotLeader),
            }
        })
        .await
    }

    /// The peer client and the leader's peer URLs, for forwarding a request. `None` unless another member is the
    /// leader.
    fn remote_leader(&self) -> Option<(peer::Client, Vec<String>)> {
        let transport = self.shared.transport()?;
        let urls = self.shared.leader_urls()?;
        Some((transport.client().clone(), urls))
    }
}

impl api::LeaseBackend for NodeBackend {
    async fn lease_grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        self.check_quota(state::cost::LEASE).await?;
        let span = child_spans::lease_grant(&request);
        self.require_user(caller).await?;
        let proposal = InternalRaftRequest {
            lease_grant: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_as_caller(caller, proposal));
        expect_reply!(proposed.await?, LeaseGrant)
    }

    async fn lease_revoke(
        &self,
        caller: &Caller,
        request: LeaseRevokeRequest,
    ) -> Result<(LeaseRevokeResponse, Revoked), Error> {
        let span = child_spans::lease_revoke(&request);
        self.require_user(caller).await?;
        let proposal = InternalRaftRequest {
            lease_revoke: Some(request),
            ..InternalRaftRequest::default()
        };
        let proposed = span.run(self.propose_as_caller(caller, proposal));
        match proposed.await? {
            Reply::LeaseRevoke(response, revoked) => Ok((response, *revoked)),
            // Cannot happen while request IDs are unique. `Stopped` reports to the client that the outcome is unknown.
            _ => Err(Error::Stopped),
        }
    }

    async fn lease_keep_alive(&self, caller: &Caller, id: i64) -> Result<i64, Error> {
        let _span = child_spans::lease_renew(id);
        self.shared.site.check_primary()?;
        self.ask_leader(|| async move {
            match self.remote_leader() {
                Some((client, urls)) => {
                    self.check_may_renew(caller, id).await?;
                    Box::pin(client.renew_lease(&urls, id)).await
                }
                // This member is the leader, or there is none. In that case the call fails and is retried.
                None => self.renew_locally_as_caller(caller, id).await,
            }
        })
        .await
    }

    async fn lease_time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        self.shared.site.check_primary()?;
        self.require_user(caller).await?;
        let permit = if request.keys {
            self.check_lease_key_permissions(caller, &[request.id], Access::Read)
                .await?
        } else {
            // The response has no keys, so there is no permission to check again.
            ReadPermit(None)
        };
        let mut response = self
            .ask_leader(|| async move {
                match self.remote_leader() {
                    Some((client, urls)) => {
                        let _turn = self.turn_for_keys_from_leader(caller, request).await?;
                        client.lease_time_to_live(&urls, request).await
                    }
                    None => self.time_to_live_locally(caller.client(), request).await,
                }
            })
            .await?;
        // Fail if users or roles changed during the request.
        self.recheck_permit(permit)?;
        if !response.keys.is_empty() {
            // Keys may have been attached since the check, or the leader may know more of them than this member.
            let may_read_all = |state: &Published<Snapshot>, user: &AuthInfo| {
                let mut keys = response.keys.iter();
                keys.try_for_each(|key| state.auth.check_read(user, key, b""))
            };
            self.check_permission(caller, may_read_all).await?;
        }
        // Drop the leader's header, so that the response gets this member's.
        response.header = None;
        Ok(response)
    }

    async fn lease_leases(&self, caller: &Caller) -> Result<LeaseLeasesResponse, Error> {
        let mut expiries = self.shared.lock_lessor().expiries();
        // The leases are listed in the order in which they expire.
        expiries.sort_unstable();
        let ids: Vec<i64> = expiries.into_iter().map(|(_, id)| id).collect();
        let permit = self
            .check_lease_key_permissions(caller, &ids, Access::Read)
            .await?;
        self.recheck_permit(permit)?;
        Ok(LeaseLeasesResponse {
            header: None,
            leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
        })
    }
}
