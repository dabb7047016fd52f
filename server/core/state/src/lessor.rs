//! Leases and their expiry. Grants are replicated. Deadlines exist only in the leader's memory, and restart with each
//! new leader.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use proto::leasepb;

use crate::error::Error;

/// The longest time to live, in seconds.
pub const MAX_TTL: i64 = 9_000_000_000;
/// Maximum number of expired leases that one scan revokes.
pub const REVOKES_PER_SCAN: usize = 500;
/// Maximum number of leases that expire within one second after a leader change.
const EXPIRIES_PER_SECOND: u32 = 750;
/// With up to this many leases, expiries are not spread after a leader change.
const MIN_LEASES_TO_SPREAD: usize = 1000;
/// How often the remaining TTL of a lease is replicated, if checkpoints are enabled.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of leases in one checkpoint entry.
pub const CHECKPOINTS_PER_ENTRY: usize = 1000;
/// How long a proposed revocation may take before it is proposed again.
const REVOKE_RETRY: Duration = Duration::from_secs(3);

/// What is known of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lease {
    /// The granted time to live, in seconds.
    ttl: i64,
    /// The remaining TTL at the last checkpoint, in seconds; 0 if there is none.
    remaining_ttl: i64,
    /// When it expires, on the leader.
    expiry: Option<Duration>,
    /// Whether this leader has reported it as expired. Its revocation may already be in the log.
    is_expired: bool,
    /// Its place in the queue of expiries.
    queued_at: Option<Duration>,
    /// Its place in the queue of checkpoints.
    checkpoint: Option<Duration>,
}

impl Lease {
    fn new(ttl: i64, remaining_ttl: i64) -> Self {
        Self {
            ttl,
            remaining_ttl,
            expiry: None,
            is_expired: false,
            queued_at: None,
            checkpoint: None,
        }
    }

    /// The time until expiry that a leader starts from.
    fn initial_ttl(&self) -> Duration {
        let ttl = match self.remaining_ttl {
            0 => self.ttl,
            remaining => remaining,
        };
        Duration::from_secs(ttl.max(0) as u64)
    }
}

/// The granted and remaining TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeToLive {
    /// The granted time to live, in seconds.
    pub granted: i64,
    /// Whole seconds left, rounded towards zero; negative from one second after the expiry.
    pub remaining: i64,
}

/// All leases. `now` is time since any fixed origin, always the same one.
#[derive(Debug, Default)]
pub struct Lessor {
    leases: HashMap<i64, Lease>,
    /// Expiries, soonest first; only on the leader.
    queue: BTreeSet<(Duration, i64)>,
    /// The next checkpoint of each lease, soonest first; only on the leader.
    checkpoints: BTreeSet<(Duration, i64)>,
    /// Whether checkpoints are enabled.
    checkpointing: bool,
    primary: bool,
    min_ttl: i64,
}

impl Lessor {
    /// A lessor that grants no less than `min_ttl` seconds.
    pub fn new(min_ttl: i64) -> Self {
        Self {
            min_ttl,
            ..Self::default()
        }
    }

    /// Takes a lease from its row of the `lease` bucket.
    ///
    /// # Errors
    /// When the row is damaged.
    pub(crate) fn load(&mut self, row: &[u8]) -> Result<(), String> {
        let lease = leasepb::Lease::decode(row)
            .map_err(|error| format!("a row of family lease: {error}"))?;
        self.leases.insert(
            lease.id,
            Lease::new(lease.ttl.max(self.min_ttl), lease.remaining_ttl),
        );
        Ok(())
    }

    /// Replaces all leases with those in `rows`. On the leader, their TTLs restart.
    ///
    /// # Errors
    /// When a row is damaged; nothing has changed then.
    pub(crate) fn replace(&mut self, rows: &[Bytes], now: Duration) -> Result<(), String> {
        let mut next = Self::new(self.min_ttl);
        next.checkpointing = self.checkpointing;
        for row in rows {
            next.load(row)?;
        }
        if self.primary {
            next.promote(now, Duration::ZERO);
        }
        *self = next;
        Ok(())
    }

