//! The life cycle of one cluster and its operators.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::{Child, Stdio},
};

use e2e::k8s::Kubernetes;
use serde_json::Value;

use crate::kubernetes::operator::{
    CRD, LIMIT, NS, OPERATOR_NS, OPERATOR_PODS, SCHEMA, Story, cluster,
    load::{Load, WRITTEN},
    text, uid,
};

/// The Lease for the operator's leader election.
const LEASE: [&str; 3] = ["lease", "cairn-operator", OPERATOR_NS];

#[test]
fn a_cluster_is_made_used_and_deleted_on_a_real_kubernetes() {
    let story = Story::begin();
    story.install(&[], "");
    story.refuse_what_cannot_work();
    story.ask_for_users();
    story.create_and_use();
    story.look_at_it();
    story.log_in_as_users();
    story.lose_the_leaders_pod_while_writing();
    story.uninstall();
}

#[test]
#[ignore = "ten minutes: make full SHARD=operator-story"]
fn a_cluster_lives_on_a_real_kubernetes() {
    let story = Story::begin();
    story.install(&[], "");
    story.refuse_what_cannot_work();
    story.create_and_use();
    story.look_at_it();
    story.use_it_from_outside();
    story.one_operator_leads_and_hands_over();
    story.upgrade_the_operator_and_go_back();
    story.say_why_a_member_does_not_start();
    story.lose_the_leaders_pod_while_writing();
    story.wipe_the_status();
    story.defragment_while_writing();
    story.ask_for_new_cas();
    story.change_a_setting_while_writing();
    story.drain_the_leader_s_node();
    story.report_a_foreign_member();
    story.grow_while_the_operator_dies();
    story.shrink_while_writing();
    story.renew_certificates_without_a_restart();
    story.lose_a_disk();
    story.fence_the_leader_while_writing();
    story.lose_all_pods_at_once();
    story.hibernate_and_resume();
    story.delete_and_take_over_the_data();
    story.leave_tls_while_writing();
    story.refuse_an_older_crd();
    story.uninstall();
}

impl Story {
    /// The API server itself rejects invalid specs, with a reason.
    fn refuse_what_cannot_work(&self) {
        for (spec, reason) in [
            ("{replicas: 2}", "replicas is odd"),
            ("{replicas: 11}", "should be less than or equal to 9"),
            ("{replicas: 0}", "should be greater than or equal to 1"),
            ("{storage: {size: 2}}", "Write 8Gi, not 8"),
            (
                "{etcd: {extraArgs: [{name: data-dir, value: /tmp}]}}",
                "a flag that the operator sets itself",
            ),
            (
                "{etcd: {heartbeatInterval: 300}}",
                "at least five times heartbeatInterval",
            ),
            ("{version: latest}", "spec.version"),
            ("{replica: 3}", "unknown field"),
        ] {
            let refused = self.try_apply(&cluster("wrong", spec)).unwrap_err();
            assert!(refused.contains(reason), "{spec}: {refused}");
        }
        let long = "a".repeat(43);
        let refused = self.try_apply(&cluster(&long, "{}")).unwrap_err();
        assert!(refused.contains("at most 42"), "{refused}");
        // Only the server knows all of its flags. A later chapter checks this cluster.
        let flag = "{replicas: 1, storage: {size: 1Gi, retain: {onDelete: Delete}}, \
                    etcd: {extraArgs: [{name: frobnicate, value: 'yes'}]}}";
        self.k8s.apply(&cluster("typo", flag)).unwrap();
    }

