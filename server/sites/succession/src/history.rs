//! The identity of a history. A cluster ID comes from flags, so a cluster that is restored or created again keeps it.
//!
//! A member names its history when a standby or an archiver needs that. The entry is a request to list alarms, which
//! changes nothing in etcd. A member whose stored state lacks the name adds another.

use proto::{
    cairnpb::History,
    etcdserverpb::{AlarmRequest, alarm_request::AlarmAction},
    mvccpb::KeyValue,
};

/// The type of alarms that the naming entry lists. It stays in logs and archives, so it must not change.
const NAMING_TYPE: i32 = 0x0ca1_2000;
/// A state remembers this many histories, and this many IDs of each.
const MAX_HISTORIES: usize = 16;
const MAX_IDS: usize = 16;

/// The request that gives the history this ID.
pub fn naming_request(id: u64) -> AlarmRequest {
    AlarmRequest {
        action: AlarmAction::Get.into(),
        member_id: id,
        alarm: NAMING_TYPE,
    }
}

/// The ID that a request gives the history, if it does.
pub fn id_in(request: &AlarmRequest) -> Option<u64> {
    Some(request.member_id).filter(|id| *id != 0 && *request == naming_request(*id))
}

/// The IDs of the current history.
pub fn ids(histories: &[History]) -> &[String] {
    histories.last().map_or(&[], |history| &history.ids)
}

/// Whether two lists of IDs are those of one history.
pub fn is_same(first: &[String], second: &[String]) -> bool {
    first.iter().any(|id| second.contains(id))
}

/// Adds an ID to the current history.
pub fn name(histories: &mut Vec<History>, id: u64) {
    let mut current = histories.pop().unwrap_or_default();
    // The first ID stays, because the oldest copies know only that one.
    current.ids.truncate(MAX_IDS - 1);
    current.ids.push(format!("{id:x}"));
    histories.push(current);
}

/// Begins a history that shares the entries up to `index` with the current one.
pub fn begin(histories: &mut Vec<History>, index: u64, revision: i64) {
    // No copy can refer to a history without an ID.
    let unnamed = histories.pop_if(|history| history.ids.is_empty());
    histories.drain(..histories.len().saturating_sub(MAX_HISTORIES - 1));
    histories.push(History {
        ids: Vec::new(),
        index: unnamed.map_or(index, |unnamed| unnamed.index.min(index)),
        revision,
    });
}

/// Whether the log of `source` has all entries of a copy, whose last one is at `index`. `None` if an ID is missing.
pub fn continues(source: &[History], copy: &[History], index: u64) -> Option<bool> {
    if source.is_empty() || ids(copy).is_empty() {
        return None;
    }
    let shared = source
        .iter()
        .rposition(|history| is_same(&history.ids, ids(copy)));
    Some(shared.is_some_and(|shared| {
        source[shared + 1..]
            .iter()
            .all(|later| later.index >= index)
    }))
}

/// Whether a state of `source` may replace a copy, when no entry can be compared. A copy with an ID needs proof.
pub fn may_replace(source: &[History], copy: &[History], index: u64) -> bool {
    continues(source, copy, index).unwrap_or(ids(copy).is_empty())
}

/// What a key of a later state shows about a history without an ID, such as that of etcd: whether it descends from a copy
/// at `revision`, which has this key as `copied`. `None` if the key was created since.
pub fn key_descends(later: &KeyValue, copied: Option<&KeyValue>, revision: i64) -> Option<bool> {
    let fits = |copied: &KeyValue| {
        copied == later
            || (later.mod_revision > revision
                && later.create_revision == copied.create_revision
                && (1..=later.mod_revision - revision).contains(&(later.version - copied.version)))
    };
    (later.create_revision <= revision).then(|| copied.is_some_and(fits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(ids: &[u64]) -> Vec<History> {
        let mut histories = Vec::new();
        ids.iter().for_each(|id| name(&mut histories, *id));
        histories
    }

    #[test]
    fn only_the_same_log_continues_a_copy() {
        let copy = named(&[1]);
        assert!(may_replace(&named(&[1, 2]), &copy, 50));
        assert!(!may_replace(&named(&[2]), &copy, 50));
        assert!(!may_replace(&[], &copy, 50));
        assert!(may_replace(&copy, &[], 50));

        // A recovery removes two members, at the entries 51 and 52.
        let mut source = copy.clone();
        begin(&mut source, 50, 9);
        begin(&mut source, 51, 9);
        name(&mut source, 2);
        assert!(may_replace(&source, &copy, 50));
        assert!(!may_replace(&source, &copy, 51));
        // A standby sees no changes of members, only the new ID.
        assert!(may_replace(&source, &named(&[1, 2]), 60));

        begin(&mut source, 0, 9);
        assert!(!may_replace(&source, &copy, 1));
    }

    #[test]
    fn key_that_is_older_than_a_copy_must_be_in_it() {
        let key = |create_revision, mod_revision, version| KeyValue {
            create_revision,
            mod_revision,
            version,
            ..KeyValue::default()
        };
        let copied = key(3, 5, 2);
        for (later, expected) in [
            (key(3, 5, 2), Some(true)),
            (key(3, 12, 4), Some(true)),
            (key(3, 12, 5), Some(false)),
            (key(3, 12, 2), Some(false)),
            (key(3, 6, 3), Some(false)),
            (key(4, 12, 3), Some(false)),
            (key(11, 12, 2), None),
        ] {
            assert_eq!(
                key_descends(&later, Some(&copied), 10),
                expected,
                "{later:?}"
            );
        }
        assert_eq!(key_descends(&copied, None, 10), Some(false));
    }

    #[test]
    fn histories_and_ids_are_bounded() {
        let mut histories = named(&Vec::from_iter(1..100));
        assert_eq!(ids(&histories).len(), MAX_IDS);
        assert!(may_replace(&histories, &named(&[1]), 1));
        for id in 100..200 {
            begin(&mut histories, id, 0);
            name(&mut histories, id);
        }
        assert_eq!(histories.len(), MAX_HISTORIES);
    }
}
