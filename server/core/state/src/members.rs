//! The cluster's members: how conf changes modify them, and how etcd's `members` bucket stores them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proto::raftpb::{ConfChange, ConfChangeType, ConfState};
use serde::{Deserialize, Serialize};

use crate::{error::Error, ids};

/// The value that etcd stores under the ID of a removed member.
pub(crate) const REMOVED: &[u8] = b"removed";

/// One member. It is serialized to the same JSON as in etcd, both in the log and in the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's ID.
    pub id: u64,
    /// The URLs at which other members reach this one.
    #[serde(rename = "peerURLs", default, deserialize_with = "null_is_empty")]
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner, which has no vote.
    #[serde(rename = "isLearner", default, skip_serializing_if = "is_false")]
    pub is_learner: bool,
    /// The member's name; empty until its first start.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The URLs at which clients reach the member; empty until its first start.
    #[serde(
        rename = "clientURLs",
        default,
        skip_serializing_if = "Vec::is_empty",
        deserialize_with = "null_is_empty"
    )]
    pub client_urls: Vec<String>,
}

/// The context of a conf change that adds or promotes a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Change {
    #[serde(flatten)]
    member: Member,
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

fn is_false(value: &bool) -> bool {
    !value
}

/// Go writes a nil slice as `null`, which is read as an empty list.
fn null_is_empty<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// JSON as Go writes it: Go escapes five characters that JSON does not require escaping.
pub(crate) fn go_json<T: Serialize>(value: &T) -> Bytes {
    // Serialization cannot fail: the types passed here have only string keys.
    let text = serde_json::to_string(value)
        .unwrap_or_default()
        .replace('&', "\\u0026")
        .replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('\u{2028}', "\\u2028");
    text.replace('\u{2029}', "\\u2029").into()
}

impl Member {
    /// The member's row in the `members` bucket, as (key, value).
    pub(crate) fn row(&self) -> (Bytes, Bytes) {
        (member_key(self.id), go_json(self))
    }

    /// The protobuf form that clients see.
    pub fn to_proto(&self) -> proto::etcdserverpb::Member {
        proto::etcdserverpb::Member {
            id: self.id,
            name: self.name.clone(),
            peer_ur_ls: self.peer_urls.clone(),
            client_ur_ls: self.client_urls.clone(),
            is_learner: self.is_learner,
        }
    }

    /// Whether the member has ever started. It publishes its name only then.
    pub fn is_started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// The row key of a member.
pub(crate) fn member_key(id: u64) -> Bytes {
    ids::to_text(id).into()
}

/// The row `confState` of the bucket `meta`, in etcd's JSON.
pub(crate) fn conf_state_json(state: &ConfState) -> Bytes {
    let json_array = |ids: &[u64]| {
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        format!("[{}]", ids.join(","))
    };
    let mut json = String::from("{");
    if !state.voters.is_empty() {
        json += &format!("\"voters\":{},", json_array(&state.voters));
    }
    if !state.learners.is_empty() {
        json += &format!("\"learners\":{},", json_array(&state.learners));
    }
    json += "\"auto_leave\":false}";
    json.into()
}

/// The conf change that adds a member, as a voter or as a learner.
pub fn add(request_id: u64, member: &Member) -> ConfChange {
    let kind = if member.is_learner {
        ConfChangeType::ConfChangeAddLearnerNode
    } else {
        ConfChangeType::ConfChangeAddNode
    };
    let context = go_json(&Change {
        member: member.clone(),
        is_promote: false,
    });
    conf_change(request_id, kind, member.id, context)
}

/// The conf change that makes a learner a voter.
pub fn promote(request_id: u64, member_id: u64) -> ConfChange {
    let context = go_json(&Change {
        member: Member {
            id: member_id,
            ..Member::default()
        },
        is_promote: true,
    });
    // etcd's promotion has a nil slice of URLs, which Go writes as `null` and not as `[]`.
    let context = String::from_utf8_lossy(&context).replace("\"peerURLs\":[]", "\"peerURLs\":null");
    let kind = ConfChangeType::ConfChangeAddNode;
    conf_change(request_id, kind, member_id, context.into())
}

/// The conf change that removes a member.
pub fn remove(request_id: u64, member_id: u64) -> ConfChange {
    let kind = ConfChangeType::ConfChangeRemoveNode;
    conf_change(request_id, kind, member_id, Bytes::new())
}

/// The conf change that gives a member other peer URLs.
pub fn update(request_id: u64, member: &Member) -> ConfChange {
    let kind = ConfChangeType::ConfChangeUpdateNode;
    conf_change(request_id, kind, member.id, go_json(member))
}

/// The conf changes that bootstrap a cluster, in ID order, as at the start of etcd's log.
pub fn bootstrap_changes(members: &[Member]) -> Vec<ConfChange> {
    let mut members = members.to_vec();
    members.sort_by_key(|member| member.id);
    let changes = members.iter().map(|member| ConfChange {
        id: None,
        r#type: Some(ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(member.id),
        // An initial member is written as plain member JSON, without the promotion flag.
        context: Some(go_json(member)),
    });
    changes.collect()
}

fn conf_change(
    request_id: u64,
    kind: ConfChangeType,
    member_id: u64,
    context: Bytes,
) -> ConfChange {
    ConfChange {
        id: Some(request_id),
        r#type: Some(kind as i32),
        node_id: Some(member_id),
        context: (!context.is_empty()).then_some(context),
    }
}

/// What a conf change does to members, decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A new member.
    Add(Member),
    /// A learner becomes a voter.
    Promote(u64),
    /// A member is removed permanently.
    Remove(u64),
    /// A member gets new peer URLs.
    Update(Member),
}

