//! A copy of another cluster's state, which follows that cluster's events and can become the state of a new cluster.
//! It never expires a lease, compacts or changes a user by itself.

use std::{collections::BTreeMap, sync::Arc};

use mvcc::{Engine, Family, Read, Store, View};
use prost::Message;
use proto::{cairnpb::Fork, leasepb::Lease, mvccpb::Event};
use succession::fork::{MAX_FORKS, first_histories, first_revision, log_start};

use crate::{
    Applied, Auth, Fatal, Members,
    machine::{
        CONF_STATE_KEY, CONSISTENT_INDEX_KEY, STORAGE_VERSION_KEY, TERM_KEY, all_rows, lease_rows,
        load_auth,
    },
    members::conf_state_json,
    site,
};

/// The granted TTL of each lease in seconds, by its ID.
pub type Leases = BTreeMap<i64, i64>;

/// The families that describe a cluster itself, and not what its clients have stored.
const CLUSTER_FAMILIES: [Family; 4] = [
    Family::Alarm,
    Family::Cluster,
    Family::Members,
    Family::MembersRemoved,
];

/// The copy, on an engine into which a snapshot of the source was imported. Every error is fatal.
pub struct Replica<E: Engine> {
    store: Store<E>,
}

impl<E: Engine> Replica<E> {
    /// Opens the state that the engine holds.
    pub fn open(engine: Arc<E>) -> Result<Self, Fatal> {
        let store = Store::open(engine)?;
        Ok(Self { store })
    }

    /// The storage engine.
    pub fn engine(&self) -> &E {
        self.store.engine()
    }

    /// The keys after the last change.
    pub fn view(&self) -> View<E::Snapshot> {
        self.store.view()
    }

    /// Users and roles, as of the snapshot.
    pub fn auth(&self) -> Result<Auth, Fatal> {
        load_auth(self.engine())
    }

