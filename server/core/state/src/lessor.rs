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
/// With fewer leases than this, expiries are not spread after a leader change.
const MIN_LEASES_TO_SPREAD: usize = 1000;
/// How often the remaining TTL of a lease is replicated, if checkpoints are enabled.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of leases in one checkpoint entry.
pub const CHECKPOINTS_PER_ENTRY: usize = 1000;
/// How long a proposed revocation may take before it is proposed again.
const REVOKE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The state of one lease. Its ID is its key in `Lessor::leases`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Lease {
    /// The granted time to live, in seconds.
    ttl: i64,
    /// The remaining TTL at the last checkpoint, in seconds; 0 if there is none.
    remaining_ttl: i64,
    /// When the lease expires; `None` on a follower.
    expiry: Option<Duration>,
    /// Whether this leader has reported it as expired. Its revocation may already be in the log.
    is_expired: bool,
    /// The time under which the lease is in `Lessor::expiry_queue`: its expiry, or the next retry of its revocation.
    due_at: Option<Duration>,
    /// The time under which the lease is in `Lessor::checkpoint_queue`.
    checkpoint_due_at: Option<Duration>,
}

impl Lease {
    fn new(ttl: i64, remaining_ttl: i64) -> Self {
        Self {
            ttl,
            remaining_ttl,
            expiry: None,
            is_expired: false,
            due_at: None,
            checkpoint_due_at: None,
        }
    }