    /// Grants a lease and returns the time to live it got, in seconds.
    ///
    /// # Errors
    /// As etcd's: no ID, an ID in use, a time to live beyond [`MAX_TTL`].
    pub(crate) fn grant(&mut self, id: i64, ttl: i64, now: Duration) -> Result<i64, Error> {
        if id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExist);
        }
        let ttl = ttl.max(self.min_ttl);
        self.leases.insert(id, Lease::new(ttl, 0));
        if self.primary {
            self.refresh(id, now);
            self.schedule_checkpoint(id, now);
        }
        Ok(ttl)
    }

    /// Forgets a lease.
    ///
    /// # Errors
    /// When there is none.
    pub(crate) fn revoke(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        if let Some(due) = lease.queued_at {
            self.queue.remove(&(due, id));
        }
        if let Some(due) = lease.checkpoint {
            self.checkpoints.remove(&(due, id));
        }
        Ok(())
    }

    /// Records the remaining TTL from a checkpoint. Returns whether the lease exists.
    pub(crate) fn checkpoint(&mut self, id: i64, remaining_ttl: i64, now: Duration) -> bool {
        let Some(lease) = self.leases.get_mut(&id) else {
            return false;
        };
        lease.remaining_ttl = remaining_ttl;
        if self.primary {
            self.schedule_checkpoint(id, now);
        }
        true
    }

    /// Enables checkpoints: the leader replicates the remaining TTL of long leases, so that the next leader does not
    /// reset them to their full TTL.
    pub fn enable_checkpoints(&mut self) {
        self.checkpointing = true;
    }

    /// The leases that are due for a checkpoint, with their remaining TTL in seconds; at most `limit`.
    pub fn due_checkpoints(&mut self, now: Duration, limit: usize) -> Vec<(i64, i64)> {
        let mut checkpoints = Vec::new();
        while checkpoints.len() < limit {
            match self.checkpoints.first() {
                Some(&(due, id)) if due <= now => {
                    self.checkpoints.pop_first();
                    checkpoints.extend(self.take_checkpoint_ttl(id, now).map(|ttl| (id, ttl)));
                }
                _ => break,
            }
        }
        checkpoints
    }

    /// The remaining TTL of a lease in seconds, rounded up. `None` if it needs no checkpoint, because it has its full
    /// TTL or has expired.
    fn take_checkpoint_ttl(&mut self, id: i64, now: Duration) -> Option<i64> {
        let lease = self.leases.get_mut(&id)?;
        lease.checkpoint = None;
        let remaining = lease.expiry?.checked_sub(now)?;
        let remaining = (remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0)) as i64;
        let is_due = (1..lease.ttl).contains(&remaining);
        // Also schedules the next checkpoint in case this one is not committed.
        self.schedule_checkpoint(id, now);
        is_due.then_some(remaining)
    }

    /// Whether the lease has a checkpoint that must be cleared on all members before it is renewed.
    pub fn must_forget_checkpoint(&self, id: i64) -> bool {
        let has_checkpoint = |lease: &Lease| lease.remaining_ttl > 0;
        self.checkpointing && self.leases.get(&id).is_some_and(has_checkpoint)
    }

    /// Schedules the next checkpoint, unless the lease would expire before it.
    fn schedule_checkpoint(&mut self, id: i64, now: Duration) {
        let Some(lease) = self.leases.get_mut(&id).filter(|_| self.checkpointing) else {
            return;
        };
        let due = now + CHECKPOINT_INTERVAL;
        let outlives_interval = lease.initial_ttl() > CHECKPOINT_INTERVAL;
        let before = std::mem::replace(&mut lease.checkpoint, outlives_interval.then_some(due));
        if let Some(before) = before {
            self.checkpoints.remove(&(before, id));
        }
        if outlives_interval {
            self.checkpoints.insert((due, id));
        }
    }

    /// The row of a lease.
    pub(crate) fn row(&self, id: i64) -> Option<Bytes> {
        let lease = self.leases.get(&id)?;
        let row = leasepb::Lease {
            id,
            ttl: lease.ttl,
            remaining_ttl: lease.remaining_ttl,
        };
        Some(row.encode_to_vec().into())
    }

    /// Whether there is such a lease.
    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// How many leases there are.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Whether this member decides when leases expire.
    pub fn is_primary(&self) -> bool {
        self.primary
    }

    /// Renews a lease, and returns its time to live in seconds. Returns `Ok(None)` when it has expired and is about to
    /// be revoked: that cannot be undone, so the caller waits for the revocation.
    ///
    /// # Errors
    /// When the lease does not exist.
    pub fn renew(&mut self, id: i64, now: Duration) -> Result<Option<i64>, Error> {
        let lease = self.leases.get_mut(&id).ok_or(Error::LeaseNotFound)?;
        if lease.is_expired || lease.expiry.is_some_and(|expiry| expiry <= now) {
            return Ok(None);
        }
        lease.remaining_ttl = 0;
        let ttl = lease.ttl;
        self.refresh(id, now);
        Ok(Some(ttl))
    }

    /// The granted and remaining TTL of a lease.
    pub fn time_to_live(&self, id: i64, now: Duration) -> Option<TimeToLive> {
        let lease = self.leases.get(&id)?;
        let remaining = match lease.expiry {
            Some(expiry) if expiry >= now => (expiry - now).as_secs() as i64,
            // Rounded towards zero, too, as in Go.
            Some(expiry) => -((now - expiry).as_secs() as i64),
            None => lease.ttl,
        };
        Some(TimeToLive {
            granted: lease.ttl,
            remaining,
        })
    }

    /// The expiry and the ID of each lease, in any order. A caller that holds a lock sorts them afterwards.
    pub fn expiries(&self) -> Vec<(Duration, i64)> {
        self.leases
            .iter()
            .map(|(id, lease)| (lease.expiry.unwrap_or(Duration::MAX), *id))
            .collect()
    }

    /// The IDs of all leases, earliest expiry first.
    #[cfg(test)]
    pub(crate) fn ids(&self) -> Vec<i64> {
        let mut leases = self.expiries();
        leases.sort_unstable();
        leases.into_iter().map(|(_, id)| id).collect()
    }

    /// Expired leases, at most `limit`. Each is returned again if it has not been revoked after a while.
    pub fn take_expired(&mut self, now: Duration, limit: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        while expired.len() < limit {
            match self.queue.first() {
                Some(&(due, id)) if due <= now => {
                    self.enqueue(id, now + REVOKE_RETRY);
                    if let Some(lease) = self.leases.get_mut(&id) {
                        lease.is_expired = true;
                    }
                    expired.push(id);
                }
                _ => break,
            }
        }
        expired
    }

    /// Whether this leader has reported a lease as expired, and it is not yet revoked. False for a new lease with the
    /// same ID.
    pub fn has_ended(&self, id: i64) -> bool {
        self.leases.get(&id).is_some_and(|lease| lease.is_expired)
    }

    /// This member has become the leader: every lease restarts with its TTL plus `extend`. If many would expire
    /// together, their expiries are spread.
    pub fn promote(&mut self, now: Duration, extend: Duration) {
        self.primary = true;
        // All at once, because requests wait meanwhile: a million single insertions take seconds.
        let mut leases: Vec<_> = self
            .leases
            .iter_mut()
            .map(|(id, lease)| (extend + lease.initial_ttl(), *id, lease))
            .collect();
        leases.sort_unstable_by_key(|(remaining, id, _)| (*remaining, *id));
        if leases.len() >= MIN_LEASES_TO_SPREAD {
            spread_expiries(leases.iter_mut().map(|(remaining, ..)| remaining));
        }
        let expiries = leases.into_iter().map(|(remaining, id, lease)| {
            lease.expiry = Some(now + remaining);
            lease.queued_at = lease.expiry;
            (now + remaining, id)
        });
        self.queue = expiries.collect();
        if self.checkpointing {
            let ids: Vec<i64> = self.leases.keys().copied().collect();
            for id in ids {
                self.schedule_checkpoint(id, now);
            }
        }
    }

    /// This member is no longer the leader: no lease expires by its clock.
    pub fn demote(&mut self) {
        self.primary = false;
        self.queue.clear();
        self.checkpoints.clear();
        for lease in self.leases.values_mut() {
            lease.expiry = None;
            lease.is_expired = false;
            lease.queued_at = None;
            lease.checkpoint = None;
        }
    }

    /// Extends all leases by `pause`, for which the process was paused and they could not be renewed. Leases that were
    /// already reported as expired stay expired.
    pub fn extend_by_pause(&mut self, pause: Duration) {
        let queue = std::mem::take(&mut self.queue);
        for (due, id) in queue {
            if let Some(lease) = self.leases.get_mut(&id) {
                lease.expiry = lease.expiry.map(|expiry| expiry + pause);
                lease.queued_at = Some(due + pause);
                self.queue.insert((due + pause, id));
            }
        }
    }

    fn refresh(&mut self, id: i64, now: Duration) {
        if let Some(lease) = self.leases.get_mut(&id) {
            let expiry = now + lease.initial_ttl();
            lease.expiry = Some(expiry);
            self.enqueue(id, expiry);
        }
    }

    fn enqueue(&mut self, id: i64, due: Duration) {
        if let Some(lease) = self.leases.get_mut(&id) {
            if let Some(old) = lease.queued_at.replace(due) {
                self.queue.remove(&(old, id));
            }
            self.queue.insert((due, id));
        }
    }
}