    /// Creates the cluster with the cluster chart.
    fn create_and_use(&self) {
        let own = [("replicas=3", "replicas=1"), ("REGISTRY", "cairn.test")];
        self.typed("docs/start/kubernetes.md", "helm install db", &own);
        self.typed("docs/start/kubernetes.md", "--for=condition=Ready", &[]);
        self.wait_ready("db", 1);
        self.etcdctl("db", &["put", "greeting", "hello"]);
        // Scale from one to three members. An even number is rejected.
        let even = [("replicas=5", "replicas=2")];
        let even = self.try_typed("docs/kubernetes/configuration.md", "scale etcd/db", &even);
        assert!(!even.ok, "kubectl scale took an even number");
        let odd = [("replicas=5", "replicas=3")];
        self.typed("docs/kubernetes/configuration.md", "scale etcd/db", &odd);
        self.wait_ready("db", 3);
        assert_eq!(
            self.etcdctl("db", &["get", "greeting", "--print-value-only"]),
            "hello\n"
        );
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 3, "{list}");
        let budget = self.k8s.get(&["pdb", "db", "--namespace", NS]).unwrap();
        assert_eq!(budget["spec"]["minAvailable"], 2);
        // A node that runs out of memory first evicts pods without requests.
        let pods = self.pods("db");
        let classes = pods.values().map(|pod| text(&pod["status"]["qosClass"]));
        let classes: BTreeSet<String> = classes.collect();
        assert_eq!(classes, ["Burstable".to_owned()].into());
        // Members run on different nodes.
        let nodes: BTreeSet<String> = pods
            .values()
            .map(|pod| text(&pod["spec"]["nodeName"]))
            .collect();
        assert_eq!(nodes.len(), 3, "{nodes:?}");
        // A pod writes, reads and deletes a key, and helm shows its log.
        for tested in [
            self.try_typed("docs/start/kubernetes.md", "helm test cairn-operator", &[]),
            self.try_typed("docs/start/kubernetes.md", "helm test db", &[]),
        ] {
            let passed = tested.ok && tested.stdout.contains("Phase:          Succeeded");
            let done = "put a key, read it back and deleted it";
            assert!(passed && tested.stderr.contains(done), "{tested:?}");
        }
    }

    /// Runs the inspection commands of the documentation.
    fn look_at_it(&self) {
        let fields = self.typed("docs/kubernetes/configuration.md", "kubectl explain", &[]);
        assert!(fields.contains("maintenanceWindows"), "{fields}");
        let shown = self.typed("docs/start/kubernetes.md", "get etcd db", &[]);
        for column in [
            "READY", "STATUS", "LEADER", "VERSION", "DB SIZE", "BACKUP", "3/3", "Running",
        ] {
            assert!(shown.contains(column), "{column} is missing:\n{shown}");
        }
        for conditions in [
            self.typed("docs/troubleshooting/conditions.md", "get etcd db", &[]),
            self.typed("docs/troubleshooting/alerts.md", "describe etcd db", &[]),
        ] {
            assert!(conditions.contains("AllMembersReady"), "{conditions}");
        }
    }

    /// Connects through the API server, with the files of the client Secret.
    fn use_it_from_outside(&self) {
        self.typed("docs/kubernetes/tls.md", "get secret db-client-tls", &[]);
        // This Kubernetes has its own store on etcd's port.
        let port = [
            ("db-client 2379", "db-client 12379:2379"),
            ("127.0.0.1:2379", "127.0.0.1:12379"),
        ];
        let output = self.typed("docs/kubernetes/tls.md", "port-forward", &port);
        assert!(output.contains("OK"), "{output}");
        let greeting = ["get", "greeting", "--print-value-only"];
        assert_eq!(self.etcdctl("db", &greeting), "hello\n");
        let saved = self.typed("docs/start/kubernetes.md", "etcdctl snapshot save", &[]);
        assert!(saved.contains("db.snapshot"), "{saved}");
    }

    /// Only the operator that holds the Lease reconciles. On termination it releases the Lease, and another one takes
    /// over.
    fn one_operator_leads_and_hands_over(&self) {
        let held = self.k8s.get(&LEASE).unwrap();
        let leader = text(&held["spec"]["holderIdentity"]);
        let pods = self.operator_pods();
        assert_eq!(pods.len(), 2, "{pods:?}");
        assert!(pods.contains_key(&leader), "{leader} leads: {pods:?}");
        for name in pods.keys() {
            let metrics = self.operator_metrics(name);
            let works = metrics.contains("cairn_operator_reconciles_total{");
            let leads = metrics.contains("cairn_operator_leader 1\n");
            assert_eq!(
                (leads, works),
                (name == &leader, name == &leader),
                "{metrics}"
            );
            // A standby operator changes nothing. A lost race for the Lease shows as a conflict.
            let changes = metrics
                .lines()
                .filter(|line| line.starts_with("cairn_operator_api_requests_total{"))
                .filter(|line| !line.contains("method=\"GET\"") && !line.contains("code=\"409\""));
            assert_eq!(changes.count() > 0, name == &leader, "{name}: {metrics}");
        }

        let holders = Watch::holders(&self.k8s);
        self.k8s
            .wait_for("the lease to be watched", LIMIT, || {
                Ok(holders.seen().contains(&leader).then_some(()))
            })
            .unwrap();
        self.k8s
            .must(&["delete", "pod", &leader, OPERATOR_NS, "--wait=false"])
            .unwrap();
        let label = r#"{"spec":{"services":{"client":{"labels":{"handed":"over"}}}}}"#;
        self.patch("db", label);
        let next = self
            .k8s
            .wait_for("another operator to take the lease", LIMIT, || {
                let held = self.k8s.get(&LEASE)?;
                let holder = text(&held["spec"]["holderIdentity"]);
                Ok((holder != leader && !holder.is_empty()).then_some(holder))
            })
            .unwrap();
        // The Lease was released and did not expire: it had no holder between the two.
        self.k8s
            .wait_for("the watch to see it", LIMIT, || {
                Ok(holders.seen().contains(&next).then_some(()))
            })
            .unwrap();
        let mut seen = holders.seen();
        seen.dedup();
        let released = [leader.clone(), String::new(), next.clone()];
        assert!(
            seen.windows(3).any(|three| three == released),
            "the Lease was not released: {seen:?}"
        );
        let now = self.k8s.get(&LEASE).unwrap();
        let turns = |lease: &Value| lease["spec"]["leaseTransitions"].as_i64().unwrap();
        assert_eq!(turns(&now), turns(&held) + 1, "{now}");
        self.k8s
            .wait_for("the new leader to go on", LIMIT, || {
                let service = self.k8s.get(&["service", "db-client", "--namespace", NS])?;
                Ok((service["metadata"]["labels"]["handed"] == "over").then_some(()))
            })
            .unwrap();
        let metrics = self.operator_metrics(&next);
        assert!(metrics.contains("cairn_operator_leader 1\n"), "{metrics}");
        self.wait_ready("db", 3);
    }

    /// Neither restarts a member.
    fn upgrade_the_operator_and_go_back(&self) {
        let before = self.pods("db");
        let noted = || {
            let deployment = ["deployment", "cairn-operator", OPERATOR_NS];
            let seen = self.k8s.get(&deployment).unwrap();
            text(&seen["spec"]["template"]["metadata"]["annotations"]["turn"])
        };
        let next = [("--wait", "--wait --set=podAnnotations.turn=next")];
        self.typed("docs/kubernetes/upgrade.md", "helm upgrade", &next);
        assert_eq!(noted(), "next");
        self.typed("docs/kubernetes/upgrade.md", "helm rollback", &[]);
        assert_eq!(noted(), "");
        let rollout = ["rollout", "status", "deployment/cairn-operator"];
        let rollout = [&rollout[..], &[OPERATOR_NS, "--timeout=4m"]].concat();
        self.k8s.must(&rollout).unwrap();
        self.wait_ready("db", 3);
        self.assert_not_restarted(&before);
    }

    /// An unknown flag and an invalid value: the condition contains the server's own error.
    fn say_why_a_member_does_not_start(&self) {
        let wait_for_message = |own| {
            let message = self.wait_condition("typo", "Stalled", "True");
            for word in ["typo-0", own, "spec.etcd.extraArgs"] {
                assert!(message.contains(word), "no {word:?} in: {message}");
            }
        };
        wait_for_message("not defined: -frobnicate");
        let outside =
            r#"{"spec":{"etcd":{"extraArgs":[{"name":"compact-hash-check-time","value":"0s"}]}}}"#;
        self.patch("typo", outside);
        wait_for_message("--compact-hash-check-time must be >0");
        self.patch("typo", r#"{"spec":{"etcd":{"extraArgs":[]}}}"#);
        self.wait_ready("typo", 1);
        self.k8s
            .must(&["delete", "etcd", "typo", "--namespace", NS])
            .unwrap();
        self.wait_no_pods("typo");
    }

    /// Starts a CA rotation that runs during the following chapters, and is checked later. Programs with etcd's Go
    /// client have already read `ca.crt`, and never read it again. Nothing is compacted from here on: a watch without
    /// events resumes from its start revision, also on etcd, and would be canceled.
    fn ask_for_new_cas(&self) {
        let flags = self
            .copy_client_files("db")
            .join(" ")
            .replace("/tmp/db/", "/tmp/once/");
        self.shell(&format!(
            "cd /tmp; cp -r db once; lease=$(etcdctl {flags} lease grant 120 | cut -d ' ' -f 2); \
             echo $lease > once/lease; \
             (etcdctl {flags} lease keep-alive $lease & etcdctl {flags} watch once/seen &) \
             > once/seen 2>&1 < /dev/null"
        ));
        self.typed("docs/kubernetes/tls.md", "cairn.dev/rotate-ca", &[]);
    }

    /// Members have since been restarted and have new CAs. Clients that read their files only once must have missed
    /// nothing.
    fn keep_clients_that_read_their_files_once(&self) {
        let message = self.wait_condition("db", "TLSReady", "True");
        let ca = self.status("db")["tls"]["clientCA"].clone();
        assert_eq!(ca["rotation"], "Announcing", "{ca}");
        for (word, what) in [("next", "CA"), ("waitsForClientsUntil", "time")] {
            let word = text(&ca[word]);
            assert!(
                !word.is_empty() && message.contains(&word),
                "{what}: {message}"
            );
        }
        self.wait_status("db", "the clients of the old CA", LIMIT, |status| {
            let outdated = &status["tls"]["clientCA"]["outdatedClients"];
            text(&outdated["names"][0]).starts_with("client at ")
        });
        self.etcdctl("db", &["put", "once/seen", "everything"]);
        let seen = || self.shell("cat /tmp/once/seen");
        self.k8s
            .wait_for("a watch from before the new CA", LIMIT, || {
                Ok(seen().contains("everything").then_some(()))
            })
            .unwrap_or_else(|error| panic!("{error}:\n{}", seen()));
        let lease = self.shell("cat /tmp/once/lease");
        let left = self.etcdctl("db", &["lease", "timetolive", lease.trim()]);
        assert!(left.contains("granted with TTL(120s)"), "{left}");
        self.shell("kill $(pidof etcdctl)");
    }

    /// Once a user confirms that all clients trust the new CA, members present its certificates, including a name that
    /// the spec adds. Members reload the files without a restart.
    fn renew_certificates_without_a_restart(&self) {
        self.keep_clients_that_read_their_files_once();
        self.typed("docs/kubernetes/tls.md", "cairn.dev/clients-trust", &[]);
        let before = self.pods("db");
        let patch = r#"{"spec":{"tls":{"client":{"extraSANs":["db.example.com"]}}}}"#;
        self.patch("db", patch);
        let noted = |pods: &BTreeMap<String, Value>| -> BTreeMap<String, String> {
            let note = |pod: &Value| {
                let notes = &pod["metadata"]["annotations"];
                text(&notes["cairn.dev/certificates-shown"])
            };
            pods.iter()
                .map(|(name, pod)| (name.clone(), note(pod)))
                .collect()
        };
        let old = noted(&before);
        self.k8s
            .wait_for("all members to show new certificates", 2 * LIMIT, || {
                let status = self.status("db")["tls"].clone();
                let new = noted(&self.pods("db"));
                let changed = new.iter().all(|(name, note)| old.get(name) != Some(note));
                let settled = status["clientCA"]["rotation"] == "Retiring"
                    && status["peerCA"]["rotation"].is_null();
                Ok((changed && settled).then_some(()))
            })
            .unwrap();
        self.wait_ready("db", 3);
        self.assert_not_restarted(&before);
        self.etcdctl("db", &["put", "renewed", "yes"]);
    }

    /// Disrupts the leader's pod under load. The members keep their IDs, and no other pod is restarted.
    fn disturb_the_leader(&self, what: &str, disturb: impl Fn(&str, &Load<'_>)) {
        let before = self.pods("db");
        let ids = self.member_ids("db");
        let load = self.load("db");
        load.wait(50);
        let leader = text(&self.status("db")["leader"]);
        disturb(&leader, &load);
        self.wait_ready("db", 3);
        load.end(what);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        for (name, pod) in self.pods("db") {
            let same = uid(&pod) == uid(&before[&name]);
            assert_eq!(same, name != format!("{leader}-0"), "{name}");
        }
    }

    fn lose_the_leaders_pod_while_writing(&self) {
        self.disturb_the_leader("the leader's pod is deleted", |leader, _| {
            let pod = format!("{leader}-0");
            let old = uid(&self.pods("db")[&pod]);
            self.k8s
                .must(&["delete", "pod", &pod, "--namespace", NS, "--wait=false"])
                .unwrap();
            self.k8s
                .wait_for("the pod to come back", LIMIT, || {
                    let pods = self.pods("db");
                    let back = pods.get(&pod).filter(|new| uid(new) != old);
                    Ok(back.map(|_| ()))
                })
                .unwrap();
        });
    }

    /// The operator keeps no state of its own. Without its status, it does not bootstrap the cluster again.
    fn wipe_the_status(&self) {
        let before = self.pods("db");
        let id = text(&self.status("db")["clusterID"]);
        let ids = self.member_ids("db");
        self.k8s
            .must(&[
                "patch",
                "etcd",
                "db",
                "--namespace",
                NS,
                "--subresource=status",
                "--type=json",
                "--patch",
                r#"[{"op":"remove","path":"/status"}]"#,
            ])
            .unwrap();
        self.wait_ready("db", 3);
        assert_eq!(text(&self.status("db")["clusterID"]), id);
        assert_eq!(self.member_ids("db"), ids);
        assert_eq!(self.pods("db").len(), before.len());
        self.assert_not_restarted(&before);
    }

    /// A requested defragmentation reclaims the space of deleted keys, without a restart.
    fn defragment_while_writing(&self) {
        let before = self.pods("db");
        let flags = self.copy_client_files("db").join(" ");
        self.shell(&format!(
            "for i in 1 2 3 4 5 6 7 8; do head -c 1000000 /dev/zero | tr '\\0' v | \
             etcdctl {flags} put big-$i || exit 1; done"
        ));
        self.etcdctl("db", &["del", "--prefix", "big-"]);
        let status = self.etcdctl("db", &["endpoint", "status", "--write-out=json"]);
        let status: Value = serde_json::from_str(&status).unwrap();
        let revision = status[0]["Status"]["header"]["revision"].to_string();
        self.etcdctl("db", &["compact", "--physical", &revision]);
        let load = self.load("db");
        load.wait(20);
        self.typed("docs/kubernetes/configuration.md", "cairn.dev/defragment", &[]);
        let run = self
            .k8s
            .wait_for("the members to be defragmented", LIMIT, || {
                let status = self.status("db");
                let run = status["defrag"]["history"][0].clone();
                Ok((!run.is_null()).then_some(run))
            });
        let run = run.unwrap();
        let size = |field: &str| -> u64 {
            let text = text(&run[field]);
            text.strip_suffix("Mi").unwrap().parse().unwrap()
        };
        assert!(size("sizeBefore") >= 8 && size("sizeAfter") < 8, "{run}");
        assert!(run["message"].is_null(), "{run}");
        load.end("members are defragmented");
        // No alarm is active. The operator would have disarmed one itself.
        self.typed("docs/troubleshooting/alerts.md", "etcdctl alarm disarm", &[]);
        self.assert_not_restarted(&before);
    }

    /// Each member is restarted once with the new settings, and writes continue. Deletion is refused meanwhile.
    fn change_a_setting_while_writing(&self) {
        let before = self.pods("db");
        let load = self.load("db");
        load.wait(50);
        let change = r#"{"spec":{"etcd":{"logLevel":"debug"},"deletionProtection":true,
                        "pod":{"priorityClassName":"system-cluster-critical"}}}"#;
        self.patch("db", change);
        self.k8s
            .wait_for("every member to take it on", LIMIT, || {
                let pods = self.pods("db");
                let flags = |pod: &Value| pod["spec"]["containers"][0]["args"].to_string();
                let mut pods = pods.values();
                Ok(
                    (pods.len() == 3 && pods.all(|pod| flags(pod).contains("--log-level=debug")))
                        .then_some(()),
                )
            })
            .unwrap();
        self.wait_ready("db", 3);
        load.end("a setting changes");
        for (name, pod) in self.pods("db") {
            assert_ne!(uid(&pod), uid(&before[&name]), "{name}");
            let spec = &pod["spec"];
            assert!(spec["priority"].as_i64() > Some(1_000_000_000), "{spec}");
            let spread = &spec["topologySpreadConstraints"][0]["topologyKey"];
            assert_eq!(spread, "topology.kubernetes.io/zone", "{spec}");
        }
        let refused = self.try_typed("docs/start/kubernetes.md", "delete etcd db", &[]);
        assert!(!refused.ok, "a protected cluster was deleted");
        let output = refused.stderr;
        assert!(
            output.contains("spec.deletionProtection is set"),
            "{output}"
        );
        // The release is then stuck until a later chapter uninstalls it again.
        let refused = self.k8s.helm(&["uninstall", "db", "--namespace", NS]);
        assert!(refused.is_err(), "helm deleted a protected cluster");
        self.typed("docs/start/kubernetes.md", "patch etcd db", &[]);
    }

    /// Leadership is transferred before the eviction. One member may be evicted, but not a second one while the first
    /// is down.
    fn drain_the_leader_s_node(&self) {
        let pods = self.pods("db");
        let leader = text(&self.status("db")["leader"]);
        let pod = format!("{leader}-0");
        let node = |pod: &Value| text(&pod["spec"]["nodeName"]);
        let first = node(&pods[&pod]);
        let second = pods.values().map(node).find(|node| *node != first);
        let second = second.unwrap();
        self.k8s.must(&["cordon", &first]).unwrap();
        self.wait_status("db", "the leadership transfer", LIMIT, |status| {
            let now = text(&status["leader"]);
            !now.is_empty() && now != leader
        });
        let there = self.pods("db").get(&pod).map(uid);
        assert_eq!(there, Some(uid(&pods[&pod])), "{leader} was restarted");
        let drain = |node: &str, limit: &str| {
            let selector = "--pod-selector=app.kubernetes.io/component=member";
            let words = [
                "drain",
                node,
                selector,
                "--ignore-daemonsets",
                "--delete-emptydir-data",
                limit,
            ];
            self.k8s.kubectl(&words).unwrap()
        };
        // The disk is local: the evicted member waits for its node.
        let drained = drain(&first, "--timeout=120s");
        assert!(drained.ok, "{}", drained.stderr);
        let refused = drain(&second, "--timeout=15s");
        assert!(!refused.ok, "a second member was evicted");
        assert!(
            refused.stderr.contains("disruption budget"),
            "{}",
            refused.stderr
        );
        self.etcdctl("db", &["put", "drained", "yes"]);
        for node in [&first, &second] {
            self.k8s.must(&["uncordon", node]).unwrap();
        }
        self.wait_ready("db", 3);
    }

    /// A user adds a foreign member to etcd's member list. The condition names it until it is removed.
    fn report_a_foreign_member(&self) {
        let ids = self.member_ids("db");
        let add = ["member", "add", "foreign", "--learner"];
        let add = [&add[..], &["--peer-urls=https://foreign:2380"]].concat();
        self.etcdctl("db", &add);
        let now = self.member_ids("db");
        let foreign = now.difference(&ids).next().unwrap();
        // Trigger a reconciliation now, not in half a minute.
        let label = r#"{"spec":{"services":{"client":{"labels":{"looked":"again"}}}}}"#;
        self.patch("db", label);
        let message = self.wait_condition("db", "Stalled", "True");
        assert!(message.contains(foreign), "{message}");
        self.typed("docs/troubleshooting/conditions.md", "member remove", &[("ID", foreign)]);
        assert_eq!(self.member_ids("db"), ids);
    }

    fn grow_while_the_operator_dies(&self) {
        self.typed("docs/kubernetes/configuration.md", "scale etcd/db", &[]);
        // The operator is killed repeatedly during the operation, and needs no memory of it.
        for members in [4, 5] {
            self.k8s
                .wait_for("another member", LIMIT, || {
                    Ok((self.pods("db").len() >= members).then_some(()))
                })
                .unwrap();
            self.k8s
                .must(&[
                    "delete",
                    "pod",
                    OPERATOR_NS,
                    "--force",
                    "--grace-period=0",
                    OPERATOR_PODS,
                ])
                .unwrap();
        }
        self.wait_ready("db", 5);
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 5, "{list}");
        assert!(!list.contains(", true"), "a learner is left:\n{list}");
        let hashes = self.typed("docs/troubleshooting/conditions.md", "etcdctl endpoint hashkv", &[]);
        let all: Vec<&str> = hashes
            .lines()
            .map(|line| line.split(", ").nth(1).unwrap())
            .collect();
        let same = all.len() == 5 && all.iter().all(|hash| *hash == all[0]);
        assert!(same, "members differ:\n{hashes}");
    }

    /// Scales in from five to three members under load. No acknowledged write is lost, the remaining members are not
    /// restarted, and all objects of the removed members are deleted.
    fn shrink_while_writing(&self) {
        let before = self.pods("db");
        let load = self.load("db");
        load.wait(50);
        let three = [("replicas=5", "replicas=3")];
        self.typed("docs/kubernetes/configuration.md", "scale etcd/db", &three);
        self.wait_ready("db", 3);
        load.end("two of five members leave");
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 3, "{list}");
        self.assert_not_restarted(&before);
        let own = uid(&self.object("db"));
        self.k8s
            .wait_for("the PVCs of removed members to go", LIMIT, || {
                Ok((self.claims(&own) == 3).then_some(()))
            })
            .unwrap();
        let budget = self.k8s.get(&["pdb", "db", "--namespace", NS]).unwrap();
        assert_eq!(budget["spec"]["minAvailable"], 2);
    }

    /// A member whose volume is wiped does not bootstrap again. It is replaced, under load.
    fn lose_a_disk(&self) {
        self.patch(
            "db",
            r#"{"spec":{"repair":{"diskGrace":"5s"},"storage":{"retain":{"onReplace":"0s"}}}}"#,
        );
        let before = self.pods("db");
        let damaged_member = self.a_follower("db");
        let path = self.disk_of(&damaged_member);
        let load = self.load("db");
        load.wait(20);
        let wiped = self
            .k8s
            .exec(&["find", &path, "-mindepth", "1", "-delete"])
            .unwrap();
        assert!(wiped.ok, "{}", wiped.stderr);
        self.restart(&damaged_member);
        self.wait_replaced("db", &damaged_member);
        load.end("a disk is wiped");
        let after = self.pods("db");
        let new = after.keys().filter(|name| !before.contains_key(*name));
        assert_eq!((after.len(), new.count()), (3, 1), "{:?}", after.keys());
        let own = uid(&self.object("db"));
        self.k8s
            .wait_for("the lost disk to go", LIMIT, || {
                Ok((self.claims(&own) == 3).then_some(()))
            })
            .unwrap();
    }

    /// One member stays stopped for as long as it is fenced, and the others keep serving.
    fn fence_the_leader_while_writing(&self) {
        self.disturb_the_leader("the leader is fenced and comes back", |leader, load| {
            let pod = format!("{leader}-0");
            self.typed("docs/kubernetes/configuration.md", "cairn.dev/fence", &[("db-1", leader)]);
            self.wait_status("db", "the fenced member to stop", LIMIT, |status| {
                status["readyReplicas"] == 2 && !self.pods("db").contains_key(&pod)
            });
            load.wait(50);
            self.annotate("db", "cairn.dev/fence-");
            self.wait_status("db", "the fenced member to be back", LIMIT, |status| {
                status["readyReplicas"] == 3
            });
        });
    }

    /// The cluster is unavailable for a while. Then it returns with the same identity and all acknowledged writes.
    fn lose_all_pods_at_once(&self) {
        let before = self.pods("db");
        let ids = self.member_ids("db");
        let writer = self.write_on("db");
        let members = "--selector=cairn.dev/cluster=db,app.kubernetes.io/component=member";
        let delete = ["delete", "pod", "--namespace", NS, members, "--wait=false"];
        self.k8s.must(&delete).unwrap();
        self.k8s
            .wait_for("all pods to come back", LIMIT, || {
                let pods = self.pods("db");
                let new = |(name, pod): (&String, &Value)| uid(pod) != uid(&before[name]);
                Ok((pods.len() == 3 && pods.iter().all(new)).then_some(()))
            })
            .unwrap();
        for pod in before.keys() {
            self.k8s.wait_pod(NS, pod, LIMIT).unwrap();
        }
        self.wait_ready("db", 3);
        writer.end();
        assert_eq!(self.member_ids("db"), ids, "the members changed");
    }

    /// No pod runs until the cluster is resumed. Then it continues with its PVCs.
    fn hibernate_and_resume(&self) {
        let ids = self.member_ids("db");
        let written = ["get", "--prefix", WRITTEN];
        let before = self.etcdctl("db", &written);
        self.patch("db", r#"{"spec":{"hibernated":true}}"#);
        self.wait_status("db", "phase=Hibernated", LIMIT, |status| {
            status["phase"] == "Hibernated"
        });
        self.wait_no_pods("db");
        assert_eq!(self.claims(&uid(&self.object("db"))), 3);
        self.patch("db", r#"{"spec":{"hibernated":false}}"#);
        self.wait_status("db", "all members to be back", LIMIT, |status| {
            status["phase"] == "Running" && status["readyReplicas"] == 3
        });
        self.wait_ready("db", 3);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        assert_eq!(self.etcdctl("db", &written), before);
    }

    /// A new cluster with the same name does not bootstrap while the old PVCs exist. It adopts them once a user names
    /// their previous owner.
    fn delete_and_take_over_the_data(&self) {
        self.etcdctl("db", &["put", "kept", "yes"]);
        let (kept, ids) = (uid(&self.object("db")), self.member_ids("db"));
        self.k8s
            .helm(&["uninstall", "db", "--namespace", NS, "--wait"])
            .unwrap();
        self.wait_no_pods("db");
        assert_eq!(self.claims(&kept), 3);
        let disks = self.typed("docs/start/kubernetes.md", "get pvc", &[]);
        assert_eq!(disks.matches("\ndb-").count(), 3, "{disks}");
        let yaml = cluster("db", "{replicas: 3, storage: {size: 8Gi}}");
        self.k8s.apply(&yaml).unwrap();
        let message = self.wait_condition("db", "Stalled", "True");
        let adopt = format!("cairn.dev/adopt={kept}");
        assert!(message.contains(&adopt), "{message}");
        assert!(self.pods("db").is_empty());
        self.typed("docs/kubernetes/configuration.md", "cairn.dev/adopt", &[("UID", &kept)]);
        self.wait_ready("db", 3);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        assert_eq!(
            self.etcdctl("db", &["get", "kept", "--print-value-only"]),
            "yes\n"
        );
        assert_eq!(self.claims(&kept), 0);
    }

    /// Clients may use both TLS and plaintext until a user confirms that all of them have switched.
    fn leave_tls_while_writing(&self) {
        let load = self.load("db");
        self.patch("db", r#"{"spec":{"tls":{"enabled":false}}}"#);
        self.wait_tls("db", false, "ChangingOver");
        load.end("a cluster leaves TLS");
        let load = self.load("db");
        let plain = [("clients-moved=tls", "clients-moved=plain")];
        self.typed("docs/kubernetes/tls.md", "cairn.dev/clients-moved", &plain);
        self.wait_tls("db", false, "");
        self.wait_ready("db", 3);
        load.end("plain clients only");
        let list = self.etcdctl("db", &["member", "list"]);
        assert!(!list.contains("https"), "{list}");
        let secrets = [
            "secret",
            "--namespace",
            NS,
            "--selector=cairn.dev/cluster=db",
        ];
        let secrets = self.k8s.get(&secrets).unwrap();
        assert_eq!(secrets["items"], Value::Array(Vec::new()));
        self.typed("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.k8s
            .wait_for("the series of what is deleted to go", LIMIT, || {
                let pods = self.operator_pods();
                let shown = |pod: &String| self.operator_metrics(pod).contains("name=\"db\"");
                Ok((!pods.keys().any(shown)).then_some(()))
            })
            .unwrap();
    }

    /// With an outdated CRD, the operator logs an error and changes nothing. It continues once the CRD is updated.
    fn refuse_an_older_crd(&self) {
        let crd = self.k8s.get(&["crd", CRD]).unwrap();
        let own = text(&crd["metadata"]["annotations"][SCHEMA]);
        self.annotate_crd("0");
        self.k8s
            .must(&["delete", "pod", OPERATOR_NS, OPERATOR_PODS])
            .unwrap();
        let yaml = cluster(
            "short",
            "{replicas: 1, storage: {size: 1Gi, retain: {onDelete: Delete}}}",
        );
        self.k8s.apply(&yaml).unwrap();
        let refusal = format!("has schema 0 and this operator needs {own}");
        self.k8s
            .wait_for("both operators to refuse", LIMIT, || {
                let pods = self.operator_pods();
                let refused = pods.values().filter(|pod| {
                    let container = &pod["status"]["containerStatuses"][0];
                    ["state", "lastState"].iter().any(|state| {
                        let ended = &container[*state]["terminated"];
                        ended["exitCode"] == 1 && text(&ended["message"]).contains(&refusal)
                    })
                });
                Ok((refused.count() == 2).then_some(()))
            })
            .unwrap();
        let untouched = self.object("short");
        assert!(untouched["status"]["conditions"].is_null(), "{untouched}");
        let sets = self.k8s.get(&["statefulset", "--namespace", NS]).unwrap();
        assert_eq!(sets["items"], Value::Array(Vec::new()));

        self.annotate_crd(&own);
        // Do not wait for the kubelet's restart back-off.
        self.k8s
            .must(&["delete", "pod", OPERATOR_NS, OPERATOR_PODS])
            .unwrap();
        self.wait_ready("short", 1);
        let gone = uid(&self.object("short"));
        self.k8s
            .must(&["delete", "etcd", "short", "--namespace", NS])
            .unwrap();
        self.k8s
            .wait_for("the disks to go", LIMIT, || {
                Ok((self.claims(&gone) == 0).then_some(()))
            })
            .unwrap();
    }

    /// The CRD stays until a user deletes it too. The PVCs of `db` stay even then.
    fn uninstall(&self) {
        self.k8s
            .helm(&["uninstall", "cairn-operator", OPERATOR_NS, "--wait"])
            .unwrap();
        self.typed(
            "charts/cairn-operator/README.md",
            "kubectl delete etcdclusters",
            &[],
        );
        self.typed("charts/cairn-operator/README.md", "kubectl delete crd", &[]);
        let disks = self.typed("charts/cairn-operator/README.md", "kubectl get pvc", &[]);
        assert_eq!(disks.matches(" db-").count(), 3, "{disks}");
    }
}

/// A kubectl watch that records each holder of the operator's Lease.
struct Watch {
    kubectl: Child,
    written: tempfile::NamedTempFile,
}

impl Watch {
    fn holders(k8s: &Kubernetes) -> Self {
        let written = tempfile::NamedTempFile::new().unwrap();
        let holder = r#"--output=jsonpath=[{.spec.holderIdentity}]{"\n"}"#;
        let mut kubectl = k8s.program("kubectl");
        kubectl.arg("get").args(LEASE).args(["--watch", holder]);
        kubectl
            .stdin(Stdio::null())
            .stdout(written.reopen().unwrap());
        Self {
            kubectl: kubectl.spawn().unwrap(),
            written,
        }
    }

    /// All holders so far. An empty string means no holder.
    fn seen(&self) -> Vec<String> {
        let text = fs::read_to_string(self.written.path()).unwrap();
        let whole = text.lines().filter_map(|line| {
            let holder = line.strip_prefix('[')?.strip_suffix(']')?;
            Some(holder.to_owned())
        });
        whole.collect()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}
