//! The life cycle of one cluster and its operators.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::{Child, Stdio},
};

use e2e::k8s::Kubernetes;
use serde_json::Value;

use crate::kubernetes::operator::{
    CRD, Fixture, NS, OPERATOR_NAMESPACE_FLAG, OPERATOR_SELECTOR_FLAG, SCHEMA_ANNOTATION, TIMEOUT,
    cluster_yaml,
    load::{Load, WRITER_PREFIX},
    text, uid,
};

/// The Lease for the operator's leader election.
const LEASE: [&str; 3] = ["lease", "cairn-operator", OPERATOR_NAMESPACE_FLAG];

#[test]
fn cluster_is_installed_used_and_uninstalled() {
    let read_sysctls = || {
        e2e::k8s::HOST_SYSCTLS.map(|name| std::fs::read_to_string(format!("/proc/sys/{name}")).ok())
    };
    let sysctls = read_sysctls();
    let fixture = Fixture::start();
    assert_eq!(read_sysctls(), sysctls, "kubelet has changed the host");

    fixture.install_operator();
    fixture.reject_invalid_specs();
    fixture.declare_users();
    fixture.create_and_use();
    fixture.inspect_cluster();
    fixture.log_in_as_users();
    fixture.delete_leader_pod_under_load();
    fixture.uninstall();
}

#[test]
#[ignore = "three minutes: make full SHARD=operator-readme"]
fn cluster_of_the_readme_backs_up_defragments_and_survives_its_leader() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture.install_plugin();
    fixture
        .try_apply(&e2e::pages::yaml("README.md", "kind: EtcdCluster"))
        .unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.wait_status("db", "a verified backup", TIMEOUT, |status| {
        status["backup"]["lastVerified"].is_string()
    });
    fixture.wait_condition("db", "BackupHealthy", "True");

    let status = fixture.run_doc_command("README.md", "cairn status", &[]);
    println!("{status}");
    let shown = e2e::pages::block("README.md", "text", "prod/db");
    for (label, _) in shown.lines().filter_map(|line| line.split_once(": ")) {
        assert!(
            status.contains(label.trim_start_matches(|c: char| !c.is_alphabetic())),
            "{label}"
        );
    }

    fixture.defragment_under_load();
    fixture.delete_leader_pod_under_load();
    fixture.wait_condition("db", "BackupHealthy", "True");
}

#[test]
#[ignore = "ten minutes: make full SHARD=operator-story"]
fn cluster_survives_full_life_cycle() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture.reject_invalid_specs();
    fixture.create_and_use();
    fixture.inspect_cluster();
    fixture.connect_by_port_forward();
    fixture.hand_over_operator_lease();
    fixture.upgrade_and_roll_back_operator();
    fixture.check_start_failure_is_reported();
    fixture.delete_leader_pod_under_load();
    fixture.wipe_status();
    fixture.defragment_under_load();
    fixture.start_ca_rotation();
    fixture.change_setting_under_load();
    fixture.drain_leader_node();
    fixture.report_foreign_member();
    fixture.scale_out_with_operator_kills();
    fixture.scale_in_under_load();
    fixture.renew_certificates_without_restart();
    fixture.wipe_member_volume();
    fixture.fence_leader_under_load();
    fixture.delete_all_pods_at_once();
    fixture.hibernate_and_resume();
    fixture.delete_and_adopt_volumes();
    fixture.disable_tls_under_load();
    fixture.refuse_outdated_crd();
    fixture.uninstall();
}