/// Lengthens ascending times until expiry, so that at most [`EXPIRIES_PER_SECOND`] leases expire within a second.
fn spread_expiries<'a>(remaining: impl Iterator<Item = &'a mut Duration>) {
    let mut remaining = remaining.peekable();
    let Some(mut window_start) = remaining.peek().map(|first| **first) else {
        return;
    };
    let mut window_end = window_start + Duration::from_secs(1);
    let mut count = 0;
    for ttl in remaining {
        if *ttl > window_end {
            window_start = *ttl;
            window_end = window_start + Duration::from_secs(1);
            count = 1;
            continue;
        }
        count += 1;
        if count <= EXPIRIES_PER_SECOND {
            continue;
        }
        let rate = Duration::from_secs(1) * count / EXPIRIES_PER_SECOND;
        let delay = rate.saturating_sub(*ttl - window_start);
        window_end = window_start + delay;
        *ttl += delay;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn leader() -> Lessor {
        let mut lessor = Lessor::new(2);
        lessor.promote(secs(0), secs(1));
        lessor
    }

    #[test]
    fn grants_follow_etcds_rules() {
        let mut lessor = leader();
        assert_eq!(lessor.grant(0, 5, secs(0)), Err(Error::LeaseNotFound));
        assert_eq!(
            lessor.grant(1, MAX_TTL + 1, secs(0)),
            Err(Error::LeaseTtlTooLarge)
        );
        assert_eq!(lessor.grant(1, 0, secs(0)), Ok(2));
        assert_eq!(lessor.grant(1, 5, secs(0)), Err(Error::LeaseExist));
        assert_eq!(lessor.grant(2, MAX_TTL, secs(0)), Ok(MAX_TTL));
        assert_eq!(lessor.revoke(3), Err(Error::LeaseNotFound));
        assert_eq!(lessor.revoke(1), Ok(()));
        assert_eq!(lessor.ids(), [2]);
    }

    #[test]
    fn expired_lease_is_reported_until_revoked() {
        let mut lessor = leader();
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.grant(2, 10, secs(0)).unwrap();
        assert!(lessor.take_expired(secs(4), 9).is_empty());
        assert_eq!(lessor.renew(2, secs(4)), Ok(Some(10)));
        assert!(!lessor.has_ended(1));
        assert_eq!(lessor.take_expired(secs(5), 9), [1]);
        assert!(lessor.has_ended(1) && !lessor.has_ended(2));
        assert_eq!(lessor.renew(1, secs(5)), Ok(None));
        assert!(lessor.take_expired(secs(6), 9).is_empty());
        assert_eq!(lessor.take_expired(secs(8), 9), [1]);
        lessor.revoke(1).unwrap();
        assert_eq!(lessor.renew(1, secs(8)), Err(Error::LeaseNotFound));
        lessor.grant(1, 50, secs(8)).unwrap();
        assert!(!lessor.has_ended(1));
        assert!(lessor.take_expired(secs(13), 9).is_empty());
        assert_eq!(lessor.take_expired(secs(14), 9), [2]);
    }

    #[test]
    fn new_leader_restarts_every_ttl() {
        let mut lessor = leader();
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.demote();
        assert!(lessor.take_expired(secs(100), 9).is_empty());
        assert_eq!(lessor.time_to_live(1, secs(100)).unwrap().remaining, 5);
        lessor.promote(secs(100), secs(1));
        assert_eq!(lessor.time_to_live(1, secs(100)).unwrap().remaining, 6);
        assert!(lessor.checkpoint(1, 3, secs(100)));
        lessor.promote(secs(100), secs(1));
        assert!(lessor.take_expired(secs(103), 9).is_empty());
        assert_eq!(lessor.take_expired(secs(104), 9), [1]);
        assert_eq!(lessor.time_to_live(2, secs(0)), None);
    }

    #[test]
    fn pause_extends_leases() {
        let mut lessor = leader();
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.extend_by_pause(secs(60));
        assert!(lessor.take_expired(secs(64), 9).is_empty());
        assert_eq!(lessor.renew(1, secs(64)), Ok(Some(5)));
        // Its revocation may be committed already.
        assert_eq!(lessor.take_expired(secs(69), 9), [1]);
        lessor.extend_by_pause(secs(60));
        assert_eq!(lessor.renew(1, secs(70)), Ok(None));
    }

    #[test]
    fn expiries_spread_after_leader_change() {
        let mut lessor = Lessor::new(2);
        for id in 1..=5000 {
            lessor.grant(id, 10, secs(0)).unwrap();
        }
        lessor.promote(secs(0), secs(0));
        let soon = lessor.take_expired(secs(11), usize::MAX).len();
        assert!(soon < 2500, "{soon}");
        assert_eq!(lessor.take_expired(secs(60), usize::MAX).len(), 5000);
    }

    #[test]
    fn replaced_leases_restart_only_on_the_leader() {
        let mut other = leader();
        other.grant(2, 10, secs(0)).unwrap();
        other.grant(3, 20, secs(0)).unwrap();
        other.checkpoint(3, 7, secs(0));
        let rows = [2, 3].map(|id| other.row(id).unwrap());
        let mut lessor = leader();
        lessor.grant(1, 5, secs(0)).unwrap();
        assert!(
            lessor
                .replace(&[Bytes::from_static(b"\xff")], secs(9))
                .is_err()
        );
        assert!(lessor.contains(1));
        lessor.replace(&rows, secs(100)).unwrap();
        assert_eq!(lessor.ids(), [3, 2]);
        assert!(lessor.take_expired(secs(106), 9).is_empty());
        assert_eq!(lessor.take_expired(secs(107), 9), [3]);
        let mut follower = Lessor::new(2);
        follower.grant(1, 5, secs(0)).unwrap();
        follower.replace(&rows, secs(100)).unwrap();
        assert!(!follower.contains(1) && !follower.is_primary());
        assert!(follower.take_expired(secs(1000), 9).is_empty());
        assert_eq!(follower.row(3), Some(rows[1].clone()));
    }

    #[test]
    fn long_leases_are_checkpointed_at_intervals() {
        let mut lessor = Lessor::new(2);
        lessor.enable_checkpoints();
        lessor.grant(1, 1000, secs(0)).unwrap();
        lessor.promote(secs(0), secs(0));
        lessor.grant(2, 300, secs(0)).unwrap();
        lessor.grant(3, 2000, secs(0)).unwrap();
        lessor.grant(4, 2000, secs(0)).unwrap();
        lessor.revoke(4).unwrap();
        assert!(lessor.due_checkpoints(secs(299), 9).is_empty());
        assert_eq!(lessor.due_checkpoints(secs(300), 1), [(1, 700)]);
        assert_eq!(lessor.due_checkpoints(secs(300), 9), [(3, 1700)]);
        assert!(lessor.due_checkpoints(secs(599), 9).is_empty());
        // Once it is through the log, the next one is planned from then on.
        for (id, remaining) in [(1, 700), (3, 1700)] {
            assert!(lessor.checkpoint(id, remaining, secs(301)));
            assert!(lessor.must_forget_checkpoint(id));
        }
        assert_eq!(lessor.renew(3, secs(600)), Ok(Some(2000)));
        assert!(!lessor.must_forget_checkpoint(3));
        assert_eq!(lessor.due_checkpoints(secs(601), 9), [(1, 399), (3, 1999)]);
        // The next leader starts from the checkpoint, and nothing is due on a follower.
        lessor.checkpoint(1, 399, secs(601));
        lessor.demote();
        assert!(lessor.due_checkpoints(secs(5000), 9).is_empty());
        lessor.promote(secs(5000), secs(1));
        assert_eq!(lessor.time_to_live(1, secs(5000)).unwrap().remaining, 400);
        assert_eq!(lessor.time_to_live(3, secs(5000)).unwrap().remaining, 2001);
    }

    #[test]
    fn no_checkpoint_is_due_unless_enabled() {
        let mut lessor = leader();
        lessor.grant(1, 1000, secs(0)).unwrap();
        lessor.checkpoint(1, 700, secs(0));
        assert!(lessor.due_checkpoints(secs(900), 9).is_empty());
        assert!(!lessor.must_forget_checkpoint(1));
    }

    #[test]
    fn lease_with_full_ttl_is_checkpointed_later() {
        let mut lessor = Lessor::new(2);
        lessor.enable_checkpoints();
        lessor.grant(1, 1000, secs(0)).unwrap();
        lessor.promote(secs(0), secs(400));
        assert!(lessor.due_checkpoints(secs(300), 9).is_empty());
        assert_eq!(lessor.due_checkpoints(secs(600), 9), [(1, 800)]);
    }

    #[test]
    fn lease_row_round_trips() {
        let mut lessor = leader();
        lessor.grant(-7, 60, secs(0)).unwrap();
        lessor.checkpoint(-7, 30, secs(0));
        let row = lessor.row(-7).unwrap();
        let mut other = Lessor::new(2);
        other.load(&row).unwrap();
        assert_eq!(other.row(-7), Some(row));
        assert!(other.load(b"\xff").is_err());
    }
}