    /// The TTL with which a new leader restarts the lease: that of the last checkpoint, or else the granted one.
    fn restart_duration(&self) -> Duration {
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

/// All leases. In all methods, `now` is the time since the same arbitrary origin.
#[derive(Debug, Default)]
pub struct Lessor {
    leases: HashMap<i64, Lease>,
    /// (expiry, lease ID), soonest first; filled only on the leader.
    expiry_queue: BTreeSet<(Duration, i64)>,
    /// (time of the next checkpoint, lease ID), soonest first; filled only on the leader.
    checkpoint_queue: BTreeSet<(Duration, i64)>,
    checkpoints_enabled: bool,
    /// Whether this member is the leader. etcd calls the leader's lessor the primary.
    primary: bool,
    /// Until this time an earlier leader may still acknowledge renewals, of which this one never learns.
    inherited_until: Duration,
    /// Shorter TTLs are raised to this one, in seconds.
    min_ttl: i64,
}

impl Lessor {
    /// Changes the shortest TTL of later grants. A standby takes it from its primary.
    pub fn set_min_ttl(&mut self, min_ttl: i64) {
        self.min_ttl = min_ttl;
    }

    /// A lessor that grants no less than `min_ttl` seconds.
    pub fn new(min_ttl: i64) -> Self {
        Self {
            min_ttl,
            ..Self::default()
        }
    }

    /// Adds a lease from its row in the `lease` bucket.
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
        let mut replacement = Self::new(self.min_ttl);
        replacement.checkpoints_enabled = self.checkpoints_enabled;
        for row in rows {
            replacement.load(row)?;
        }
        if self.primary {
            let extension = Duration::ZERO;
            replacement.promote(now, extension);
        }
        *self = replacement;
        Ok(())
    }

    /// Grants a lease and returns the time to live it got, in seconds.
    ///
    /// # Errors
    /// etcd's errors for the ID 0, for an ID in use, and for a time to live above [`MAX_TTL`].
    pub(crate) fn grant(&mut self, id: i64, ttl: i64, now: Duration) -> Result<i64, Error> {
        if id == 0 {
            // 0 means "no lease", and etcd reports it as not found.
            return Err(Error::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExist);
        }
        let ttl = ttl.max(self.min_ttl);
        let no_checkpoint = 0;
        self.leases.insert(id, Lease::new(ttl, no_checkpoint));
        if self.primary {
            self.restart_ttl(id, now);
            self.schedule_checkpoint(id, now);
        }
        Ok(ttl)
    }

    /// Removes a lease. The caller deletes its keys.
    ///
    /// # Errors
    /// When the lease does not exist.
    pub(crate) fn revoke(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        if let Some(due) = lease.due_at {
            self.expiry_queue.remove(&(due, id));
        }
        if let Some(due) = lease.checkpoint_due_at {
            self.checkpoint_queue.remove(&(due, id));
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
        self.checkpoints_enabled = true;
    }

    /// Takes up to `limit` leases that are due for a checkpoint, as (lease ID, remaining TTL in seconds), and
    /// reschedules them.
    pub fn take_due_checkpoints(&mut self, now: Duration, limit: usize) -> Vec<(i64, i64)> {
        let mut checkpoints = Vec::new();
        while checkpoints.len() < limit {
            match self.checkpoint_queue.first() {
                Some(&(due, id)) if due <= now => {
                    self.checkpoint_queue.pop_first();
                    if let Some(remaining_ttl) = self.reschedule_checkpoint(id, now) {
                        checkpoints.push((id, remaining_ttl));
                    }
                }
                _ => break,
            }
        }
        checkpoints
    }

    /// Schedules a lease's next checkpoint, and returns its remaining TTL in seconds, rounded up. `None` if it needs no
    /// checkpoint now, because it has its full TTL or has expired.
    fn reschedule_checkpoint(&mut self, id: i64, now: Duration) -> Option<i64> {
        let lease = self.leases.get_mut(&id)?;
        lease.checkpoint_due_at = None;
        let remaining = lease.expiry?.checked_sub(now)?;
        let remaining_secs = (remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0)) as i64;
        let needs_checkpoint = (1..lease.ttl).contains(&remaining_secs);
        // Schedule the next checkpoint already, in case this one is never committed.
        self.schedule_checkpoint(id, now);
        needs_checkpoint.then_some(remaining_secs)
    }

    /// Whether the lease has a checkpoint that must be cleared on all members before it is renewed.
    pub fn has_checkpoint_to_clear(&self, id: i64) -> bool {
        let has_checkpoint = |lease: &Lease| lease.remaining_ttl > 0;
        self.checkpoints_enabled && self.leases.get(&id).is_some_and(has_checkpoint)
    }

    /// Schedules the next checkpoint, unless the lease would expire before it.
    fn schedule_checkpoint(&mut self, id: i64, now: Duration) {
        if !self.checkpoints_enabled {
            return;
        }
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        if let Some(previous_due) = lease.checkpoint_due_at.take() {
            self.checkpoint_queue.remove(&(previous_due, id));
        }
        if lease.restart_duration() > CHECKPOINT_INTERVAL {
            let due = now + CHECKPOINT_INTERVAL;
            lease.checkpoint_due_at = Some(due);
            self.checkpoint_queue.insert((due, id));
        }
    }

    /// Encodes a lease as its row in the `lease` bucket.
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

    /// Whether there are no leases.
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
        // 0 clears the checkpoint, so the lease restarts with its full TTL.
        lease.remaining_ttl = 0;
        let ttl = lease.ttl;
        self.restart_ttl(id, now.max(self.inherited_until));
        Ok(Some(ttl))
    }

    /// The granted and remaining TTL of a lease.
    pub fn time_to_live(&self, id: i64, now: Duration) -> Option<TimeToLive> {
        let lease = self.leases.get(&id)?;
        let remaining = match lease.expiry {
            Some(expiry) if expiry >= now => (expiry - now).as_secs() as i64,
            // An overdue lease has a negative TTL. Like Go's conversion, this rounds towards zero.
            Some(expiry) => -((now - expiry).as_secs() as i64),
            // A follower has no deadlines.
            None => lease.ttl,
        };
        Some(TimeToLive {
            granted: lease.ttl,
            remaining,
        })
    }

    /// The expiry and the ID of each lease. They are unsorted, so that the caller can sort them without the lock.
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

