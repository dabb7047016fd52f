//! Encodes and decodes the members in the format of etcd's v2 store, which a raft snapshot carries. etcd 3.7 ignores
//! this store, but 3.6 crashes without it. For 3.4 and 3.5, this store is the only reliable list of members.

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
const NEVER_EXPIRES: &str = "0001-01-01T00:00:00Z";
/// The capacity of the v2 store's event history, which is empty here.
const HISTORY_CAPACITY: usize = 1000;
/// The version of the v2 store's JSON format.
const FORMAT_VERSION: u32 = 2;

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

/// Encodes a state as a v2 store, for the data of a raft snapshot: members, removed members, and the cluster version.
pub fn v2_store<S>(published: &Published<S>) -> Vec<u8> {
    encode_v2_store(&published.members, published.cluster_version)
}

fn encode_v2_store(cluster_members: &Members, cluster_version: Option<Version>) -> Vec<u8> {
    let mut builder = NodeBuilder { index: 0 };
    let mut members = Map::new();
    // A folder has the index of its first file. The cluster's own data is below "/0".
    let created_index = builder.index + 1;
    for member in cluster_members.iter() {
        let id = ids::to_text(member.id);
        members.insert(id.clone(), builder.member(&id, member));
    }

    let mut cluster = Map::new();
    if !members.is_empty() {
        cluster.insert(
            "members".into(),
            folder("/0/members", created_index, members),
        );
    }

    let mut removed = Map::new();
    let created_index = builder.index + 1;
    for id in cluster_members.removed() {
        let id = ids::to_text(id);
        let path = format!("/0/removed_members/{id}");
        removed.insert(id, builder.file(&path, ""));
    }
    if !removed.is_empty() {
        let removed = folder("/0/removed_members", created_index, removed);
        cluster.insert("removed_members".into(), removed);
    }

    if let Some(version) = cluster_version {
        let version = builder.file("/0/version", &version.to_string());
        cluster.insert("version".into(), version);
    }

    // "/0" holds the cluster's own data. "/1" holds the keys of v2 clients, and is always empty here.
    let mut root = Map::new();
    root.insert("0".into(), folder("/0", 0, cluster));
    root.insert("1".into(), folder("/1", 0, Map::new()));
    let store = json!({
        "Root": folder("/", 0, root),
        "WatcherHub": {"EventHistory": {
            "Queue": {
                "Events": vec![Value::Null; HISTORY_CAPACITY],
                "Size": 0, "Front": 0, "Back": 0, "Capacity": HISTORY_CAPACITY,
            },
            "StartIndex": 0,
            "LastIndex": 0,
        }},
        "CurrentIndex": builder.index,
        "Stats": {},
        "CurrentVersion": FORMAT_VERSION,
    });
    go_json(&store).to_vec()
}

/// The raft snapshot of a state: its log position, raft's configuration, and the members as a v2 store.
pub fn raft_snapshot<S>(published: &Published<S>) -> raftpb::Snapshot {
    snapshot_of(
        &published.members,
        published.cluster_version,
        published.applied,
    )
}

/// The raft snapshot with which a new cluster starts from another cluster's state. It has no cluster version.
pub fn bootstrap_snapshot(members: &Members, applied: Applied) -> raftpb::Snapshot {
    snapshot_of(members, None, applied)
}

fn snapshot_of(
    members: &Members,
    cluster_version: Option<Version>,
    applied: Applied,
) -> raftpb::Snapshot {
    raftpb::Snapshot {
        data: Some(encode_v2_store(members, cluster_version).into()),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(members.conf_state()),
            index: Some(applied.index),
            term: Some(applied.term),
        }),
    }
}

/// The part of a v2 store's JSON that Cairn reads.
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
        let first_child = self.children.iter().flatten().next();
        first_child.map_or(self, |(_, child)| child.first_leaf())
    }
}

#[derive(Deserialize)]
struct StoredUrls {
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// The key that v2 clients see for a path below "/1/"; `None` for the cluster's own paths, which are below "/0/".
pub(crate) fn client_key(path: &str) -> Option<String> {
    path.strip_prefix("/1/").map(|key| format!("/{key}"))
}

/// Reads from a v2 store the members that are in `conf_state`, and the removed members. Also returns one key that a v2
/// client wrote, if any, as evidence of v2 data. Empty data counts as an empty store.
///
/// # Errors
/// The data is not a v2 store, or lacks a member.
pub(crate) fn read(
    data: &[u8],
    conf_state: &raftpb::ConfState,
) -> Result<(Members, Option<String>), String> {
    let Stored { root } = match data {
        [] => Stored::default(),
        data => serde_json::from_slice(data)
            .map_err(|error| format!("its v2 store is invalid: {error}"))?,
    };

    // "0" holds the cluster's own data, and "1" the keys of clients. These children are named by member IDs.
    let removed = root
        .find(&["0", "removed_members"])
        .into_iter()
        .flat_map(|node| &node.children)
        .flatten()
        .map(|(id, _)| id.clone().into());
    let mut members = Members::load(std::iter::empty(), removed)?;
    for &id in conf_state.voters.iter().chain(&conf_state.learners) {
        let node = root.find(&["0", "members", &ids::to_text(id), "raftAttributes"]);
        let urls = node
            .and_then(|node| serde_json::from_str::<StoredUrls>(&node.value).ok())
            .ok_or_else(|| format!("its v2 store lacks member {id:x}"))?;
        members.apply(&MemberChange::Add(Member {
            id,
            peer_urls: urls.peer_urls,
            is_learner: conf_state.learners.contains(&id),
            ..Member::default()
        }));
    }

    let v2_client_key = root
        .find(&["1"])
        .and_then(|keys| client_key(&keys.first_leaf().path));
    Ok((members, v2_client_key))
}

/// Builds the nodes of a v2 store. Like the real store, it gives each new file the next index.
struct NodeBuilder {
    index: u64,
}

impl NodeBuilder {
    /// A member's folder: the file `raftAttributes` and, if the member has client URLs, the file `attributes`.
    fn member(&mut self, id: &str, member: &Member) -> Value {
        let path = format!("/0/members/{id}");
        let created_index = self.index + 1;
        let mut files = Map::new();
        let raft_attributes = RaftAttributes {
            peer_urls: &member.peer_urls,
            is_learner: member.is_learner,
        };
        let raft_attributes = self.file(
            &format!("{path}/raftAttributes"),
            &json_text(&raft_attributes),
        );
        files.insert("raftAttributes".into(), raft_attributes);
        if !member.client_urls.is_empty() {
            let attributes = Attributes {
                name: &member.name,
                client_urls: &member.client_urls,
            };
            let attributes = self.file(&format!("{path}/attributes"), &json_text(&attributes));
            files.insert("attributes".into(), attributes);
        }
        folder(&path, created_index, files)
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
        "ExpireTime": NEVER_EXPIRES,
        "Value": value,
        "Children": children,
    })
}

fn json_text<T: Serialize>(value: &T) -> String {
    String::from_utf8_lossy(&go_json(value)).into_owned()
}
