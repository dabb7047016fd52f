//! The fence: a CORRUPT alarm for a member ID that no member has. Every etcd since 3.4 then refuses puts, deletes,
//! grants, expiries and compactions, also after a restart. It still answers reads and renews leases.

use crate::{Attempt, ClusterId};

/// The first 24 bits of each fence's member ID. The next 24 are of the new cluster's ID, and the rest is the attempt.
const PREFIX: u64 = 0xfe_2ced;
const PREFIX_SHIFT: u32 = 40;
const TARGET_MASK: u64 = 0xff_ffff;

/// One fence. Each attempt has its own, so a delayed request to lift one cannot lift a later one. Each new cluster has
/// its own too, so the followers of a rehearsal never lift the fence of the real migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence(u64);

impl Fence {
    /// The fence of an attempt to replace the source with the cluster `target`.
    pub fn new(target: ClusterId, attempt: Attempt) -> Self {
        let target = (target.0 & TARGET_MASK) << Attempt::BITS;
        Self(PREFIX << PREFIX_SHIFT | target | u64::from(attempt))
    }

    /// The fence that a CORRUPT alarm of this member ID stands for, if it is one.
    pub fn of_member(member_id: u64) -> Option<Self> {
        (member_id >> PREFIX_SHIFT == PREFIX).then_some(Self(member_id))
    }

    /// The member ID of the alarm.
    pub fn member_id(self) -> u64 {
        self.0
    }

    /// The attempt, if this is a fence for the cluster `target`.
    pub fn attempt_for(self, target: ClusterId) -> Option<Attempt> {
        // The cast keeps the last bits.
        let attempt = self.0 as Attempt;
        (self == Self::new(target, attempt)).then_some(attempt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_names_its_cluster_and_attempt() {
        let target = ClusterId(0x1122_3344_5566_7788);
        let fence = Fence::new(target, 0x102);
        // Fences stay in the data of old sources, so this layout must not change.
        assert_eq!(fence.member_id(), 0xfe2c_ed66_7788_0102);
        assert_eq!(Fence::of_member(fence.member_id()), Some(fence));
        assert_eq!(fence.attempt_for(target), Some(0x102));
        assert_eq!(fence.attempt_for(ClusterId(1)), None);
        assert_eq!(Fence::of_member(0x8e9e_05c5_2164_694d), None);
    }
}