impl Fixture {
    /// The API server itself rejects invalid specs, with a reason.
    fn reject_invalid_specs(&self) {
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
            let error = self.try_apply(&cluster_yaml("wrong", spec)).unwrap_err();
            assert!(error.contains(reason), "{spec}: {error}");
        }
        let too_long_name = "a".repeat(43);
        let error = self
            .try_apply(&cluster_yaml(&too_long_name, "{}"))
            .unwrap_err();
        assert!(error.contains("at most 42"), "{error}");
        // The API server accepts an unknown flag, because only `cairn` knows all of its flags.
        // `check_start_failure_is_reported` later checks that the operator reports it for this cluster.
        let unknown_flag_spec = "{replicas: 1, storage: {size: 1Gi, retain: {onDelete: Delete}}, \
                    etcd: {extraArgs: [{name: frobnicate, value: 'yes'}]}}";
        self.k8s
            .apply(&cluster_yaml("typo", unknown_flag_spec))
            .unwrap();
    }

    /// Creates the cluster with the cluster chart.
    fn create_and_use(&self) {
        let replacements = [("replicas=3", "replicas=1"), ("REGISTRY", "cairn.test")];
        self.run_doc_command("docs/start/kubernetes.md", "helm install db", &replacements);
        self.run_doc_command("docs/start/kubernetes.md", "--for=condition=Ready", &[]);
        self.wait_ready_members("db", 1);
        self.etcdctl("db", &["put", "greeting", "hello"]);

        // Scale from one to three members. An even number is rejected.
        let to_two = [("replicas=5", "replicas=2")];
        let scaled = self.try_doc_command("docs/kubernetes/scaling.md", "scale etcd/db", &to_two);
        assert!(!scaled.success, "kubectl scale took an even number");
        let to_three = [("replicas=5", "replicas=3")];
        self.run_doc_command("docs/kubernetes/scaling.md", "scale etcd/db", &to_three);
        self.wait_ready_members("db", 3);
        assert_eq!(
            self.etcdctl("db", &["get", "greeting", "--print-value-only"]),
            "hello\n"
        );
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 3, "{list}");

        // The PodDisruptionBudget protects the quorum: two of three members.
        let budget = self.k8s.get(&["pdb", "db", "--namespace", NS]).unwrap();
        assert_eq!(budget["spec"]["minAvailable"], 2);
        // Members have resource requests, because a node that runs out of memory first evicts pods without them.
        let pods = self.pods("db");
        let qos_classes: BTreeSet<String> = pods
            .values()
            .map(|pod| text(&pod["status"]["qosClass"]))
            .collect();
        assert_eq!(qos_classes, ["Burstable".to_owned()].into());
        // Members run on different nodes.
        let nodes: BTreeSet<String> = pods
            .values()
            .map(|pod| text(&pod["spec"]["nodeName"]))
            .collect();
        assert_eq!(nodes.len(), 3, "{nodes:?}");

        // The helm test of each chart starts a pod that writes, reads and deletes a key. helm prints the pod's log.
        for helm_test in [
            self.try_doc_command("docs/start/kubernetes.md", "helm test cairn-operator", &[]),
            self.try_doc_command("docs/start/kubernetes.md", "helm test db", &[]),
        ] {
            let passed =
                helm_test.success && helm_test.stdout.contains("Phase:          Succeeded");
            let success_text = "put a key, read it back and deleted it";
            assert!(
                passed && helm_test.stderr.contains(success_text),
                "{helm_test:?}"
            );
        }
    }

    /// Runs the inspection commands of the documentation.
    fn inspect_cluster(&self) {
        let fields =
            self.run_doc_command("docs/kubernetes/configuration.md", "kubectl explain", &[]);
        assert!(fields.contains("maintenanceWindows"), "{fields}");
        let table = self.run_doc_command("docs/start/kubernetes.md", "get etcd db", &[]);
        for column in [
            "READY", "STATUS", "LEADER", "VERSION", "DB SIZE", "BACKUP", "3/3", "Running",
        ] {
            assert!(table.contains(column), "{column} is missing:\n{table}");
        }
        for conditions in [
            self.run_doc_command("docs/troubleshooting/conditions.md", "get etcd db", &[]),
            self.run_doc_command("docs/troubleshooting/alerts.md", "describe etcd db", &[]),
        ] {
            assert!(conditions.contains("AllMembersReady"), "{conditions}");
        }
    }

    /// Connects through the API server, with the files of the client Secret.
    fn connect_by_port_forward(&self) {
        self.run_doc_command("docs/kubernetes/tls.md", "get secret db-client-tls", &[]);
        // Forward another local port: the store of this Kubernetes already listens on 2379.
        let other_port = [
            ("db-client 2379", "db-client 12379:2379"),
            ("127.0.0.1:2379", "127.0.0.1:12379"),
        ];
        let output = self.run_doc_command("docs/kubernetes/tls.md", "port-forward", &other_port);
        assert!(output.contains("OK"), "{output}");
        let greeting = ["get", "greeting", "--print-value-only"];
        assert_eq!(self.etcdctl("db", &greeting), "hello\n");
        let saved = self.run_doc_command("docs/start/kubernetes.md", "cairn snapshot save", &[]);
        assert!(saved.contains("db.snapshot"), "{saved}");
    }

    /// Only the operator that holds the Lease reconciles. On termination it releases the Lease, and another one takes
    /// over.
    fn hand_over_operator_lease(&self) {
        let lease_before = self.k8s.get(&LEASE).unwrap();
        let leader = text(&lease_before["spec"]["holderIdentity"]);
        let pods = self.operator_pods();
        assert_eq!(pods.len(), 2, "{pods:?}");
        assert!(pods.contains_key(&leader), "{leader} leads: {pods:?}");
        // Only the Lease holder reports itself as the leader, and only it has reconciled.
        for name in pods.keys() {
            let metrics = self.operator_metrics(name);
            let holds_lease = name == &leader;
            let has_reconciled = metrics.contains("cairn_operator_reconciles_total{");
            let reports_leadership = metrics.contains("cairn_operator_leader 1\n");
            assert_eq!(reports_leadership, holds_lease, "{metrics}");
            assert_eq!(has_reconciled, holds_lease, "{metrics}");
            // A standby operator writes nothing, except in a lost race for the Lease, which ends in 409 Conflict.
            let writes = metrics
                .lines()
                .filter(|line| line.starts_with("cairn_operator_api_requests_total{"))
                .filter(|line| !line.contains("method=\"GET\"") && !line.contains("code=\"409\""));
            assert_eq!(writes.count() > 0, holds_lease, "{name}: {metrics}");
        }

        // Delete the leader's pod while the Lease is watched, and change the spec to give the next leader work.
        let lease_watch = LeaseWatch::start(&self.k8s);
        self.k8s
            .wait_for("the lease to be watched", TIMEOUT, || {
                Ok(lease_watch.holders().contains(&leader).then_some(()))
            })
            .unwrap();
        self.k8s
            .kubectl_ok(&[
                "delete",
                "pod",
                &leader,
                OPERATOR_NAMESPACE_FLAG,
                "--wait=false",
            ])
            .unwrap();
        let label = r#"{"spec":{"services":{"client":{"labels":{"handed":"over"}}}}}"#;
        self.patch("db", label);
        let next_leader = self
            .k8s
            .wait_for("another operator to take the lease", TIMEOUT, || {
                let lease = self.k8s.get(&LEASE)?;
                let holder = text(&lease["spec"]["holderIdentity"]);
                Ok((holder != leader && !holder.is_empty()).then_some(holder))
            })
            .unwrap();

        // The Lease was released and did not expire: it had no holder between the old leader and the next one.
        self.k8s
            .wait_for("the watch to see it", TIMEOUT, || {
                Ok(lease_watch.holders().contains(&next_leader).then_some(()))
            })
            .unwrap();
        let mut holders = lease_watch.holders();
        holders.dedup();
        let released = [leader.clone(), String::new(), next_leader.clone()];
        assert!(
            holders.windows(3).any(|window| window == released),
            "the Lease was not released: {holders:?}"
        );
        let lease_after = self.k8s.get(&LEASE).unwrap();
        let transitions = |lease: &Value| lease["spec"]["leaseTransitions"].as_i64().unwrap();
        assert_eq!(
            transitions(&lease_after),
            transitions(&lease_before) + 1,
            "{lease_after}"
        );

        // The next leader applies the label that was added to the spec above.
        self.k8s
            .wait_for("the new leader to go on", TIMEOUT, || {
                let service = self.k8s.get(&["service", "db-client", "--namespace", NS])?;
                Ok((service["metadata"]["labels"]["handed"] == "over").then_some(()))
            })
            .unwrap();
        let metrics = self.operator_metrics(&next_leader);
        assert!(metrics.contains("cairn_operator_leader 1\n"), "{metrics}");
        self.wait_ready_members("db", 3);
    }

    /// Neither an upgrade nor a rollback of the operator restarts a member.
    fn upgrade_and_roll_back_operator(&self) {
        let before = self.pods("db");
        let deployed_annotation = || {
            let deployment = ["deployment", "cairn-operator", OPERATOR_NAMESPACE_FLAG];
            let object = self.k8s.get(&deployment).unwrap();
            text(&object["spec"]["template"]["metadata"]["annotations"]["turn"])
        };
        // The upgrade adds a pod annotation, which shows the revision of the release that is deployed.
        let with_annotation = [("--wait", "--wait --set=podAnnotations.turn=next")];
        self.run_doc_command(
            "docs/kubernetes/upgrade.md",
            "helm upgrade",
            &with_annotation,
        );
        assert_eq!(deployed_annotation(), "next");
        self.run_doc_command("docs/kubernetes/upgrade.md", "helm rollback", &[]);
        assert_eq!(deployed_annotation(), "");
        let rollout = ["rollout", "status", "deployment/cairn-operator"];
        let rollout = [&rollout[..], &[OPERATOR_NAMESPACE_FLAG, "--timeout=4m"]].concat();
        self.k8s.kubectl_ok(&rollout).unwrap();
        self.wait_ready_members("db", 3);
        self.assert_not_restarted(&before);
    }

    /// The member of the cluster `typo` cannot start: first for an unknown flag, then for an invalid value. Each time,
    /// the condition Stalled contains the server's own error.
    fn check_start_failure_is_reported(&self) {
        let wait_for_message = |server_error| {
            let message = self.wait_condition("typo", "Stalled", "True");
            for expected in ["typo-0", server_error, "spec.etcd.extraArgs"] {
                assert!(message.contains(expected), "no {expected:?} in: {message}");
            }
        };
        wait_for_message("not defined: -frobnicate");
        let out_of_range =
            r#"{"spec":{"etcd":{"extraArgs":[{"name":"compact-hash-check-time","value":"0s"}]}}}"#;
        self.patch("typo", out_of_range);
        wait_for_message("--compact-hash-check-time must be >0");
        self.patch("typo", r#"{"spec":{"etcd":{"extraArgs":[]}}}"#);
        self.wait_ready_members("typo", 1);
        self.k8s
            .kubectl_ok(&["delete", "etcd", "typo", "--namespace", NS])
            .unwrap();
        self.wait_no_pods("typo");
    }

    /// Starts a CA rotation that runs during the following steps; `assert_old_clients_stay_connected` checks it later.
    /// First it starts a lease keep-alive and a watch with etcd's Go client, which reads `ca.crt` only once. No later
    /// step may compact: a watch without events resumes from its start revision, also on etcd, and would be canceled.
    fn start_ca_rotation(&self) {
        let flags = self
            .prepare_etcdctl_flags("db")
            .join(" ")
            .replace("/tmp/db/", "/tmp/once/");
        self.shell(&format!(
            "cd /tmp; cp -r db once; lease=$(etcdctl {flags} lease grant 120 | cut -d ' ' -f 2); \
             echo $lease > once/lease; \
             (etcdctl {flags} lease keep-alive $lease & etcdctl {flags} watch once/seen &) \
             > once/seen 2>&1 < /dev/null"
        ));
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/rotate-ca", &[]);
    }

    /// Since `start_ca_rotation`, members were restarted and got new CAs. The clients that it started read their CA
    /// bundle only once, and must still have their watch and their lease.
    fn assert_old_clients_stay_connected(&self) {
        // The rotation waits for clients. The condition names the next CA, and the time until which it waits.
        let message = self.wait_condition("db", "TLSReady", "True");
        let ca = self.status("db")["tls"]["clientCA"].clone();
        assert_eq!(ca["rotation"], "Announcing", "{ca}");
        for (field, what) in [("next", "CA"), ("waitsForClientsUntil", "time")] {
            let value = text(&ca[field]);
            assert!(
                !value.is_empty() && message.contains(&value),
                "{what}: {message}"
            );
        }
        self.wait_status("db", "the clients of the old CA", TIMEOUT, |status| {
            let outdated = &status["tls"]["clientCA"]["outdatedClients"];
            text(&outdated["names"][0]).starts_with("client at ")
        });

        // The old watch still receives events, and the old lease is still kept alive.
        self.etcdctl("db", &["put", "once/seen", "everything"]);
        let watch_output = || self.shell("cat /tmp/once/seen");
        self.k8s
            .wait_for("a watch from before the new CA", TIMEOUT, || {
                Ok(watch_output().contains("everything").then_some(()))
            })
            .unwrap_or_else(|error| panic!("{error}:\n{}", watch_output()));
        let lease = self.shell("cat /tmp/once/lease");
        let time_to_live = self.etcdctl("db", &["lease", "timetolive", lease.trim()]);
        assert!(
            time_to_live.contains("granted with TTL(120s)"),
            "{time_to_live}"
        );
        self.shell("kill $(pidof etcdctl)");
    }

    /// Once a user confirms that all clients trust the new CA, members present its certificates, including a name that
    /// the spec adds. Members reload the files without a restart.
    fn renew_certificates_without_restart(&self) {
        self.assert_old_clients_stay_connected();
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/clients-trust", &[]);
        let before = self.pods("db");
        let patch = r#"{"spec":{"tls":{"client":{"extraSANs":["db.example.com"]}}}}"#;
        self.patch("db", patch);

        let certificates_of = |pods: &BTreeMap<String, Value>| -> BTreeMap<String, String> {
            let annotation = |pod: &Value| {
                let annotations = &pod["metadata"]["annotations"];
                text(&annotations["cairn.dev/certificates-shown"])
            };
            pods.iter()
                .map(|(name, pod)| (name.clone(), annotation(pod)))
                .collect()
        };
        let old_certificates = certificates_of(&before);
        self.k8s
            .wait_for("all members to show new certificates", 2 * TIMEOUT, || {
                let tls_status = self.status("db")["tls"].clone();
                let new_certificates = certificates_of(&self.pods("db"));
                let all_changed = new_certificates
                    .iter()
                    .all(|(name, annotation)| old_certificates.get(name) != Some(annotation));
                let rotations_settled = tls_status["clientCA"]["rotation"] == "Retiring"
                    && tls_status["peerCA"]["rotation"].is_null();
                Ok((all_changed && rotations_settled).then_some(()))
            })
            .unwrap();
        self.wait_ready_members("db", 3);
        self.assert_not_restarted(&before);
        self.etcdctl("db", &["put", "renewed", "yes"]);
    }

    /// Disrupts the leader's pod under load. The members keep their IDs, and no other pod is restarted.
    fn disrupt_leader(&self, what: &str, disrupt: impl Fn(&str, &Load<'_>)) {
        let before = self.pods("db");
        let ids = self.member_ids("db");
        let load = self.start_load("db");
        load.wait_for_requests(50);
        let leader = text(&self.status("db")["leader"]);
        disrupt(&leader, &load);
        self.wait_ready_members("db", 3);
        load.stop_and_verify(what);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        for (name, pod) in self.pods("db") {
            let is_same_pod = uid(&pod) == uid(&before[&name]);
            assert_eq!(is_same_pod, name != format!("{leader}-0"), "{name}");
        }
    }

    pub(super) fn delete_leader_pod_under_load(&self) {
        self.disrupt_leader("the leader's pod is deleted", |leader, _| {
            let pod = format!("{leader}-0");
            let old_uid = uid(&self.pods("db")[&pod]);
            self.k8s
                .kubectl_ok(&["delete", "pod", &pod, "--namespace", NS, "--wait=false"])
                .unwrap();
            self.k8s
                .wait_for("the pod to come back", TIMEOUT, || {
                    let pods = self.pods("db");
                    let is_recreated = pods
                        .get(&pod)
                        .is_some_and(|current| uid(current) != old_uid);
                    Ok(is_recreated.then_some(()))
                })
                .unwrap();
        });
    }

    /// The operator keeps no state of its own. Without its status, it does not bootstrap the cluster again.
    fn wipe_status(&self) {
        let before = self.pods("db");
        let cluster_id = text(&self.status("db")["clusterID"]);
        let ids = self.member_ids("db");
        self.k8s
            .kubectl_ok(&[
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
        self.wait_ready_members("db", 3);
        assert_eq!(text(&self.status("db")["clusterID"]), cluster_id);
        assert_eq!(self.member_ids("db"), ids);
        assert_eq!(self.pods("db").len(), before.len());
        self.assert_not_restarted(&before);
    }

    /// A requested defragmentation reclaims the space of deleted keys, without a restart.
    pub(super) fn defragment_under_load(&self) {
        let before = self.pods("db");
        // Leave 8 MB of unused space in the database: write eight values of 1 MB, delete them, and compact.
        let flags = self.prepare_etcdctl_flags("db").join(" ");
        self.shell(&format!(
            "for i in 1 2 3 4 5 6 7 8; do head -c 1000000 /dev/zero | tr '\\0' v | \
             etcdctl {flags} put big-$i || exit 1; done"
        ));
        self.etcdctl("db", &["del", "--prefix", "big-"]);
        let status = self.etcdctl("db", &["endpoint", "status", "--write-out=json"]);
        let status: Value = serde_json::from_str(&status).unwrap();
        let revision = status[0]["Status"]["header"]["revision"].to_string();
        self.etcdctl("db", &["compact", "--physical", &revision]);

        let load = self.start_load("db");
        load.wait_for_requests(20);
        self.run_doc_command(
            "docs/kubernetes/maintenance.md",
            "cairn.dev/defragment",
            &[],
        );
        let defrag_run = self
            .k8s
            .wait_for("the members to be defragmented", TIMEOUT, || {
                let status = self.status("db");
                let defrag_run = status["defrag"]["history"][0].clone();
                Ok((!defrag_run.is_null()).then_some(defrag_run))
            })
            .unwrap();

        let size_in_mib = |field: &str| -> u64 {
            text(&defrag_run[field])
                .strip_suffix("Mi")
                .unwrap()
                .parse()
                .unwrap()
        };
        assert!(
            size_in_mib("sizeBefore") >= 8 && size_in_mib("sizeAfter") < 8,
            "{defrag_run}"
        );
        assert!(defrag_run["message"].is_null(), "{defrag_run}");
        load.stop_and_verify("members are defragmented");
        // No alarm is active, because the operator disarms alarms itself. This only checks that the command works.
        self.run_doc_command("docs/troubleshooting/alerts.md", "cairn alarm disarm", &[]);
        self.assert_not_restarted(&before);
    }

    /// A rolling update restarts each member once with the new settings, while writes continue. The new spec also
    /// protects the cluster from deletion.
    fn change_setting_under_load(&self) {
        let before = self.pods("db");
        let load = self.start_load("db");
        load.wait_for_requests(50);
        let quota = e2e::k8s::vendors::critical_pods_quota(NS);
        self.try_apply(&quota.to_string()).unwrap();
        let change = r#"{"spec":{"etcd":{"logLevel":"debug"},"deletionProtection":true,
                        "pod":{"priorityClassName":"system-cluster-critical"}}}"#;
        self.patch("db", change);
        self.k8s
            .wait_for("every member to take it on", TIMEOUT, || {
                let pods = self.pods("db");
                let has_debug_log = |pod: &Value| {
                    let args = pod["spec"]["containers"][0]["args"].to_string();
                    args.contains("--log-level=debug")
                };
                Ok((pods.len() == 3 && pods.values().all(has_debug_log)).then_some(()))
            })
            .unwrap();
        self.wait_ready_members("db", 3);
        load.stop_and_verify("a setting changes");

        for (name, pod) in self.pods("db") {
            assert_ne!(uid(&pod), uid(&before[&name]), "{name}");
            let spec = &pod["spec"];
            // Only the system's priority classes have a priority above one billion.
            assert!(spec["priority"].as_i64() > Some(1_000_000_000), "{spec}");
            let spread = &spec["topologySpreadConstraints"][0]["topologyKey"];
            assert_eq!(spread, "topology.kubernetes.io/zone", "{spec}");
        }

        // With deletion protection, neither kubectl nor helm can delete the cluster.
        let refused = self.try_doc_command("docs/start/kubernetes.md", "delete etcd db", &[]);
        assert!(!refused.success, "a protected cluster was deleted");
        let output = refused.stderr;
        assert!(
            output.contains("spec.deletionProtection is set"),
            "{output}"
        );
        // The release is then stuck until `delete_and_adopt_volumes` uninstalls it again.
        let refused = self.k8s.helm(&["uninstall", "db", "--namespace", NS]);
        assert!(refused.is_err(), "helm deleted a protected cluster");
        self.run_doc_command("docs/start/kubernetes.md", "patch etcd db", &[]);
    }

    /// Leadership is transferred before the eviction. One member may be evicted, but not a second one while the first
    /// is down.
    fn drain_leader_node(&self) {
        let pods = self.pods("db");
        let leader = text(&self.status("db")["leader"]);
        let pod = format!("{leader}-0");
        let node = |pod: &Value| text(&pod["spec"]["nodeName"]);
        let leader_node = node(&pods[&pod]);
        let other_node = pods
            .values()
            .map(node)
            .find(|node| *node != leader_node)
            .unwrap();

        // Cordoning the leader's node transfers leadership, and does not restart the old leader.
        self.k8s.kubectl_ok(&["cordon", &leader_node]).unwrap();
        self.wait_status("db", "the leadership transfer", TIMEOUT, |status| {
            let new_leader = text(&status["leader"]);
            !new_leader.is_empty() && new_leader != leader
        });
        let pod_uid = self.pods("db").get(&pod).map(uid);
        assert_eq!(pod_uid, Some(uid(&pods[&pod])), "{leader} was restarted");

        let drain = |node: &str, timeout_flag: &str| {
            let selector = "--pod-selector=app.kubernetes.io/component=member";
            let arguments = [
                "drain",
                node,
                selector,
                "--ignore-daemonsets",
                "--delete-emptydir-data",
                timeout_flag,
            ];
            self.k8s.kubectl(&arguments).unwrap()
        };
        // The evicted member stays down, because its volume is local to the cordoned node. So the disruption budget
        // refuses the second drain.
        let drained = drain(&leader_node, "--timeout=120s");
        assert!(drained.success, "{}", drained.stderr);
        let refused = drain(&other_node, "--timeout=15s");
        assert!(!refused.success, "a second member was evicted");
        assert!(
            refused.stderr.contains("disruption budget"),
            "{}",
            refused.stderr
        );
        self.etcdctl("db", &["put", "drained", "yes"]);

        for node in [&leader_node, &other_node] {
            self.k8s.kubectl_ok(&["uncordon", node]).unwrap();
        }
        self.wait_ready_members("db", 3);
    }

    /// A user adds a foreign member to etcd's member list. The condition names it until it is removed.
    fn report_foreign_member(&self) {
        let ids = self.member_ids("db");
        let add = ["member", "add", "foreign", "--learner"];
        let add = [&add[..], &["--peer-urls=https://foreign:2380"]].concat();
        self.etcdctl("db", &add);
        let ids_with_foreign = self.member_ids("db");
        let foreign_id = ids_with_foreign.difference(&ids).next().unwrap();
        // Trigger a reconciliation now, not in half a minute.
        let label = r#"{"spec":{"services":{"client":{"labels":{"looked":"again"}}}}}"#;
        self.patch("db", label);
        let message = self.wait_condition("db", "Stalled", "True");
        assert!(message.contains(foreign_id), "{message}");
        self.run_doc_command(
            "docs/troubleshooting/conditions.md",
            "member remove",
            &[("ID", foreign_id)],
        );
        assert_eq!(self.member_ids("db"), ids);
    }

    fn scale_out_with_operator_kills(&self) {
        self.run_doc_command("docs/kubernetes/scaling.md", "scale etcd/db", &[]);
        // The documented command scales to five members. Kill the operators when the fourth and the fifth pod appear:
        // their successors must continue the operation.
        for members in [4, 5] {
            self.k8s
                .wait_for("another member", TIMEOUT, || {
                    Ok((self.pods("db").len() >= members).then_some(()))
                })
                .unwrap();
            self.k8s
                .kubectl_ok(&[
                    "delete",
                    "pod",
                    OPERATOR_NAMESPACE_FLAG,
                    "--force",
                    "--grace-period=0",
                    OPERATOR_SELECTOR_FLAG,
                ])
                .unwrap();
        }

        self.wait_ready_members("db", 5);
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 5, "{list}");
        // The last column of the list says whether a member is a learner.
        assert!(!list.contains(", true"), "a learner is left:\n{list}");
        // All members have the same data. The hash is the second column.
        let hashes = self.run_doc_command(
            "docs/troubleshooting/conditions.md",
            "cairn endpoint hashkv",
            &[],
        );
        let member_hashes: Vec<&str> = hashes
            .lines()
            .map(|line| line.split(", ").nth(1).unwrap())
            .collect();
        let all_equal =
            member_hashes.len() == 5 && member_hashes.iter().all(|hash| *hash == member_hashes[0]);
        assert!(all_equal, "members differ:\n{hashes}");
    }

    /// Scales in from five to three members under load. No acknowledged write is lost, the remaining members are not
    /// restarted, and all objects of the removed members are deleted.
    fn scale_in_under_load(&self) {
        let before = self.pods("db");
        let load = self.start_load("db");
        load.wait_for_requests(50);
        let to_three = [("replicas=5", "replicas=3")];
        self.run_doc_command("docs/kubernetes/scaling.md", "scale etcd/db", &to_three);
        self.wait_ready_members("db", 3);
        load.stop_and_verify("two of five members leave");
        let list = self.etcdctl("db", &["member", "list"]);
        assert_eq!(list.lines().count(), 3, "{list}");
        self.assert_not_restarted(&before);
        let cluster_uid = uid(&self.cluster_object("db"));
        self.k8s
            .wait_for("the PVCs of removed members to go", TIMEOUT, || {
                Ok((self.count_pvcs(&cluster_uid) == 3).then_some(()))
            })
            .unwrap();
        // The disruption budget follows the new quorum: two of three members.
        let budget = self.k8s.get(&["pdb", "db", "--namespace", NS]).unwrap();
        assert_eq!(budget["spec"]["minAvailable"], 2);
    }

    /// A member whose volume is wiped does not bootstrap again. It is replaced, under load.
    fn wipe_member_volume(&self) {
        // Replace the member after five seconds, and delete its old PVC at once.
        self.patch(
            "db",
            r#"{"spec":{"repair":{"diskGrace":"5s"},"storage":{"retain":{"onReplace":"0s"}}}}"#,
        );
        let before = self.pods("db");
        let damaged_member = self.any_follower("db");
        let path = self.volume_path(&damaged_member);
        let load = self.start_load("db");
        load.wait_for_requests(20);
        let wiped = self
            .k8s
            .exec(&["find", &path, "-mindepth", "1", "-delete"])
            .unwrap();
        assert!(wiped.success, "{}", wiped.stderr);
        self.restart_member(&damaged_member);
        self.wait_replaced("db", &damaged_member);
        load.stop_and_verify("a disk is wiped");
        let after = self.pods("db");
        let new_pods = after.keys().filter(|name| !before.contains_key(*name));
        assert_eq!(after.len(), 3, "{:?}", after.keys());
        assert_eq!(new_pods.count(), 1, "{:?}", after.keys());
        let cluster_uid = uid(&self.cluster_object("db"));
        self.k8s
            .wait_for("the lost PVC to be deleted", TIMEOUT, || {
                Ok((self.count_pvcs(&cluster_uid) == 3).then_some(()))
            })
            .unwrap();
    }

    /// One member stays stopped for as long as it is fenced, and the others keep serving.
    fn fence_leader_under_load(&self) {
        self.disrupt_leader("the leader is fenced and comes back", |leader, load| {
            let pod = format!("{leader}-0");
            self.run_doc_command(
                "docs/kubernetes/repair.md",
                "cairn.dev/fence",
                &[("db-1", leader)],
            );
            self.wait_status("db", "the fenced member to stop", TIMEOUT, |status| {
                status["readyReplicas"] == 2 && !self.pods("db").contains_key(&pod)
            });
            load.wait_for_requests(50);
            // The trailing dash removes the annotation, which ends the fencing.
            self.annotate("db", "cairn.dev/fence-");
            self.wait_status("db", "the fenced member to be back", TIMEOUT, |status| {
                status["readyReplicas"] == 3
            });
        });
    }

    /// The cluster is unavailable for a while. Then it returns with the same identity and all acknowledged writes.
    fn delete_all_pods_at_once(&self) {
        let before = self.pods("db");
        let ids = self.member_ids("db");
        let writer = self.start_writer("db");
        let member_selector = "--selector=cairn.dev/cluster=db,app.kubernetes.io/component=member";
        let delete = [
            "delete",
            "pod",
            "--namespace",
            NS,
            member_selector,
            "--wait=false",
        ];
        self.k8s.kubectl_ok(&delete).unwrap();
        self.k8s
            .wait_for("all pods to come back", TIMEOUT, || {
                let pods = self.pods("db");
                let is_recreated = |(name, pod): (&String, &Value)| uid(pod) != uid(&before[name]);
                Ok((pods.len() == 3 && pods.iter().all(is_recreated)).then_some(()))
            })
            .unwrap();
        for pod in before.keys() {
            self.k8s.wait_for_ready_pod(NS, pod, TIMEOUT).unwrap();
        }
        self.wait_ready_members("db", 3);
        writer.stop_and_verify();
        assert_eq!(self.member_ids("db"), ids, "the members changed");
    }

    /// No pod runs until the cluster is resumed. Then it continues with its PVCs.
    fn hibernate_and_resume(&self) {
        let ids = self.member_ids("db");
        let get_written = ["get", "--prefix", WRITER_PREFIX];
        let before = self.etcdctl("db", &get_written);
        self.patch("db", r#"{"spec":{"hibernated":true}}"#);
        self.wait_status("db", "phase=Hibernated", TIMEOUT, |status| {
            status["phase"] == "Hibernated"
        });
        self.wait_no_pods("db");
        assert_eq!(self.count_pvcs(&uid(&self.cluster_object("db"))), 3);
        self.patch("db", r#"{"spec":{"hibernated":false}}"#);
        self.wait_status("db", "all members to be back", TIMEOUT, |status| {
            status["phase"] == "Running" && status["readyReplicas"] == 3
        });
        self.wait_ready_members("db", 3);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        assert_eq!(self.etcdctl("db", &get_written), before);
    }

    /// A new cluster with the same name does not bootstrap while the old PVCs exist. It adopts them once a user names
    /// their previous owner.
    fn delete_and_adopt_volumes(&self) {
        self.etcdctl("db", &["put", "kept", "yes"]);
        let old_uid = uid(&self.cluster_object("db"));
        let ids = self.member_ids("db");
        // Deleting the cluster keeps its three PVCs.
        self.k8s
            .helm(&["uninstall", "db", "--namespace", NS, "--wait"])
            .unwrap();
        self.wait_no_pods("db");
        assert_eq!(self.count_pvcs(&old_uid), 3);
        let pvc_table = self.run_doc_command("docs/start/kubernetes.md", "get pvc", &[]);
        assert_eq!(pvc_table.matches("\ndb-").count(), 3, "{pvc_table}");

        // A new cluster of the same name starts no pod. Its condition names the annotation that adopts the PVCs.
        let yaml = cluster_yaml("db", "{replicas: 3}");
        self.k8s.apply(&yaml).unwrap();
        let message = self.wait_condition("db", "Stalled", "True");
        let adopt = format!("cairn.dev/adopt={old_uid}");
        assert!(message.contains(&adopt), "{message}");
        assert!(self.pods("db").is_empty());

        // With the annotation, the old members return with their data, and the PVCs get the new cluster's UID.
        self.run_doc_command(
            "docs/kubernetes/volumes.md",
            "cairn.dev/adopt",
            &[("UID", &old_uid)],
        );
        self.wait_ready_members("db", 3);
        assert_eq!(self.member_ids("db"), ids, "the members changed");
        assert_eq!(
            self.etcdctl("db", &["get", "kept", "--print-value-only"]),
            "yes\n"
        );
        assert_eq!(self.count_pvcs(&old_uid), 0);
    }

    /// Clients may use both TLS and plaintext until a user confirms that all of them have switched.
    fn disable_tls_under_load(&self) {
        let load = self.start_load("db");
        self.patch("db", r#"{"spec":{"tls":{"enabled":false}}}"#);
        self.wait_tls("db", /* enabled */ false, "ChangingOver");
        load.stop_and_verify("a cluster leaves TLS");

        // The user confirms that all clients use plaintext. The change completes, and no TLS Secret remains.
        let load = self.start_load("db");
        let plain = [("clients-moved=tls", "clients-moved=plain")];
        self.run_doc_command("docs/kubernetes/tls.md", "cairn.dev/clients-moved", &plain);
        self.wait_tls(
            "db", /* enabled */ false, /* change complete */ "",
        );
        self.wait_ready_members("db", 3);
        load.stop_and_verify("plain clients only");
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

        // After the cluster is deleted, no operator exports metrics for it.
        self.run_doc_command("docs/start/kubernetes.md", "delete etcd db", &[]);
        self.wait_no_pods("db");
        self.k8s
            .wait_for(
                "the metrics of deleted clusters to disappear",
                TIMEOUT,
                || {
                    let pods = self.operator_pods();
                    let exports_db_series =
                        |pod: &String| self.operator_metrics(pod).contains("name=\"db\"");
                    Ok((!pods.keys().any(exports_db_series)).then_some(()))
                },
            )
            .unwrap();
    }

    /// With an outdated CRD, the operator logs an error and changes nothing. It continues once the CRD is updated.
    fn refuse_outdated_crd(&self) {
        let crd = self.k8s.get(&["crd", CRD]).unwrap();
        let current_schema = text(&crd["metadata"]["annotations"][SCHEMA_ANNOTATION]);
        // Mark the CRD as outdated, restart the operators, and create a cluster that they must not touch.
        self.set_crd_schema_generation("0");
        self.k8s
            .kubectl_ok(&[
                "delete",
                "pod",
                OPERATOR_NAMESPACE_FLAG,
                OPERATOR_SELECTOR_FLAG,
            ])
            .unwrap();
        let yaml = cluster_yaml(
            "short",
            "{replicas: 1, storage: {size: 1Gi, retain: {onDelete: Delete}}}",
        );
        self.k8s.apply(&yaml).unwrap();

        // Both operators exit with code 1, and with the reason in their termination message.
        let refusal = format!("has schema 0 and this operator needs {current_schema}");
        self.k8s
            .wait_for("both operators to refuse", TIMEOUT, || {
                let pods = self.operator_pods();
                let refusing_pods = pods.values().filter(|pod| {
                    let container = &pod["status"]["containerStatuses"][0];
                    ["state", "lastState"].iter().any(|state| {
                        let termination = &container[*state]["terminated"];
                        termination["exitCode"] == 1
                            && text(&termination["message"]).contains(&refusal)
                    })
                });
                Ok((refusing_pods.count() == 2).then_some(()))
            })
            .unwrap();
        let untouched = self.cluster_object("short");
        assert!(untouched["status"]["conditions"].is_null(), "{untouched}");
        let stateful_sets = self.k8s.get(&["statefulset", "--namespace", NS]).unwrap();
        assert_eq!(stateful_sets["items"], Value::Array(Vec::new()));

        self.set_crd_schema_generation(&current_schema);
        // Delete the operators' pods, so that the test does not wait for the kubelet's restart back-off.
        self.k8s
            .kubectl_ok(&[
                "delete",
                "pod",
                OPERATOR_NAMESPACE_FLAG,
                OPERATOR_SELECTOR_FLAG,
            ])
            .unwrap();
        self.wait_ready_members("short", 1);
        let deleted_uid = uid(&self.cluster_object("short"));
        self.k8s
            .kubectl_ok(&["delete", "etcd", "short", "--namespace", NS])
            .unwrap();
        self.k8s
            .wait_for("the PVCs to be deleted", TIMEOUT, || {
                Ok((self.count_pvcs(&deleted_uid) == 0).then_some(()))
            })
            .unwrap();
    }

    /// The CRD stays until a user deletes it too. The PVCs of `db` stay even then.
    fn uninstall(&self) {
        self.k8s
            .helm(&[
                "uninstall",
                "cairn-operator",
                OPERATOR_NAMESPACE_FLAG,
                "--wait",
            ])
            .unwrap();
        self.run_doc_command(
            "charts/cairn-operator/README.md",
            "kubectl delete etcdclusters",
            &[],
        );
        self.run_doc_command("charts/cairn-operator/README.md", "kubectl delete crd", &[]);
        let policies =
            self.run_doc_command("charts/cairn-operator/README.md", "policybindings", &[]);
        assert!(policies.contains("deleted"), "{policies}");
        let pvc_table =
            self.run_doc_command("charts/cairn-operator/README.md", "kubectl get pvc", &[]);
        assert_eq!(pvc_table.matches(" db-").count(), 3, "{pvc_table}");
    }
}

/// A kubectl watch that records each holder of the operator's Lease.
struct LeaseWatch {
    kubectl: Child,
    output_file: tempfile::NamedTempFile,
}

impl LeaseWatch {
    fn start(k8s: &Kubernetes) -> Self {
        let output_file = tempfile::NamedTempFile::new().unwrap();
        let holder = r#"--output=jsonpath=[{.spec.holderIdentity}]{"\n"}"#;
        let mut kubectl = k8s.program("kubectl");
        kubectl.arg("get").args(LEASE).args(["--watch", holder]);
        kubectl
            .stdin(Stdio::null())
            .stdout(output_file.reopen().unwrap());
        Self {
            kubectl: kubectl.spawn().unwrap(),
            output_file,
        }
    }

    /// All holders so far. An empty string means no holder.
    fn holders(&self) -> Vec<String> {
        let text = fs::read_to_string(self.output_file.path()).unwrap();
        text.lines()
            .filter_map(|line| {
                let holder = line.strip_prefix('[')?.strip_suffix(']')?;
                Some(holder.to_owned())
            })
            .collect()
    }
}

impl Drop for LeaseWatch {
    fn drop(&mut self) {
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}
