//! The etcd that a migration replaces, the chart that installs it, and a follower with the real rules of a cut-over.

use cutover::{
    Activity, Attempt, ClusterId, Clusters, Handover, Observation, Peer, Phase, Request,
    SourceState, Status, Step, Vote, next_step,
};
use planner::names::{CLUSTER, MIGRATE_TO, SERVING_LABEL};
use serde_json::{Value, json};

use crate::model::{
    CLUSTER_NAME,
    api::merge_patch,
    world::{NAMESPACE, World},
};

/// The name of the chart's StatefulSet and Service. Those of its other objects begin with it.
pub const SOURCE: &str = "old-etcd";
pub const HEADLESS: &str = "old-etcd-headless";
pub const PODS: [&str; 3] = ["old-etcd-0", "old-etcd-1", "old-etcd-2"];
const CLUSTERS: Clusters = Clusters {
    source: ClusterId(0xdead),
    target: ClusterId(0xbeef),
};
/// A pass of the operator takes a whole tick, so the usual pause would never be enough.
const MAX_PAUSE_TICKS: u64 = 20;

/// What is on the volumes of the source and the follower.
#[derive(Clone, Debug, Default)]
pub struct Source {
    was_installed: bool,
    /// A client writes at each tick at which it can.
    revision: i64,
    /// The attempt that has raised it, and the tick.
    fence: Option<(Attempt, u64)>,
    vote: Vote,
}

impl Source {
    /// The ID of the cluster that has replaced it.
    pub(super) fn successor(&self) -> Option<u64> {
        (self.vote.phase == Phase::Committed).then_some(CLUSTERS.target.0)
    }
}

/// What a follower forgets with its pod.
#[derive(Clone, Debug, Default)]
pub struct Follower {
    status: Status,
    is_commit_requested: bool,
}

fn chart() -> [(&'static str, &'static str, Value); 3] {
    let selector = json!({ "app": SOURCE });
    let service = |address| json!({ "clusterIP": address, "selector": selector, "ports": [{ "port": 2379, "targetPort": 2379 }] });
    [
        (
            "statefulsets",
            SOURCE,
            json!({ "replicas": PODS.len(), "selector": { "matchLabels": selector } }),
        ),
        ("services", SOURCE, service("10.0.0.1")),
        ("services", HEADLESS, service("None")),
    ]
}

impl World {
    /// An installation, upgrade or rollback. It sets the chart's fields, and keeps the others.
    pub fn apply_chart(&mut self) {
        self.source.was_installed = true;
        for (plural, name, spec) in chart() {
            self.store
                .create(plural, NAMESPACE, json!({ "metadata": { "name": name } }));
            self.store.change(plural, NAMESPACE, name, |object| {
                merge_patch(&mut object["spec"], &spec)
            });
        }
    }

    /// The same with `--force`, which keeps nothing.
    pub fn replace_chart(&mut self) {
        let forget = json!({ "metadata": { "labels": null, "annotations": null }, "spec": null });
        for (plural, name, _) in chart() {
            self.store.change(plural, NAMESPACE, name, |object| {
                merge_patch(object, &forget)
            });
        }
        self.apply_chart();
    }

    /// The volumes stay. Not every tool reads the annotations of a live object.
    pub fn uninstall_chart(&mut self, reads_annotations: bool) {
        for (plural, name, _) in chart() {
            let object = self.object_or_null(plural, name);
            if !reads_annotations
                || object["metadata"]["annotations"]["helm.sh/resource-policy"] != "keep"
            {
                self.store.remove(plural, name);
            }
        }
    }

    /// Lets the operator change the chart's objects.
    pub fn grant_source(&mut self) {
        for (plural, name, _) in chart() {
            self.store.change(plural, NAMESPACE, name, |object| {
                object["metadata"]["labels"][MIGRATE_TO] = json!(CLUSTER_NAME)
            });
        }
    }

    /// Whether clients can write under the names of the source's Services and pods.
    pub fn serves_old_names(&self) -> bool {
        let [selector, pod_selector] = [SOURCE, HEADLESS]
            .map(|name| self.object_or_null("services", name)["spec"]["selector"].take());
        let Some(successor) = self.source.successor() else {
            return self.does_source_write()
                && selector == json!({ "app": SOURCE })
                && pod_selector == selector;
        };
        let slice = self.object_or_null("endpointslices", &format!("{HEADLESS}-cairn"));
        let address = &self.object_or_null("services", "db-client")["spec"]["clusterIPs"];
        let is_kept = |(index, pod): (usize, &&str)| {
            let endpoint = &slice["endpoints"][index];
            endpoint["hostname"] == *pod && endpoint["addresses"] == *address
        };
        self.leader(successor).is_some()
            && selector == json!({ CLUSTER: CLUSTER_NAME, SERVING_LABEL: "true" })
            && pod_selector["app"].is_null()
            && PODS.iter().enumerate().all(is_kept)
    }