    /// The IDs of up to `limit` expired leases. Each is returned again every `REVOKE_RETRY_DELAY` until it is revoked.
    pub fn take_expired(&mut self, now: Duration, limit: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        while expired.len() < limit {
            match self.expiry_queue.first() {
                Some(&(due, id)) if due <= now => {
                    self.enqueue(id, now + REVOKE_RETRY_DELAY);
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

    /// Call this when the member becomes the leader. Every lease restarts with its TTL plus `extension`. If many would
    /// expire together, their expiries are spread out.
    pub fn promote(&mut self, now: Duration, extension: Duration) {
        self.primary = true;
        self.inherited_until = now + extension;
        // Requests wait for this, and a million single insertions take seconds. So the queue is built from a sorted
        // list.
        let mut leases: Vec<_> = self
            .leases
            .iter_mut()
            .map(|(id, lease)| (extension + lease.restart_duration(), *id, lease))
            .collect();
        leases.sort_unstable_by_key(|(remaining, id, _)| (*remaining, *id));
        if leases.len() >= MIN_LEASES_TO_SPREAD {
            spread_expiries(leases.iter_mut().map(|(remaining, ..)| remaining));
        }
        let expiries = leases.into_iter().map(|(remaining, id, lease)| {
            lease.expiry = Some(now + remaining);
            lease.due_at = lease.expiry;
            (now + remaining, id)
        });
        self.expiry_queue = expiries.collect();
        if self.checkpoints_enabled {
            let ids: Vec<i64> = self.leases.keys().copied().collect();
            for id in ids {
                self.schedule_checkpoint(id, now);
            }
        }
    }

    /// Call this when the member loses leadership. It clears all deadlines, because only the leader expires leases.
    pub fn demote(&mut self) {
        self.primary = false;
        self.expiry_queue.clear();
        self.checkpoint_queue.clear();
        for lease in self.leases.values_mut() {
            lease.expiry = None;
            lease.is_expired = false;
            lease.due_at = None;
            lease.checkpoint_due_at = None;
        }
    }

    /// Extends all leases by `pause`, the time for which the process was suspended and clients could not renew them.
    /// A lease that was already reported as expired keeps `is_expired`, so it still cannot be renewed.
    pub fn extend_by_pause(&mut self, pause: Duration) {
        let expiry_queue = std::mem::take(&mut self.expiry_queue);
        for (due, id) in expiry_queue {
            if let Some(lease) = self.leases.get_mut(&id) {
                lease.expiry = lease.expiry.map(|expiry| expiry + pause);
                lease.due_at = Some(due + pause);
                self.expiry_queue.insert((due + pause, id));
            }
        }
    }

    fn restart_ttl(&mut self, id: i64, now: Duration) {
        if let Some(lease) = self.leases.get_mut(&id) {
            let expiry = now + lease.restart_duration();
            lease.expiry = Some(expiry);
            self.enqueue(id, expiry);
        }
    }

    /// Moves a lease to the time `due` in the expiry queue.
    fn enqueue(&mut self, id: i64, due: Duration) {
        if let Some(lease) = self.leases.get_mut(&id) {
            if let Some(old) = lease.due_at.replace(due) {
                self.expiry_queue.remove(&(old, id));
            }
            self.expiry_queue.insert((due, id));
        }
    }
}

/// Lengthens TTLs, which must be in ascending order, so that at most [`EXPIRIES_PER_SECOND`] leases expire per second.
fn spread_expiries<'a>(ttls: impl Iterator<Item = &'a mut Duration>) {
    let mut ttls = ttls.peekable();
    let Some(mut window_start) = ttls.peek().map(|first| **first) else {
        return;
    };
    let mut window_end = window_start + Duration::from_secs(1);
    let mut leases_in_window = 0;
    for ttl in ttls {
        // This lease expires after the current window, so it begins a new one.
        if *ttl > window_end {
            window_start = *ttl;
            window_end = window_start + Duration::from_secs(1);
            leases_in_window = 1;
            continue;
        }
        leases_in_window += 1;
        if leases_in_window <= EXPIRIES_PER_SECOND {
            continue;
        }
        // The window is full. Delay the lease until all leases of the window can have expired at the allowed rate.
        let time_needed = Duration::from_secs(1) * leases_in_window / EXPIRIES_PER_SECOND;
        let delay = time_needed.saturating_sub(*ttl - window_start);
        window_end = window_start + delay;
        *ttl += delay;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shortest TTL that the lessors of these tests grant, in seconds.
    const MIN_TTL: i64 = 2;
    /// A maximum number of results that these tests never reach.
    const MAX_RESULTS: usize = 9;
    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// The lessor of a member that became the leader at time 0.
    fn leader_lessor() -> Lessor {
        let mut lessor = Lessor::new(MIN_TTL);
        let (now, extension) = (secs(0), secs(1));
        lessor.promote(now, extension);
        lessor
    }

    #[test]
    fn grants_follow_etcds_rules() {
        let mut lessor = leader_lessor();
        // `grant` takes the lease ID, the TTL and the current time. The ID 0 is invalid.
        assert_eq!(lessor.grant(0, 5, secs(0)), Err(Error::LeaseNotFound));
        assert_eq!(
            lessor.grant(1, MAX_TTL + 1, secs(0)),
            Err(Error::LeaseTtlTooLarge)
        );
        assert_eq!(lessor.grant(1, 0, secs(0)), Ok(MIN_TTL));
        assert_eq!(lessor.grant(1, 5, secs(0)), Err(Error::LeaseExist));
        assert_eq!(lessor.grant(2, MAX_TTL, secs(0)), Ok(MAX_TTL));
        assert_eq!(lessor.revoke(3), Err(Error::LeaseNotFound));
        assert_eq!(lessor.revoke(1), Ok(()));
        assert_eq!(lessor.ids(), [2]);
    }

    #[test]
    fn expired_lease_is_reported_until_revoked() {
        let mut lessor = leader_lessor();
        // Lease 1 expires at 5 s. Lease 2 has a TTL of 10 s and is renewed at 4 s, so it expires at 14 s.
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.grant(2, 10, secs(0)).unwrap();
        assert!(lessor.take_expired(secs(4), MAX_RESULTS).is_empty());
        assert_eq!(lessor.renew(2, secs(4)), Ok(Some(10)));
        assert!(!lessor.has_ended(1));

        // Once lease 1 is reported, it cannot be renewed. It is reported again after `REVOKE_RETRY_DELAY`, 3 s.
        assert_eq!(lessor.take_expired(secs(5), MAX_RESULTS), [1]);
        assert!(lessor.has_ended(1) && !lessor.has_ended(2));
        assert_eq!(lessor.renew(1, secs(5)), Ok(None));
        assert!(lessor.take_expired(secs(6), MAX_RESULTS).is_empty());
        assert_eq!(lessor.take_expired(secs(8), MAX_RESULTS), [1]);

        // After the revocation its ID can be granted again, and the new lease has not expired.
        lessor.revoke(1).unwrap();
        assert_eq!(lessor.renew(1, secs(8)), Err(Error::LeaseNotFound));
        lessor.grant(1, 50, secs(8)).unwrap();
        assert!(!lessor.has_ended(1));
        assert!(lessor.take_expired(secs(13), MAX_RESULTS).is_empty());
        assert_eq!(lessor.take_expired(secs(14), MAX_RESULTS), [2]);
    }

    #[test]
    fn new_leader_restarts_every_ttl() {
        let mut lessor = leader_lessor();
        // Lease 1 is granted with a TTL of 5 s. On a follower, it neither counts down nor expires.
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.demote();
        assert!(lessor.take_expired(secs(100), MAX_RESULTS).is_empty());
        assert_eq!(lessor.time_to_live(1, secs(100)).unwrap().remaining, 5);
        // A new leader restarts it with its TTL plus the extension of 1 s.
        lessor.promote(secs(100), secs(1));
        assert_eq!(lessor.time_to_live(1, secs(100)).unwrap().remaining, 6);
        // After a checkpoint with 3 s remaining, a new leader restarts it with 3 s + 1 s.
        assert!(lessor.checkpoint(1, 3, secs(100)));
        lessor.promote(secs(100), secs(1));
        assert!(lessor.take_expired(secs(103), MAX_RESULTS).is_empty());
        assert_eq!(lessor.take_expired(secs(104), MAX_RESULTS), [1]);
        // Lease 2 does not exist.
        assert_eq!(lessor.time_to_live(2, secs(0)), None);
    }

    #[test]
    fn renewal_keeps_what_the_earlier_leader_may_promise() {
        let (mut lessor, seconds) = (Lessor::new(1), Duration::from_secs);
        lessor.grant(1, 5, seconds(0)).unwrap();
        lessor.promote(seconds(10), seconds(2));
        assert_eq!(lessor.renew(1, seconds(10)), Ok(Some(5)));
        assert_eq!(lessor.expiries(), [(seconds(17), 1)]);
        assert_eq!(lessor.renew(1, seconds(13)), Ok(Some(5)));
        assert_eq!(lessor.expiries(), [(seconds(18), 1)]);
    }

    #[test]
    fn pause_extends_leases() {
        let mut lessor = leader_lessor();
        // The process is suspended for 60 s, which moves the expiry of lease 1 from 5 s to 65 s.
        lessor.grant(1, 5, secs(0)).unwrap();
        lessor.extend_by_pause(secs(60));
        assert!(lessor.take_expired(secs(64), MAX_RESULTS).is_empty());
        assert_eq!(lessor.renew(1, secs(64)), Ok(Some(5)));
        // A lease that was reported as expired is not extended: its revocation may already be committed.
        assert_eq!(lessor.take_expired(secs(69), MAX_RESULTS), [1]);
        lessor.extend_by_pause(secs(60));
        assert_eq!(lessor.renew(1, secs(70)), Ok(None));
    }

    #[test]
    fn expiries_spread_after_leader_change() {
        let mut lessor = Lessor::new(MIN_TTL);
        for id in 1..=5000 {
            lessor.grant(id, 10, secs(0)).unwrap();
        }
        // Without spreading, all 5000 leases would expire at 10 s. Leases that are not revoked are reported again at 60
        // s.
        lessor.promote(secs(0), secs(0));
        let expired_early = lessor.take_expired(secs(11), usize::MAX).len();
        assert!(expired_early < 2500, "{expired_early}");
        assert_eq!(lessor.take_expired(secs(60), usize::MAX).len(), 5000);
    }

    #[test]
    fn replaced_leases_restart_only_on_the_leader() {
        // The rows of a snapshot: lease 2 with a TTL of 10 s, and lease 3 with a checkpoint of 7 s remaining.
        let mut source = leader_lessor();
        source.grant(2, 10, secs(0)).unwrap();
        source.grant(3, 20, secs(0)).unwrap();
        source.checkpoint(3, 7, secs(0));
        let rows = [2, 3].map(|id| source.row(id).unwrap());

        // A damaged row leaves the existing lease 1 in place.
        let mut lessor = leader_lessor();
        lessor.grant(1, 5, secs(0)).unwrap();
        let damaged_row = Bytes::from_static(b"\xff");
        assert!(lessor.replace(&[damaged_row], secs(9)).is_err());
        assert!(lessor.contains(1));

        // On the leader, the new leases start at the time of the replacement, so lease 3 expires at 107 s.
        lessor.replace(&rows, secs(100)).unwrap();
        assert_eq!(lessor.ids(), [3, 2]);
        assert!(lessor.take_expired(secs(106), MAX_RESULTS).is_empty());
        assert_eq!(lessor.take_expired(secs(107), MAX_RESULTS), [3]);

        // On a follower, they get no deadlines.
        let mut follower = Lessor::new(MIN_TTL);
        follower.grant(1, 5, secs(0)).unwrap();
        follower.replace(&rows, secs(100)).unwrap();
        assert!(!follower.contains(1) && !follower.is_primary());
        assert!(follower.take_expired(secs(1000), MAX_RESULTS).is_empty());
        assert_eq!(follower.row(3), Some(rows[1].clone()));
    }

    #[test]
    fn long_leases_are_checkpointed_at_intervals() {
        let mut lessor = Lessor::new(MIN_TTL);
        lessor.enable_checkpoints();
        // Leases 1 and 3 outlive the checkpoint interval of 300 s. Lease 2 does not, and lease 4 is revoked.
        lessor.grant(1, 1000, secs(0)).unwrap();
        lessor.promote(secs(0), secs(0));
        lessor.grant(2, 300, secs(0)).unwrap();
        lessor.grant(3, 2000, secs(0)).unwrap();
        lessor.grant(4, 2000, secs(0)).unwrap();
        lessor.revoke(4).unwrap();
        // Checkpoints are (lease ID, remaining TTL). With a limit of 1, lease 3 waits for the next call.
        assert!(
            lessor
                .take_due_checkpoints(secs(299), MAX_RESULTS)
                .is_empty()
        );
        assert_eq!(lessor.take_due_checkpoints(secs(300), 1), [(1, 700)]);
        assert_eq!(
            lessor.take_due_checkpoints(secs(300), MAX_RESULTS),
            [(3, 1700)]
        );
        assert!(
            lessor
                .take_due_checkpoints(secs(599), MAX_RESULTS)
                .is_empty()
        );

        // Applying a checkpoint at 301 s schedules the next one for 601 s. A renewal clears the checkpoint.
        for (id, remaining) in [(1, 700), (3, 1700)] {
            assert!(lessor.checkpoint(id, remaining, secs(301)));
            assert!(lessor.has_checkpoint_to_clear(id));
        }
        assert_eq!(lessor.renew(3, secs(600)), Ok(Some(2000)));
        assert!(!lessor.has_checkpoint_to_clear(3));
        assert_eq!(
            lessor.take_due_checkpoints(secs(601), MAX_RESULTS),
            [(1, 399), (3, 1999)]
        );

        // Nothing is due on a follower. The next leader starts from the checkpoint or the full TTL, plus 1 s.
        lessor.checkpoint(1, 399, secs(601));
        lessor.demote();
        assert!(
            lessor
                .take_due_checkpoints(secs(5000), MAX_RESULTS)
                .is_empty()
        );
        lessor.promote(secs(5000), secs(1));
        assert_eq!(lessor.time_to_live(1, secs(5000)).unwrap().remaining, 400);
        assert_eq!(lessor.time_to_live(3, secs(5000)).unwrap().remaining, 2001);
    }

    #[test]
    fn no_checkpoint_is_due_unless_enabled() {
        let mut lessor = leader_lessor();
        lessor.grant(1, 1000, secs(0)).unwrap();
        // A checkpoint of 700 s for lease 1 arrives from a member that has checkpoints enabled.
        lessor.checkpoint(1, 700, secs(0));
        assert!(
            lessor
                .take_due_checkpoints(secs(900), MAX_RESULTS)
                .is_empty()
        );
        assert!(!lessor.has_checkpoint_to_clear(1));
    }

    #[test]
    fn lease_with_full_ttl_is_checkpointed_later() {
        let mut lessor = Lessor::new(MIN_TTL);
        lessor.enable_checkpoints();
        lessor.grant(1, 1000, secs(0)).unwrap();
        // Extended by 400 s, the lease still has more than its TTL of 1000 s at the first checkpoint, which is skipped.
        lessor.promote(secs(0), secs(400));
        assert!(
            lessor
                .take_due_checkpoints(secs(300), MAX_RESULTS)
                .is_empty()
        );
        assert_eq!(
            lessor.take_due_checkpoints(secs(600), MAX_RESULTS),
            [(1, 800)]
        );
    }

    #[test]
    fn lease_row_round_trips() {
        let mut lessor = leader_lessor();
        // Clients choose lease IDs, and may choose negative ones.
        let (id, ttl, remaining_ttl) = (-7, 60, 30);
        lessor.grant(id, ttl, secs(0)).unwrap();
        lessor.checkpoint(id, remaining_ttl, secs(0));
        let row = lessor.row(id).unwrap();
        let mut reloaded = Lessor::new(MIN_TTL);
        reloaded.load(&row).unwrap();
        assert_eq!(reloaded.row(id), Some(row));
        assert!(reloaded.load(b"\xff").is_err());
    }
}