/// Decodes a conf change.
///
/// # Errors
/// The reason why the change is malformed. It must not be proposed; if it is already committed, the error is fatal.
pub fn decode(change: &ConfChange) -> Result<MemberChange, String> {
    let node_id = change.node_id();
    let context = change.context.as_deref().unwrap_or_default();
    let json_error = |error: serde_json::Error| format!("the member of a conf change: {error}");
    // The member in the JSON context must be the one that raft is changing.
    let check_id = |id: u64| {
        if id == node_id {
            Ok(())
        } else {
            Err(format!(
                "a conf change of member {node_id:x} describes {id:x}"
            ))
        }
    };

    match ConfChangeType::try_from(change.r#type.unwrap_or_default()) {
        Ok(ConfChangeType::ConfChangeAddNode | ConfChangeType::ConfChangeAddLearnerNode) => {
            let Change { member, is_promote } =
                serde_json::from_slice(context).map_err(json_error)?;
            check_id(member.id)?;
            Ok(if is_promote {
                MemberChange::Promote(node_id)
            } else {
                MemberChange::Add(member)
            })
        }
        Ok(ConfChangeType::ConfChangeRemoveNode) => Ok(MemberChange::Remove(node_id)),
        Ok(ConfChangeType::ConfChangeUpdateNode) => {
            let member: Member = serde_json::from_slice(context).map_err(json_error)?;
            check_id(member.id)?;
            Ok(MemberChange::Update(member))
        }
        Err(_) => Err(format!(
            "a conf change of unknown type {}",
            change.r#type.unwrap_or_default()
        )),
    }
}

/// All members, and the IDs of removed ones: an ID is never reused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    members: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
}

impl FromIterator<Member> for Members {
    fn from_iter<I: IntoIterator<Item = Member>>(members: I) -> Self {
        let members = members.into_iter().map(|member| (member.id, member));
        Self {
            members: members.collect(),
            removed: BTreeSet::new(),
        }
    }
}

impl Members {
    /// Loads the members from the rows of the bucket `members` and the keys of the bucket `members_removed`.
    ///
    /// # Errors
    /// Which row is damaged.
    pub fn load(
        members: impl Iterator<Item = (Bytes, Bytes)>,
        removed: impl Iterator<Item = Bytes>,
    ) -> Result<Self, String> {
        let mut loaded = Self::default();
        for (key, row) in members {
            let member: Member = serde_json::from_slice(&row)
                .map_err(|error| format!("the row of member {}: {error}", key.escape_ascii()))?;
            loaded.members.insert(member.id, member);
        }
        for key in removed {
            let id = std::str::from_utf8(&key)
                .ok()
                .and_then(|text| u64::from_str_radix(text, 16).ok());
            let id =
                id.ok_or_else(|| format!("the row of removed member {}", key.escape_ascii()))?;
            loaded.removed.insert(id);
        }
        Ok(loaded)
    }