    pub(super) fn tick_source(&mut self) {
        if !self.source.was_installed {
            return;
        }
        self.store
            .change("services", NAMESPACE, "db-client", |service| {
                service["spec"]["clusterIPs"] = json!([service["metadata"]["uid"]])
            });

        let set = self.object_or_null("statefulsets", SOURCE);
        let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": SOURCE, "uid": set["metadata"]["uid"] });
        for name in PODS {
            if self.object_or_null("pods", name)["metadata"]["deletionTimestamp"].is_string() {
                self.store.remove("pods", name);
            } else if set["spec"]["replicas"] == PODS.len() {
                let metadata = json!({ "name": name, "labels": { "app": SOURCE }, "ownerReferences": [owner] });
                self.store.create(
                    "pods",
                    NAMESPACE,
                    json!({ "metadata": metadata, "spec": {} }),
                );
            } else {
                self.store.delete_pod(name, &Value::Null);
            }
        }

        self.source.revision += i64::from(self.does_source_write());
        let copied = self
            .source
            .vote
            .handover
            .map(|handover| handover.contents.revision);
        if !self.clusters.is_empty() && copied != Some(self.source.revision) {
            self.record_violation("the cluster lacks writes of its source".to_owned());
        }
    }

    /// One step of the follower in this pod. Returns whether it becomes a member.
    pub(super) fn follow_until_committed(&mut self, pod_uid: &str) -> bool {
        let running = self.running_source_pods();
        let (source, slot) = (
            &mut self.source,
            &mut self.processes.get_mut(pod_uid).unwrap().follower,
        );
        let follower = slot.get_or_insert_default();
        let (vote, status) = (source.vote, &mut follower.status);
        let state = match running {
            0 => SourceState::Stopped,
            1 => SourceState::WithoutQuorum,
            _ => SourceState::Running {
                fences: source.fence.iter().map(|(attempt, _)| *attempt).collect(),
                has_other_alarm: false,
            },
        };

        let has_quorum = matches!(state, SourceState::Running { .. });
        status.problem =
            (!has_quorum && !vote.is_holding()).then(|| "the source does not answer".to_owned());
        if has_quorum {
            status.compared_revision.get_or_insert(source.revision);
            status.is_fenced = source.fence.is_some();
            status.is_prepared = vote.phase == Phase::Prepared;
            if status.is_prepared && status.is_pausing {
                let mut handover = Handover::default();
                handover.contents.revision = source.revision;
                source.fence = Some((vote.attempt, self.tick));
                source.vote = vote.hold(vote.attempt, handover).unwrap();
                return false;
            }
        }

        let observed = Observation {
            source: &state,
            members: &[Peer::Follower(vote)],
            revision: source.revision,
            is_overdue: source
                .fence
                .is_some_and(|(_, since)| self.tick > since + MAX_PAUSE_TICKS),
            is_commit_requested: follower.is_commit_requested,
        };
        match next_step(vote, &observed) {
            Some(Step::Abort(_)) => source.vote = vote.abort(vote.attempt).unwrap(),
            Some(Step::Commit) => source.vote = vote.commit(vote.attempt).unwrap(),
            Some(Step::Lift(_)) => source.fence = None,
            Some(Step::Promote(_)) => *slot = None,
            None => {}
        }
        slot.is_none()
    }

    pub(super) fn ask_follower(
        &mut self,
        address: &str,
        request: Option<Request>,
    ) -> Result<Status, String> {
        let process = self.processes.get_mut(address);
        let follower = process
            .and_then(|process| process.follower.as_mut())
            .ok_or("cannot connect")?;
        let vote = self.source.vote;
        let next = match request {
            None => Ok(vote),
            Some(Request::Prepare { attempt, .. }) => vote.prepare(attempt).inspect(|_| {
                (follower.status.is_pausing, follower.is_commit_requested) = (false, false);
            }),
            Some(Request::Pause { .. }) if follower.status.is_prepared => {
                follower.status.is_pausing = true;
                Ok(vote)
            }
            Some(Request::Commit { attempt }) => vote.commit(attempt).map(|_| {
                follower.is_commit_requested = true;
                vote
            }),
            Some(Request::Abort { attempt }) => vote.abort(attempt),
            Some(other) => panic!("{other:?} in {vote:?}"),
        };
        self.source.vote = next.map_err(|refusal| refusal.to_string())?;
        Ok(Status {
            clusters: Some(CLUSTERS),
            activity: Activity::Following,
            vote: self.source.vote,
            ..follower.status.clone()
        })
    }

    fn running_source_pods(&self) -> usize {
        PODS.iter().filter_map(|name| self.store.pod(name)).count()
    }

    fn does_source_write(&self) -> bool {
        self.running_source_pods() > PODS.len() / 2 && self.source.fence.is_none()
    }

    fn object_or_null(&self, plural: &str, name: &str) -> Value {
        json!(
            self.store
                .get(plural, NAMESPACE, name)
                .map(AsRef::<Value>::as_ref)
        )
    }
}
