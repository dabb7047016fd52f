//! The members in the format of etcd's v2 store, which is sent with a snapshot's metadata. etcd 3.7 and later do not
//! read it; 3.6 crashes without it. For 3.4 and 3.5 it is the only reliable list of members.

use std::collections::BTreeMap;

use proto::raftpb;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    ids,
    machine::{Applied, Published},
    members::{Member, MemberChange, Members, go_json},
    version::Version,
};

/// What etcd writes for "does not expire".
const NEVER: &str = "0001-01-01T00:00:00Z";
/// The capacity of the v2 store's event history, which is empty here.
const HISTORY: usize = 1000;
/// The format of its file.
const FORMAT: u32 = 2;

#[derive(Serialize)]
struct RaftAttributes<'a> {
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

#[derive(Serialize)]
struct Attributes<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs")]
    client_urls: &'a [String],
}

/// The data of a snapshot of this state: members, those removed, and the cluster's version.
pub fn v2_store<S>(published: &Published<S>) -> Vec<u8> {
    v2_store_of(&published.members, published.cluster_version)
}

fn v2_store_of(cluster_members: &Members, cluster_version: Option<Version>) -> Vec<u8> {
    let mut tree = Tree { index: 0 };
    let mut members = Map::new();
    let first = tree.index + 1;
    for member in cluster_members.iter() {
        let id = ids::to_text(member.id);
        members.insert(id.clone(), tree.member(&id, member));
    }

    let mut cluster = Map::new();
    if !members.is_empty() {
        cluster.insert("members".into(), folder("/0/members", first, members));
    }

    let mut removed = Map::new();
    let first = tree.index + 1;
    for id in cluster_members.removed() {
        let id = ids::to_text(id);
        let path = format!("/0/removed_members/{id}");
        removed.insert(id, tree.file(&path, ""));
    }
    if !removed.is_empty() {
        let removed = folder("/0/removed_members", first, removed);
        cluster.insert("removed_members".into(), removed);
    }

    if let Some(version) = cluster_version {
        let version = tree.file("/0/version", &version.to_string());
        cluster.insert("version".into(), version);
    }

    let mut root = Map::new();
    root.insert("0".into(), folder("/0", 0, cluster));
    root.insert("1".into(), folder("/1", 0, Map::new()));
    let store = json!({
        "Root": folder("/", 0, root),
        "WatcherHub": {"EventHistory": {
            "Queue": {
                "Events": vec![Value::Null; HISTORY],
                "Size": 0, "Front": 0, "Back": 0, "Capacity": HISTORY,
            },
            "StartIndex": 0,
            "LastIndex": 0,
        }},
        "CurrentIndex": tree.index,
        "Stats": {},
        "CurrentVersion": FORMAT,
    });
    go_json(&store).to_vec()
}

/// The raft snapshot for a state that is sent or stored as a whole: its log position, the membership there, and the
/// members in the v2 format.
pub fn raft_snapshot<S>(published: &Published<S>) -> raftpb::Snapshot {
    snapshot_of(
        &published.members,
        published.cluster_version,
        published.applied,
    )
}

/// The same for a new cluster that starts from another cluster's state.
pub fn bootstrap_snapshot(members: &Members, applied: Applied) -> raftpb::Snapshot {
    snapshot_of(members, None, applied)
}

fn snapshot_of(
    members: &Members,
    cluster_version: Option<Version>,
    applied: Applied,
) -> raftpb::Snapshot {
    raftpb::Snapshot {
        data: Some(v2_store_of(members, cluster_version).into()),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(members.conf_state()),
            index: Some(applied.index),
            term: Some(applied.term),
        }),
    }
}

/// A store as it is read.
#[derive(Default, Deserialize)]
struct Stored {
    #[serde(rename = "Root")]
    root: Node,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    value: String,
    children: Option<BTreeMap<String, Node>>,
}

impl Node {
    fn find(&self, path: &[&str]) -> Option<&Self> {
        path.iter()
            .try_fold(self, |node, name| node.children.as_ref()?.get(*name))
    }

    fn first_leaf(&self) -> &Self {
        let first = self.children.iter().flatten().next();
        first.map_or(self, |(_, child)| child.first_leaf())
    }
}

#[derive(Deserialize)]
struct StoredUrls {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// The key that clients of the v2 API see at a path of the store; `None` for the cluster's own paths.
pub(crate) fn client_key(path: &str) -> Option<String> {
    path.strip_prefix("/1/").map(|key| format!("/{key}"))
}

/// Reads the members of raft's configuration from a store, with those that were removed. Also returns one of the keys
/// of clients, if there are any. Empty data is an empty store.
///
/// # Errors
/// The data is no store, or lacks a member.
pub(crate) fn read(
    data: &[u8],
    raft: &raftpb::ConfState,
) -> Result<(Members, Option<String>), String> {
    let Stored { root } = match data {
        [] => Stored::default(),
        data => serde_json::from_slice(data)
            .map_err(|error| format!("its v2 store is invalid: {error}"))?,
    };

    let removed = root
        .find(&["0", "removed_members"])
        .into_iter()
        .flat_map(|node| &node.children)
        .flatten()
        .map(|(id, _)| id.clone().into());
    let mut members = Members::load(std::iter::empty(), removed)?;
    for &id in raft.voters.iter().chain(&raft.learners) {
        let node = root.find(&["0", "members", &ids::to_text(id), "raftAttributes"]);
        let urls = node
            .and_then(|node| serde_json::from_str::<StoredUrls>(&node.value).ok())
            .ok_or_else(|| format!("its v2 store lacks member {id:x}"))?;
        members.apply(&MemberChange::Add(Member {
            id,
            peer_urls: urls.peer_urls,
            is_learner: raft.learners.contains(&id),
            ..Member::default()
        }));
    }

    let key = root
        .find(&["1"])
        .and_then(|keys| client_key(&keys.first_leaf().path));
    Ok((members, key))
}

/// The tree being built. Each change to it has an index.
struct Tree {
    index: u64,
}

impl Tree {
    fn member(&mut self, id: &str, member: &Member) -> Value {
        let path = format!("/0/members/{id}");
        let first = self.index + 1;
        let mut files = Map::new();
        let raft = RaftAttributes {
            peer_urls: &member.peer_urls,
            is_learner: member.is_learner,
        };
        let raft = self.file(&format!("{path}/raftAttributes"), &text(&raft));
        files.insert("raftAttributes".into(), raft);
        if !member.client_urls.is_empty() {
            let attributes = Attributes {
                name: &member.name,
                client_urls: &member.client_urls,
            };
            let attributes = self.file(&format!("{path}/attributes"), &text(&attributes));
            files.insert("attributes".into(), attributes);
        }
        folder(&path, first, files)
    }

    fn file(&mut self, path: &str, value: &str) -> Value {
        self.index += 1;
        node(path, self.index, value, Value::Null)
    }
}

fn folder(path: &str, index: u64, children: Map<String, Value>) -> Value {
    node(path, index, "", Value::Object(children))
}

fn node(path: &str, index: u64, value: &str, children: Value) -> Value {
    json!({
        "Path": path,
        "CreatedIndex": index,
        "ModifiedIndex": index,
        "ExpireTime": NEVER,
        "Value": value,
        "Children": children,
    })
}

fn text<T: Serialize>(value: &T) -> String {
    String::from_utf8_lossy(&go_json(value)).into_owned()
}
