//! The fence stops a cluster for its successor. It is a CORRUPT alarm for a member ID that no member has, and that ID
//! names its owner. It is in the log, so it survives restarts and elections.
//!
//! Every etcd since 3.4 then refuses puts, deletes, grants, expiries and compactions. It still answers reads, renews
//! leases and changes users. The fence of a site, which only Cairn gets, ends those too.

use proto::etcdserverpb::{AlarmMember, AlarmType};

/// The first half of the member ID of a site's fence. The second is a checksum of the successor's site name.
const SITE_PREFIX: u64 = 0xfe2c_ee00;
/// The first 24 bits for a migration. The next 24 are of the new cluster's ID, and the rest is the attempt.
const MIGRATION_PREFIX: u64 = 0xfe_2ced;
const MIGRATION_SHIFT: u32 = 40;
const TARGET_MASK: u64 = 0xff_ffff;

/// The fence for one successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence(u64);

/// What has raised a fence. Nothing else lifts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A demotion or a promotion.
    Site,
    /// `cairn migrate cutover`.
    Cutover,
    /// `cairn migrate back`.
    Return,
}

impl Fence {
    /// The fence that lets the site with this name succeed.
    pub fn for_site(site: &str) -> Self {
        Self::for_site_checksum(crc32c::crc32c(site.as_bytes()))
    }

    pub(crate) fn for_site_checksum(checksum: u32) -> Self {
        Self(SITE_PREFIX << u32::BITS | u64::from(checksum))
    }

    /// The fence of an attempt to replace an etcd with the cluster `target`. Each attempt has its own, so a delayed
    /// request to lift one cannot lift a later one. Nor do the followers of a rehearsal lift that of the real migration.
    pub fn for_cutover(target: u64, attempt: u16) -> Self {
        let target = (target & TARGET_MASK) << u16::BITS;
        Self(MIGRATION_PREFIX << MIGRATION_SHIFT | target | u64::from(attempt))
    }

    /// The fence with which this cluster returns to etcd. No attempt has the number 0.
    pub fn for_return(cluster_id: u64) -> Self {
        Self::for_cutover(cluster_id, 0)
    }

    /// The fence that an alarm stands for, if it is one.
    pub fn of_alarm(alarm_type: i32, member_id: u64) -> Option<Self> {
        let has_prefix = member_id >> u32::BITS == SITE_PREFIX
            || member_id >> MIGRATION_SHIFT == MIGRATION_PREFIX;
        (alarm_type == AlarmType::Corrupt as i32 && has_prefix).then_some(Self(member_id))
    }

    /// The same, but only the fence of a site.
    pub fn of_site_alarm(alarm_type: i32, member_id: u64) -> Option<Self> {
        Self::of_alarm(alarm_type, member_id).filter(|fence| fence.owner() == Owner::Site)
    }

    /// Its alarm.
    pub fn alarm(self) -> AlarmMember {
        AlarmMember {
            member_id: self.0,
            alarm: AlarmType::Corrupt as i32,
        }
    }

    /// Its owner.
    pub fn owner(self) -> Owner {
        // The cast keeps the attempt.
        match (self.0 >> u32::BITS, self.0 as u16) {
            (SITE_PREFIX, _) => Owner::Site,
            (_, 0) => Owner::Return,
            _ => Owner::Cutover,
        }
    }

    /// The attempt, if this is the fence of a cut-over to the cluster `target`.
    pub fn attempt_for(self, target: u64) -> Option<u16> {
        let attempt = self.0 as u16;
        (self.owner() == Owner::Cutover && self == Self::for_cutover(target, attempt))
            .then_some(attempt)
    }

    /// Names the owner, for users.
    pub fn problem(self) -> &'static str {
        match self.owner() {
            Owner::Site => "this cluster is fenced for its standby",
            Owner::Cutover => "a migration has fenced this cluster",
            Owner::Return => "a migration has fenced this cluster, to go back to etcd",
        }
    }

    /// Says how to go on.
    pub fn remedy(self) -> &'static str {
        match self.owner() {
            Owner::Site => "Promote the standby, or run 'cairn standby cancel'.",
            Owner::Cutover => {
                "If that migration has cut over, stop this cluster. Otherwise run 'cairn migrate abort'."
            }
            Owner::Return => {
                "If etcd serves in its place, stop this cluster. Otherwise run 'cairn migrate abort --force'."
            }
        }
    }

    /// The problem and its remedy.
    pub fn describe(self) -> String {
        format!("{}. {}", self.problem(), self.remedy())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGET: u64 = 0x1122_3344_5566_7788;

    #[test]
    fn alarm_names_the_owner() {
        // Fences stay in logs and archives, so these IDs must not change.
        for (fence, member_id, owner, attempt) in [
            (
                Fence::for_site("123456789"),
                0xfe2c_ee00_e306_9283,
                Owner::Site,
                None,
            ),
            (
                Fence::for_cutover(TARGET, 0x102),
                0xfe2c_ed66_7788_0102,
                Owner::Cutover,
                Some(0x102),
            ),
            (
                Fence::for_return(TARGET),
                0xfe2c_ed66_7788_0000,
                Owner::Return,
                None,
            ),
        ] {
            let alarm = AlarmType::Corrupt as i32;
            assert_eq!(fence.alarm(), AlarmMember { member_id, alarm });
            assert_eq!((fence.owner(), fence.attempt_for(TARGET)), (owner, attempt));
            assert_eq!(fence.attempt_for(1), None);

            assert_eq!(Fence::of_alarm(alarm, member_id), Some(fence));
            assert_eq!(
                Fence::of_site_alarm(alarm, member_id).is_some(),
                owner == Owner::Site
            );
            assert_eq!(Fence::of_alarm(AlarmType::Nospace as i32, member_id), None);
            assert_eq!(Fence::of_alarm(alarm, 0x8e9e_05c5_2164_694d), None);
        }
    }
}
