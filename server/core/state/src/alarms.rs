//! Alarms: each a member and a type, kept in etcd's `alarm` bucket.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{AlarmMember, AlarmType};

/// The raised alarms. As in etcd, an unknown type is kept like any other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    raised: BTreeSet<(i32, u64)>,
}

/// An alarm's name as etcd reports it. For an unknown type, that is its number.
pub fn alarm_name(alarm: i32) -> String {
    let known = AlarmType::try_from(alarm);
    known.map_or_else(
        |_| alarm.to_string(),
        |known| known.as_str_name().to_owned(),
    )
}

impl Alarms {
    /// From the keys of the bucket.
    ///
    /// # Errors
    /// Which row is damaged.
    pub(crate) fn load(rows: impl Iterator<Item = Bytes>) -> Result<Self, String> {
        let mut alarms = Self::default();
        for row in rows {
            let alarm = AlarmMember::decode(row)
                .map_err(|error| format!("a row of family alarm: {error}"))?;
            alarms.raised.insert((alarm.alarm, alarm.member_id));
        }
        Ok(alarms)
    }

    /// Raises an alarm; one that is raised already stays.
    pub(crate) fn raise(&mut self, member_id: u64, alarm: impl Into<i32>) -> AlarmMember {
        let alarm = alarm.into();
        self.raised.insert((alarm, member_id));
        alarm_member(member_id, alarm)
    }

    /// Clears an alarm; `None` when it was not raised.
    pub(crate) fn clear(&mut self, member_id: u64, alarm: impl Into<i32>) -> Option<AlarmMember> {
        let alarm = alarm.into();
        let was_raised = self.raised.remove(&(alarm, member_id));
        was_raised.then(|| alarm_member(member_id, alarm))
    }

    /// The alarms of a type; of all types for `None`.
    pub fn of(&self, alarm: impl Into<i32>) -> Vec<AlarmMember> {
        let alarm = alarm.into();
        let matches_type =
            |raised: &&(i32, u64)| alarm == AlarmType::None as i32 || raised.0 == alarm;
        self.raised
            .iter()
            .filter(matches_type)
            .map(|(alarm, id)| alarm_member(*id, *alarm))
            .collect()
    }

    /// Whether a member has raised an alarm of a type.
    pub fn is_raised_by(&self, member_id: u64, alarm: AlarmType) -> bool {
        self.raised.contains(&(alarm as i32, member_id))
    }

    /// Whether any member has raised an alarm of a type.
    pub fn is_raised(&self, alarm: AlarmType) -> bool {
        self.raised.iter().any(|raised| raised.0 == alarm as i32)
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
        assert_eq!(alarms.clear(1, AlarmType::Nospace), None);
        let raised = alarms.raise(1, AlarmType::Nospace);
        assert_eq!(alarms.raise(1, AlarmType::Nospace), raised);
        alarms.raise(2, AlarmType::Corrupt);
        assert_eq!(alarms.of(AlarmType::Nospace), [raised]);
        assert_eq!(alarms.of(AlarmType::None).len(), 2);
        let rows = alarms
            .of(AlarmType::None)
            .into_iter()
            .map(|alarm| alarm_key(&alarm));
        assert_eq!(Alarms::load(rows), Ok(alarms.clone()));
        assert_eq!(alarms.clear(1, AlarmType::Nospace), Some(raised));
        assert!(!alarms.is_raised(AlarmType::Nospace));
        assert!(alarms.is_raised(AlarmType::Corrupt));
        assert!(Alarms::load([Bytes::from_static(b"\xff")].into_iter()).is_err());
    }
}