    /// Applies the events of whole revisions with one write, and skips the revisions that the copy has. Returns false,
    /// and writes nothing, if a revision is missing or an event contradicts the copy.
    pub fn replay(&mut self, events: &[Event]) -> Result<bool, Fatal> {
        let revision_of = |event: &Event| event.kv.as_ref().map_or(i64::MAX, |kv| kv.mod_revision);
        let revision = self.view().revision();
        let known_events = events
            .iter()
            .take_while(|event| revision_of(event) <= revision);
        let events = &events[known_events.count()..];
        if events.is_empty() {
            return Ok(true);
        }

        let keys = events.iter().flat_map(|event| &event.kv);
        self.store.prefetch(keys.map(|kv| &kv.key[..]).collect())?;
        let mut writer = self.store.begin();
        for events in events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            if !writer.replay(events)? {
                return Ok(false);
            }
        }
        writer.commit()?;
        Ok(true)
    }

    /// Schedules a compaction that the source has made, unless the copy has it or a later one.
    pub fn compact(&mut self, revision: i64) -> Result<(), Fatal> {
        if revision > self.view().compact_revision() {
            let mut writer = self.store.begin();
            writer.compact(revision)?;
            writer.commit()?;
        }
        Ok(())
    }

    /// Does one bounded piece of the scheduled compactions. Returns whether more is left.
    pub fn compaction_step(&mut self) -> Result<bool, Fatal> {
        self.store.compaction_step()?;
        Ok(self.store.compaction_pending())
    }

    /// The leases of the snapshot, or of the last [`Replica::replace_leases`]. Events do not show grants and revocations.
    pub fn leases(&self) -> Result<Leases, Fatal> {
        read_leases(self.engine())
    }

    /// Replaces all leases. Each will start with its whole TTL, because renewals cannot be copied.
    pub fn replace_leases(&mut self, leases: &Leases) -> Result<(), Fatal> {
        let to_row = |(&id, &ttl): (&i64, &i64)| {
            let lease = Lease {
                id,
                ttl,
                remaining_ttl: 0,
            };
            (id.to_be_bytes().to_vec(), lease.encode_to_vec())
        };
        let mut missing_rows: BTreeMap<_, _> = leases.iter().map(to_row).collect();

        let old_rows = all_rows(self.engine(), Family::Lease)?;
        let mut writer = self.store.begin();
        for (key, old_row) in old_rows {
            match missing_rows.get(&key[..]) {
                Some(row) if *row == old_row => _ = missing_rows.remove(&key[..]),
                Some(_) => {}
                None => writer.delete_row(Family::Lease, &key)?,
            }
        }
        for (key, row) in missing_rows {
            writer.put_row(Family::Lease, &key, &row)?;
        }
        writer.commit()?;
        Ok(())
    }

    /// Durably makes this the state of a new cluster, whose log begins after `applied`. The source's members, alarms
    /// and versions are dropped. The work does not depend on the number of keys, and can be repeated after a crash.
    pub fn promote(&mut self, members: &Members, applied: Applied) -> Result<(), Fatal> {
        // An etcd has forks if it was restored from Cairn. The new cluster may get the ID of one of those ancestors.
        let forks = site::forks(&self.view())?;
        self.begin_cluster(members, applied, &forks, None)
    }

    /// Like [`Replica::promote`], for the state of a standby or of its old primary. It does nothing if the state has the
    /// fork already. Leases get their whole TTL: a checkpoint may be older than the last renewal.
    pub fn fork(mut self, fork: &Fork, members: &Members) -> Result<(), Fatal> {
        let mut forks = site::forks(&self.view())?;
        if forks.last() == Some(fork) {
            return Ok(());
        }
        forks.drain(..forks.len().saturating_sub(MAX_FORKS - 1));
        forks.push(fork.clone());
        // A copy does not see the primary's defragmentations, so its largest size ever would count against the quota.
        self.store.record_defragmentation()?;
        self.replace_leases(&self.leases()?)?;
        let (index, term) = log_start(fork);
        self.begin_cluster(members, Applied { index, term }, &forks, Some(fork))
    }

    /// One write changes the cluster, so a crash leaves the state of the old one or of the new one.
    fn begin_cluster(
        &mut self,
        members: &Members,
        applied: Applied,
        forks: &[Fork],
        new_fork: Option<&Fork>,
    ) -> Result<(), Fatal> {
        let mut old_rows = vec![(Family::Meta, STORAGE_VERSION_KEY.into())];
        for family in CLUSTER_FAMILIES {
            let rows = all_rows(self.engine(), family)?;
            old_rows.extend(rows.into_iter().map(|(key, _)| (family, key)));
        }

        let mut writer = self.store.begin();
        for (family, key) in old_rows {
            writer.delete_row(family, &key)?;
        }
        for (key, row) in members.iter().map(|member| member.row()) {
            writer.put_row(Family::Members, &key, &row)?;
        }
        let conf_state = conf_state_json(&members.conf_state());
        writer.put_row(Family::Meta, CONF_STATE_KEY, &conf_state)?;
        writer.put_row(
            Family::Meta,
            CONSISTENT_INDEX_KEY,
            &applied.index.to_be_bytes(),
        )?;
        writer.put_row(Family::Meta, TERM_KEY, &applied.term.to_be_bytes())?;
        if !forks.is_empty() {
            // Serializing strings and numbers cannot fail.
            let row = serde_json::to_vec(forks).unwrap_or_default();
            writer.put_row(Family::Cluster, site::FORKS_KEY, &row)?;
        }
        if let Some(fork) = new_fork {
            let row = serde_json::to_vec(&first_histories(fork)).unwrap_or_default();
            writer.put_row(Family::Cluster, site::HISTORIES_KEY, &row)?;
            if fork.is_forced {
                let unused_key = format!("cairn/fork/{}", fork.cluster_id);
                writer.skip_to(first_revision(fork), unused_key.into())?;
            }
        }
        writer.commit()?;

        let wait = true;
        Ok(self.engine().flush_all(wait).map_err(mvcc::Error::from)?)
    }
}

