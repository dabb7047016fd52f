//! Alarms. Each is a pair of a member ID and an alarm type, stored in etcd's `alarm` bucket.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{AlarmMember, AlarmType};
use succession::Fence;

/// The raised alarms. As in etcd, an unknown type is kept like any other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// Pairs of alarm type and member ID.
    raised: BTreeSet<(i32, u64)>,
}

/// An alarm's name as etcd reports it. For an unknown type, that is its number.
pub fn alarm_name(alarm_type: i32) -> String {
    let known = AlarmType::try_from(alarm_type);
    known.map_or_else(
        |_| alarm_type.to_string(),
        |known| known.as_str_name().to_owned(),
    )
}

impl Alarms {
    /// Loads the alarms from the keys of the bucket: each key is an encoded `AlarmMember`.
    ///
    /// # Errors
    /// A key cannot be decoded.
    pub(crate) fn load(keys: impl Iterator<Item = Bytes>) -> Result<Self, String> {
        let mut alarms = Self::default();
        for key in keys {
            let alarm = AlarmMember::decode(key)
                .map_err(|error| format!("a row of family alarm: {error}"))?;
            alarms.raised.insert((alarm.alarm, alarm.member_id));
        }
        Ok(alarms)
    }

    /// Raises an alarm. Raising it again changes nothing.
    pub(crate) fn raise(&mut self, member_id: u64, alarm_type: impl Into<i32>) -> AlarmMember {
        let alarm_type = alarm_type.into();
        self.raised.insert((alarm_type, member_id));
        alarm_member(member_id, alarm_type)
    }

    /// Clears an alarm; `None` when it was not raised.
    pub(crate) fn clear(
        &mut self,
        member_id: u64,
        alarm_type: impl Into<i32>,
    ) -> Option<AlarmMember> {
        let alarm_type = alarm_type.into();
        let was_raised = self.raised.remove(&(alarm_type, member_id));
        was_raised.then(|| alarm_member(member_id, alarm_type))
    }

    /// The raised alarms of one type. `AlarmType::None` selects all types.
    pub fn of(&self, alarm_type: impl Into<i32>) -> Vec<AlarmMember> {
        let requested_type = alarm_type.into();
        let selects_all = requested_type == AlarmType::None as i32;
        self.raised
            .iter()
            .filter(|(alarm_type, _)| selects_all || *alarm_type == requested_type)
            .map(|(alarm_type, member_id)| alarm_member(*member_id, *alarm_type))
            .collect()
    }

    /// Whether a member has raised an alarm of a type.
    pub fn is_raised_by(&self, member_id: u64, alarm: AlarmType) -> bool {
        self.raised.contains(&(alarm as i32, member_id))
    }

    /// The fence with which the cluster has stopped for a successor.
    pub fn fence(&self) -> Option<Fence> {
        let mut raised = self.raised.iter();
        raised.find_map(|(alarm_type, member_id)| Fence::of_site_alarm(*alarm_type, *member_id))
    }

    /// Whether any member has raised an alarm of a type.
    pub fn is_raised(&self, alarm: AlarmType) -> bool {
        self.raised
            .iter()
            .any(|(alarm_type, _)| *alarm_type == alarm as i32)
    }
}

/// The row key of an alarm.
pub(crate) fn alarm_key(alarm: &AlarmMember) -> Bytes {
    alarm.encode_to_vec().into()
}

fn alarm_member(member_id: u64, alarm: i32) -> AlarmMember {
    AlarmMember { member_id, alarm }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_raised_once_and_found_by_type() {
        let mut alarms = Alarms::default();
        // Clearing an alarm that is not raised does nothing.
        assert_eq!(alarms.clear(1, AlarmType::Nospace), None);
        // Member 1 raises NOSPACE twice, and member 2 raises CORRUPT. Listing the type `None` returns both alarms.
        let raised = alarms.raise(1, AlarmType::Nospace);
        assert_eq!(alarms.raise(1, AlarmType::Nospace), raised);
        alarms.raise(2, AlarmType::Corrupt);
        assert_eq!(alarms.of(AlarmType::Nospace), [raised]);
        assert_eq!(alarms.of(AlarmType::None).len(), 2);

        // The alarms can be loaded again from their row keys.
        let rows = alarms
            .of(AlarmType::None)
            .into_iter()
            .map(|alarm| alarm_key(&alarm));
        assert_eq!(Alarms::load(rows), Ok(alarms.clone()));

        // Clearing one alarm leaves the other.
        assert_eq!(alarms.clear(1, AlarmType::Nospace), Some(raised));
        assert!(!alarms.is_raised(AlarmType::Nospace));
        assert!(alarms.is_raised(AlarmType::Corrupt));

        let invalid_protobuf = Bytes::from_static(b"\xff");
        assert!(Alarms::load([invalid_protobuf].into_iter()).is_err());
    }
}
