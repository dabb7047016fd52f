//! The fence: a CORRUPT alarm for a member ID that no member has. It is in the log, so it survives restarts and
//! elections. Unlike the fence of a migration, it also freezes users, and ends reads and renewals.

use proto::etcdserverpb::{AlarmMember, AlarmType};

/// The first half of each fence's member ID. The second is a checksum of the successor's site name.
const PREFIX: u32 = 0xfe2c_ee00;

/// The fence for one successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fence(pub(crate) u32);

impl Fence {
    /// The fence that lets the site with this name succeed.
    pub fn for_site(site: &str) -> Self {
        Self(crc32c::crc32c(site.as_bytes()))
    }

    /// The fence that an alarm stands for, if it is one.
    pub fn of_alarm(alarm_type: i32, member_id: u64) -> Option<Self> {
        let is_fence =
            alarm_type == AlarmType::Corrupt as i32 && member_id >> 32 == u64::from(PREFIX);
        // The cast keeps the second half.
        is_fence.then_some(Self(member_id as u32))
    }

    /// Its alarm.
    pub fn alarm(self) -> AlarmMember {
        AlarmMember {
            member_id: u64::from(PREFIX) << 32 | u64::from(self.0),
            alarm: AlarmType::Corrupt as i32,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_is_recognized_by_its_alarm() {
        let fence = Fence::for_site("123456789");
        let AlarmMember { member_id, alarm } = fence.alarm();
        // Fences stay in logs and archives, so this layout must not change.
        assert_eq!(member_id, 0xfe2c_ee00_e306_9283);
        assert_eq!(Fence::of_alarm(alarm, member_id), Some(fence));
        assert_eq!(Fence::of_alarm(AlarmType::Nospace as i32, member_id), None);
        let migration_fence = 0xfe2c_ed66_7788_0102;
        assert_eq!(Fence::of_alarm(alarm, migration_fence), None);
    }
}