pub(crate) fn read_leases(rows: &impl Read) -> Result<Leases, Fatal> {
    let decode = |row| match Lease::decode(row) {
        Ok(lease) => Ok((lease.id, lease.ttl)),
        Err(error) => Err(Fatal::Store(format!("a row of family lease: {error}"))),
    };
    lease_rows(rows)?.into_iter().map(decode).collect()
}

#[cfg(test)]
mod tests {
    use mvcc::MemEngine;
    use proto::{
        etcdserverpb::{DeleteRangeRequest, PutRequest},
        mvccpb::{KeyValue, event::EventType},
    };

    use super::*;
    use crate::{Machine, Member, Options};

    fn empty_replica() -> Replica<MemEngine> {
        Replica::open(Arc::new(MemEngine::default())).unwrap()
    }

    fn put(key: &'static str, create_revision: i64, mod_revision: i64, version: i64) -> Event {
        let kv = KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            ..KeyValue::default()
        };
        Event {
            kv: Some(kv),
            ..Event::default()
        }
    }

    fn delete(key: &'static str, revision: i64) -> Event {
        Event {
            r#type: EventType::Delete.into(),
            ..put(key, 0, revision, 0)
        }
    }

    #[test]
    fn replayed_events_give_the_hash_of_their_requests() {
        let mut source = Store::open(Arc::new(MemEngine::default())).unwrap();
        let mut writer = source.begin();
        for key in ["a", "b", "a"] {
            let request = PutRequest {
                key: key.into(),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
        }
        let request = DeleteRangeRequest {
            key: "a".into(),
            range_end: "c".into(),
            prev_kv: false,
        };
        writer.delete_range(&request).unwrap();
        writer.commit().unwrap();

        let events = [
            put("a", 2, 2, 1),
            put("b", 3, 3, 1),
            put("a", 2, 4, 2),
            delete("a", 5),
            delete("b", 5),
        ];
        let mut replica = empty_replica();
        assert!(replica.replay(&events[..2]).unwrap());
        // A resumed watch repeats the last revision.
        assert!(replica.replay(&events[1..]).unwrap());
        assert_eq!(replica.view().hash_kv(0), source.view().hash_kv(0));
    }

    #[test]
    fn gap_or_contradiction_writes_nothing() {
        for wrong_event in [
            put("b", 4, 4, 1),
            put("a", 3, 3, 1),
            put("a", 2, 3, 3),
            put("b", 2, 3, 2),
            delete("b", 3),
            Event::default(),
        ] {
            let mut replica = empty_replica();
            let events = [put("a", 2, 2, 1), wrong_event];
            assert!(!replica.replay(&events).unwrap(), "{events:?}");
            assert_eq!(replica.view().revision(), 1);
        }
    }

    #[test]
    fn promoted_replica_has_new_members_and_the_last_leases() {
        let engine = Arc::new(MemEngine::default());
        let mut replica = Replica::open(Arc::clone(&engine)).unwrap();
        let mut leased = put("a", 2, 2, 1);
        leased.kv.as_mut().unwrap().lease = 9;
        assert!(replica.replay(&[leased]).unwrap());
        replica.replace_leases(&[(7, 5), (8, 5)].into()).unwrap();
        let leases = Leases::from([(8, 60), (9, 5)]);
        replica.replace_leases(&leases).unwrap();
        assert_eq!(replica.leases().unwrap(), leases);

        let only_member = |id| -> Members {
            let member = Member {
                id,
                ..Member::default()
            };
            [member].into_iter().collect()
        };
        let applied = Applied { index: 70, term: 3 };
        replica.promote(&only_member(1), applied).unwrap();
        replica.promote(&only_member(2), applied).unwrap();

        let options = Options {
            member_id: 2,
            quota_bytes: 0,
            max_learners: 1,
            min_lease_ttl: 2,
        };
        let published = Machine::open(engine, options).unwrap().published();
        assert_eq!(published.applied, applied);
        assert_eq!(published.members.conf_state().voters, [2]);
        assert_eq!(published.view.lease_keys(9).unwrap(), ["a"]);
    }
}