    /// The member with this ID.
    pub fn get(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Whether a member of this ID has been removed.
    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// The IDs of removed members, in order.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    /// The changes that turn these members into those of `next`. Removals come first, since another member may have
    /// taken over their URLs.
    pub fn changes_to(&self, next: &Self) -> Vec<MemberChange> {
        let removed = self.iter().filter(|member| next.get(member.id).is_none());
        let mut changes: Vec<_> = removed
            .map(|member| MemberChange::Remove(member.id))
            .collect();
        for member in next.iter() {
            let Some(old) = self.get(member.id) else {
                changes.push(MemberChange::Add(member.clone()));
                continue;
            };
            if old.peer_urls != member.peer_urls {
                changes.push(MemberChange::Update(member.clone()));
            }
            if old.is_learner && !member.is_learner {
                changes.push(MemberChange::Promote(member.id));
            }
        }
        changes
    }

    /// All members, in the order of IDs.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// How many members there are.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| !member.is_learner)
    }

    /// The learners.
    pub fn learners(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| member.is_learner)
    }

    /// All members as clients see them.
    pub fn to_proto(&self) -> Vec<proto::etcdserverpb::Member> {
        self.iter().map(Member::to_proto).collect()
    }

    /// Validates a change by the rules that etcd uses when it applies one. All members decide alike, as long as they
    /// agree on `max_learners`. Cairn also rejects removing the last voter; etcd allows that, and then crashes at every
    /// start.
    ///
    /// # Errors
    /// Why the change is rejected.
    pub fn validate(&self, change: &MemberChange, max_learners: usize) -> Result<(), Error> {
        let id = match change {
            MemberChange::Add(member) | MemberChange::Update(member) => member.id,
            MemberChange::Promote(id) | MemberChange::Remove(id) => *id,
        };
        if self.is_removed(id) {
            return Err(Error::MemberNotFound);
        }

        let existing = self.get(id);
        match change {
            MemberChange::Add(_) if existing.is_some() => Err(Error::MemberExist),
            MemberChange::Add(member) => {
                self.check_urls_are_free(member)?;
                if member.is_learner && self.learners().count() >= max_learners {
                    return Err(Error::TooManyLearners);
                }
                Ok(())
            }
            MemberChange::Promote(_) => match existing {
                None => Err(Error::MemberNotFound),
                Some(member) if !member.is_learner => Err(Error::MemberNotLearner),
                Some(_) => Ok(()),
            },
            MemberChange::Remove(_) | MemberChange::Update(_) if existing.is_none() => {
                Err(Error::MemberNotFound)
            }
            // The last voter must stay. etcd has no error for this, so the one for a lost quorum is used.
            MemberChange::Remove(_) if self.voters().all(|voter| voter.id == id) => {
                Err(Error::MemberNotEnoughStarted)
            }
            MemberChange::Remove(_) => Ok(()),
            MemberChange::Update(member) => self.check_urls_are_free(member),
        }
    }

    fn check_urls_are_free(&self, member: &Member) -> Result<(), Error> {
        let mut urls_in_use = self
            .iter()
            .filter(|other| other.id != member.id)
            .flat_map(|other| &other.peer_urls);
        if urls_in_use.any(|url| member.peer_urls.contains(url)) {
            Err(Error::PeerUrlExist)
        } else {
            Ok(())
        }
    }

    /// Applies a validated change. Returns the added or updated member, or `None` if it was removed.
    pub(crate) fn apply(&mut self, change: &MemberChange) -> Option<Member> {
        match change {
            MemberChange::Add(member) => {
                self.members.insert(member.id, member.clone());
                Some(member.clone())
            }
            MemberChange::Promote(id) => {
                let member = self.members.get_mut(id)?;
                member.is_learner = false;
                Some(member.clone())
            }
            MemberChange::Remove(id) => {
                self.members.remove(id);
                self.removed.insert(*id);
                None
            }
            MemberChange::Update(update) => {
                let member = self.members.get_mut(&update.id)?;
                member.peer_urls = update.peer_urls.clone();
                Some(member.clone())
            }
        }
    }

    /// Stores the attributes that a member publishes after its start. Returns `Ok(None)` for a removed member.
    ///
    /// # Errors
    /// When there never was such a member.
    pub(crate) fn set_attributes(
        &mut self,
        id: u64,
        name: &str,
        client_urls: &[String],
    ) -> Result<Option<Member>, String> {
        let Some(member) = self.members.get_mut(&id) else {
            return if self.is_removed(id) {
                Ok(None)
            } else {
                Err(format!("the attributes of unknown member {id:x}"))
            };
        };
        member.name = name.to_owned();
        member.client_urls = client_urls.to_vec();
        Ok(Some(member.clone()))
    }

    /// etcd's strict reconfiguration check: whether the started voters are still a quorum after a voter is added.
    pub fn may_add_voter(&self) -> bool {
        let (started, voters) = self.count_voters(None);
        // A second member may always be added to a single started one, because a restored cluster grows that way.
        // Otherwise the quorum of `voters + 1` must be started.
        (started == 1 && voters == 1) || started > voters.div_ceil(2)
    }

    /// Whether the started voters are still a quorum after this voter is removed.
    pub fn may_remove_voter(&self, id: u64) -> bool {
        let (started, voters) = self.count_voters(Some(id));
        started > voters / 2
    }

    /// Whether the started voters are still a quorum after a learner is promoted. The learner counts as started.
    pub fn may_promote(&self) -> bool {
        let (started, voters) = self.count_voters(None);
        started + 1 > voters.div_ceil(2)
    }

    /// Returns (started voters, all voters), leaving out the member `excluded_id`.
    fn count_voters(&self, excluded_id: Option<u64>) -> (usize, usize) {
        let voters = || {
            self.voters()
                .filter(|member| Some(member.id) != excluded_id)
        };
        let started = voters().filter(|member| member.is_started()).count();
        (started, voters().count())
    }

    /// The membership as raft needs it.
    pub fn conf_state(&self) -> ConfState {
        ConfState {
            voters: self.voters().map(|member| member.id).collect(),
            learners: self.learners().map(|member| member.id).collect(),
            auto_leave: Some(false),
            ..ConfState::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64) -> Member {
        Member {
            id,
            peer_urls: vec![format!("http://10.0.0.{id}:2380")],
            is_learner: false,
            name: format!("m{id}"),
            client_urls: vec![],
        }
    }

    fn learner(id: u64) -> Member {
        Member {
            is_learner: true,
            ..voter(id)
        }
    }
    fn members(list: &[Member]) -> Members {
        let mut members = Members::default();
        for member in list {
            members.apply(&MemberChange::Add(member.clone()));
        }
        members
    }

    #[test]
    fn member_json_matches_etcd() {
        let check = |member: &Member, expected: &str| {
            let (key, value) = member.row();
            assert_eq!(key, format!("{:x}", member.id));
            assert_eq!(value, expected);
            assert_eq!(serde_json::from_slice::<Member>(&value).unwrap(), *member);
        };
        check(
            &voter(1),
            r#"{"id":1,"peerURLs":["http://10.0.0.1:2380"],"name":"m1"}"#,
        );
        // All fields are set, with characters that Go escapes.
        let full = Member {
            id: u64::MAX,
            peer_urls: vec!["http://a?b&c".to_owned()],
            is_learner: true,
            name: "<n>".to_owned(),
            client_urls: vec!["http://c".to_owned()],
        };
        check(
            &full,
            "{\"id\":18446744073709551615,\"peerURLs\":[\"http://a?b\\u0026c\"],\
             \"isLearner\":true,\"name\":\"\\u003cn\\u003e\",\"clientURLs\":[\"http://c\"]}",
        );

        let (request_id, member_id) = (7, 5);
        let change = promote(request_id, member_id);
        let context = change.context.as_deref().unwrap();
        assert_eq!(context, br#"{"id":5,"peerURLs":null,"isPromote":true}"#);
        assert_eq!(decode(&change), Ok(MemberChange::Promote(5)));
    }

    #[test]
    fn changes_are_validated_as_in_etcd() {
        // Members 1 and 2 vote, 3 is a learner, and 9 was removed. Members 4 and 8 have never existed.
        let mut cluster = members(&[voter(1), voter(2), learner(3)]);
        cluster.apply(&MemberChange::Add(voter(9)));
        cluster.apply(&MemberChange::Remove(9));
        let max_learners = 1;
        let with_url_of = |id, url_owner: u64| Member {
            peer_urls: vec![format!("http://10.0.0.{url_owner}:2380")],
            ..voter(id)
        };

        let check = |change: MemberChange, expected| {
            assert_eq!(
                cluster.validate(&change, max_learners),
                expected,
                "{change:?}"
            );
        };
        check(MemberChange::Add(voter(4)), Ok(()));
        check(MemberChange::Add(voter(1)), Err(Error::MemberExist));
        // The ID of a removed member is never reused.
        check(MemberChange::Add(voter(9)), Err(Error::MemberNotFound));
        check(
            MemberChange::Add(with_url_of(4, 2)),
            Err(Error::PeerUrlExist),
        );
        check(MemberChange::Add(learner(4)), Err(Error::TooManyLearners));
        check(MemberChange::Promote(3), Ok(()));
        check(MemberChange::Promote(1), Err(Error::MemberNotLearner));
        check(MemberChange::Promote(8), Err(Error::MemberNotFound));
        check(MemberChange::Remove(1), Ok(()));
        check(MemberChange::Remove(8), Err(Error::MemberNotFound));

        // The last voter cannot be removed, but a learner next to it can.
        let single_voter = members(&[voter(1), learner(3)]);
        assert_eq!(
            single_voter.validate(&MemberChange::Remove(1), max_learners),
            Err(Error::MemberNotEnoughStarted)
        );
        assert_eq!(
            single_voter.validate(&MemberChange::Remove(3), max_learners),
            Ok(())
        );

        // Member 1 may keep its URL or take an unused one, but not that of member 2.
        check(MemberChange::Update(with_url_of(1, 1)), Ok(()));
        check(MemberChange::Update(with_url_of(1, 7)), Ok(()));
        check(
            MemberChange::Update(with_url_of(1, 2)),
            Err(Error::PeerUrlExist),
        );
        check(MemberChange::Update(voter(8)), Err(Error::MemberNotFound));
    }

    #[test]
    fn strict_reconfiguration_counts_started_voters() {
        let unstarted = |id| Member {
            name: String::new(),
            ..voter(id)
        };

        let check = |list: &[Member], may_add, may_remove_first, may_promote| {
            let cluster = members(list);
            assert_eq!(cluster.may_add_voter(), may_add, "add to {list:?}");
            assert_eq!(
                cluster.may_remove_voter(1),
                may_remove_first,
                "remove from {list:?}"
            );
            assert_eq!(cluster.may_promote(), may_promote, "promote in {list:?}");
        };
        let a = voter(1);
        let b = voter(2);
        let c = voter(3);
        // (members, may add a voter, may remove member 1, may promote a learner)
        check(std::slice::from_ref(&a), true, false, true);
        check(&[a.clone(), b.clone()], true, true, true);
        check(&[a.clone(), unstarted(2)], false, false, true);
        check(&[a.clone(), b.clone(), c.clone()], true, true, true);
        check(&[a.clone(), b.clone(), unstarted(3)], false, false, true);
        check(&[a, unstarted(2), unstarted(3)], false, false, false);
    }

    #[test]
    fn conf_changes_round_trip() {
        let request_id = 1;
        let check = |change: ConfChange, expected| assert_eq!(decode(&change), Ok(expected));
        check(add(request_id, &learner(4)), MemberChange::Add(learner(4)));
        check(add(request_id, &voter(4)), MemberChange::Add(voter(4)));
        check(remove(request_id, 4), MemberChange::Remove(4));
        check(
            update(request_id, &learner(4)),
            MemberChange::Update(learner(4)),
        );
        check(
            bootstrap_changes(&[learner(4)]).remove(0),
            MemberChange::Add(learner(4)),
        );

        // Decoding fails for a node ID that differs from the context's, for invalid JSON, and for an unknown type.
        let mut malformed = add(request_id, &learner(4));
        malformed.node_id = Some(5);
        assert!(decode(&malformed).is_err());
        malformed.context = Some(Bytes::from_static(b"{"));
        assert!(decode(&malformed).is_err());
        malformed.r#type = Some(9);
        assert!(decode(&malformed).is_err());
    }
}
