//! The commands of `docs/kubernetes/kubectl.md`, typed as the page has them.

use std::{os::unix::fs::symlink, thread::sleep, time::Duration};

use e2e::{k8s::Output, pages, programs_folder};
use serde_json::{Value, json};

use crate::{
    backups::now,
    kubernetes::operator::{Fixture, NS, TIMEOUT, cluster_yaml, text, uid},
};

/// A credential in the cluster's spec, which no report may contain.
const PASSWORD: &str = "correct-horse-battery";
/// Replacements for the wait flag of the page's commands. Both add a timeout, and the second also confirms.
const WAIT: (&str, &str) = ("--wait", "--wait --timeout=8m");
const CONFIRM_AND_WAIT: (&str, &str) = ("--wait", "--yes --wait --timeout=8m");

#[test]
#[ignore = "about eight minutes: make full SHARD=operator-plugin"]
fn plugin_operates_cluster() {
    let fixture = Fixture::start();
    fixture.install_operator();
    let spec = json!({
        "replicas": 3,
        "pod": { "annotations": { "example.com/password": PASSWORD } },
        "backup": { "volume": { "size": "10Gi" } },
    });
    fixture
        .try_apply(&cluster_yaml("db", &spec.to_string()))
        .unwrap();
    fixture.install_plugin();
    fixture.wait_ready_members("db", 3);
    fixture.run_etcdctl_by_plugin();
    fixture.wait_condition("db", "BackupHealthy", "True");
    fixture.inspect_by_plugin();
    fixture.look_into_store_by_plugin();
    fixture.undo_by_plugin_and_by_object();
    fixture.check_invalid_commands_fail();
    fixture.assert_dry_runs_change_nothing();
    fixture.report_by_plugin();
    fixture.defragment_and_move_leader_by_plugin();
    fixture.fence_by_plugin();
    fixture.restart_and_replace_by_plugin();
    fixture.restore_by_plugin();
    fixture.hibernate_by_plugin();
    fixture.recover_by_plugin();
    fixture.rotate_by_plugin();

    // Without an archiver, the commands run in a member's pod.
    fixture.patch("db", "spec: {backup: null}");
    fixture.wait_status("db", "no backups", TIMEOUT, |status| {
        status["backup"].is_null()
    });
    assert_contains(
        &fixture.run_plugin("undo db greeting --to newest"),
        &["Nothing to write"],
    );
    assert_contains(&fixture.run_plugin("top db"), &["WRITES/S"]);
}

pub(super) fn assert_contains(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "no {part:?} in:\n{output}");
    }
}

impl Fixture {
    /// Runs a script in the working directory of the documented commands. The script may fail.
    pub(super) fn run_script(&self, script: &str) -> Output {
        let work_dir = self.work_dir.path().display();
        self.k8s
            .script(&format!("cd {work_dir}\n{script}"))
            .unwrap()
    }

    /// Runs a command of the plugin that the page does not have. It must succeed.
    pub(super) fn run_plugin(&self, arguments: &str) -> String {
        let output = self.run_script(&format!("kubectl cairn -n {NS} {arguments}"));
        assert!(output.success, "{arguments}: {output:?}");
        output.stdout
    }

    /// What the plugin can change: the cluster's spec and annotations, and the requests that are not scheduled.
    fn state_that_plugin_can_change(&self) -> Value {
        let cluster = self.cluster_object("db");
        let kinds = "etcdbackups,etcdrestores";
        let objects = self.k8s.get(&[kinds, "--namespace", NS]).unwrap();
        let names: Vec<&Value> = objects["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|object| object["metadata"]["annotations"]["cairn.dev/base"].is_null())
            .map(|object| &object["metadata"]["name"])
            .collect();
        json!([cluster["spec"], cluster["metadata"]["annotations"], names])
    }

    /// The leader as the members report it. The status of the cluster follows later.
    fn live_leader(&self) -> String {
        let status = self.run_plugin("status db");
        assert!(!status.contains("No live status"), "{status}");
        let (_, rest) = status.split_once("Members: leader ").unwrap();
        rest.split(',').next().unwrap().to_owned()
    }

    fn read_greeting_key(&self) -> String {
        self.etcdctl("db", &["get", "greeting", "--print-value-only"])
    }

    pub(super) fn install_plugin(&self) {
        for name in ["kubectl-cairn", "kubectl_complete-cairn"] {
            let link = self.k8s.folder().join("bin").join(name);
            symlink(programs_folder().join("kubectl-cairn"), link).unwrap();
        }
        let help = self.run_doc_command("docs/kubernetes/kubectl.md", "--help", &[]);
        assert_contains(&help, &["Usage: kubectl cairn", "move-leader"]);
    }

    fn run_etcdctl_by_plugin(&self) {
        assert_eq!(
            self.run_doc_command("docs/kubernetes/kubectl.md", "put greeting", &[]),
            "OK\n"
        );
        assert_eq!(self.read_greeting_key(), "hello\n");
        let table = self.run_doc_command("docs/kubernetes/kubectl.md", "--in-pod", &[]);
        assert_contains(&table, &["db-0-0", "db-1-0", "db-2-0"]);
        let failed =
            self.run_script("kubectl cairn etcdctl db -n prod -- get --rev 99999 greeting");
        assert!(!failed.success, "{failed:?}");
        assert_contains(&failed.stderr, &["future revision"]);
        // Interrupt a watch. The plugin keeps the client key in a private folder (mode 700), and must remove it and
        // exit with 130 (SIGINT). kubectl replaces itself with the plugin, so the signal reaches the plugin.
        let interrupted = self.run_script(
            r#"mkdir keys
            TMPDIR=$PWD/keys kubectl cairn etcdctl db -n prod watch greeting > /dev/null 2>&1 &
            for _ in $(seq 600); do [ -s keys/kubectl-cairn-*/tls.key ] && break; sleep 0.1; done
            stat -c %a keys/kubectl-cairn-*
            kill -INT $!; wait $!; echo "exit code $?"; ls keys"#,
        );
        assert_eq!(
            interrupted.stdout, "700\nexit code 130\n",
            "{interrupted:?}"
        );
    }

    fn inspect_by_plugin(&self) {
        self.wait_condition("db", "TLSReady", "True");
        let status = self.run_doc_command("docs/kubernetes/kubectl.md", "status db", &[]);
        let expected_parts = [
            "prod/db: Running, 3/3 ready",
            ", revision ",
            "Client CA: ",
            "Backups: PVC db-backup",
        ];
        assert_contains(&status, &expected_parts);
        assert_eq!(self.live_leader(), text(&self.status("db")["leader"]));
        let overview = self.run_doc_command("docs/kubernetes/kubectl.md", "explain db -n", &[]);
        assert_contains(&overview, &["needs attention"]);
        let ready = self.run_doc_command("docs/kubernetes/kubectl.md", "explain db Ready", &[]);
        assert_contains(&ready, &["Ready=True"]);
        let reason = self.run_doc_command("docs/kubernetes/kubectl.md", "explain QuorumLost", &[]);
        assert_contains(&reason, &["What to do: "]);

        // Shell completion: (the arguments so far, a candidate that must be offered)
        for (arguments, candidate) in [
            ("hib", "hibernate\t"),
            ("status -n prod ''", "db\n"),
            ("fence -n prod db db-", "db-2\n"),
        ] {
            let completed = self.run_script(&format!("kubectl __complete cairn {arguments}"));
            assert_contains(&completed.stdout, &[candidate]);
        }
    }

    fn look_into_store_by_plugin(&self) {
        self.etcdctl("db", &["put", "orders/17", "paid"]);
        assert_contains(
            &self.run_doc_command("docs/kubernetes/kubectl.md", "cairn du db", &[]),
            &["orders/17"],
        );
        assert_contains(
            &self.run_doc_command("docs/kubernetes/kubectl.md", "cairn top db", &[]),
            &["WRITES/S"],
        );

        // The console answers through the port-forward, and ends in the pod when the plugin does.
        let console = pages::command("docs/kubernetes/kubectl.md", "cairn ui db");
        let script = format!(
            r#"for round in 1 2; do
              {console} > link 2> errors &
              for _ in $(seq 600); do grep -q secret link && break; sleep 0.1; done
              curl --silent --noproxy '*' "$(cat link)" | grep -o '3 of 3 endpoints'
              cut -d/ -f3 link; kill -INT $!; wait $!; sleep 3; rm link
            done"#
        );
        let shown = self.run_script(&script);
        assert_eq!(
            shown.stdout,
            "3 of 3 endpoints\n127.0.0.1:2391\n".repeat(2),
            "{shown:?}"
        );
    }

    fn undo_by_plugin_and_by_object(&self) {
        let pods_before = self.pods("db");
        let order = || self.etcdctl("db", &["get", "orders/17", "--print-value-only"]);
        sleep(Duration::from_secs(1));
        let before_deletion = now();
        sleep(Duration::from_secs(1));
        self.etcdctl("db", &["del", "--prefix", "orders/"]);
        let has_deletion = || {
            let history =
                self.run_doc_command("docs/kubernetes/kubectl.md", "cairn history db", &[]);
            Ok(history.contains("deleted   orders/17").then_some(()))
        };
        self.k8s
            .wait_for("the deletion in the archive", TIMEOUT, has_deletion)
            .unwrap();
        let to_time = format!("--to {before_deletion} --yes");
        self.run_doc_command(
            "docs/kubernetes/kubectl.md",
            "cairn undo db",
            &[("--to 1h", &to_time)],
        );
        assert_eq!(order(), "paid\n");

        self.etcdctl("db", &["put", "orders/17", "wrong"]);
        let request = pages::yaml("docs/kubernetes/backups.md", "prefix: orders/");
        self.try_apply(&request.replace("2026-12-24T18:00:00Z", &before_deletion))
            .unwrap();
        let status = self.wait_backup_or_restore("EtcdRestore", "orders");
        assert_eq!(status["phase"], "Completed", "{status}");
        assert_eq!(order(), "paid\n");

        // Neither a resume nor a revert touches a later key.
        self.etcdctl("db", &["put", "orders/later", "kept"]);
        let resume = "{cluster: db, undo: {prefix: orders/, resume: orders}}";
        self.create_resource_expecting(
            "EtcdRestore",
            "rest",
            resume,
            "Completed",
            "an earlier pod wrote 1",
        );
        self.try_apply(&pages::yaml("docs/kubernetes/backups.md", "revert: orders"))
            .unwrap();
        let status = self.wait_backup_or_restore("EtcdRestore", "orders-back");
        assert_eq!(status["phase"], "Completed", "{status}");
        assert_eq!(order(), "wrong\n");
        assert_eq!(self.etcdctl("db", &["del", "orders/later"]), "1\n");
        self.etcdctl("db", &["put", "orders/17", "paid"]);
        self.assert_not_restarted(&pods_before);
    }

    fn check_invalid_commands_fail(&self) {
        let before = self.state_that_plugin_can_change();
        // (arguments of the plugin, a part of the expected error)
        for (arguments, message) in [
            ("status bd -n prod", "EtcdClusters there: db"),
            ("restart db -n default", "add -n prod"),
            ("replace db db-7 -n prod", "Members: db-0, db-1, db-2"),
            ("fence db db-0 db-1 -n prod", "would lose the quorum"),
            ("recover db --yes -n prod", "needs no recovery"),
            ("restore db --latest -n prod", "Add --yes"),
            (
                "restore db --backup typo -n prod",
                "no completed EtcdBackup",
            ),
            ("rotate db --leaked client -n prod", "Add --yes"),
        ] {
            let output = self.run_script(&format!("kubectl cairn {arguments}"));
            assert!(!output.success, "{arguments}: {output:?}");
            assert_contains(&output.stderr, &[message]);
        }
        assert_eq!(self.state_that_plugin_can_change(), before);
    }

    fn assert_dry_runs_change_nothing(&self) {
        let before = self.state_that_plugin_can_change();
        let leader = self.live_leader();
        // (arguments of the plugin, a part of the expected output)
        for (arguments, output) in [
            ("restart db --wait --dry-run", "cairn.dev/restart"),
            ("replace db db-1 --dry-run", "cairn.dev/replace"),
            ("fence db db-1 --dry-run=client", "cairn.dev/fence"),
            ("defrag db --dry-run", "cairn.dev/defragment"),
            ("hibernate db --dry-run", r#""hibernated":true"#),
            ("rotate db --dry-run", "cairn.dev/rotate-ca"),
            ("rotate db --leaked client --dry-run", "cairn.dev/leaked-ca"),
            ("move-leader db --dry-run", "(dry run)"),
            ("backup db --dry-run", "kind: EtcdBackup"),
            ("etcdctl db --dry-run del greeting", "(dry run)"),
        ] {
            assert_contains(&self.run_plugin(arguments), &[output]);
        }
        let restore_time = now();
        let replacements = [("2026-12-24T18:00:00Z", restore_time.as_str())];
        let manifest = self.run_doc_command(
            "docs/kubernetes/kubectl.md",
            "restore db --time",
            &replacements,
        );
        assert_contains(&manifest, &["kind: EtcdRestore"]);
        assert_eq!(self.state_that_plugin_can_change(), before);
        assert_eq!(self.live_leader(), leader);
        assert_eq!(self.read_greeting_key(), "hello\n");
    }

    /// The report is an archive of status, events and logs, in which credentials are redacted.
    fn report_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "report db", &[]);
        let files = self.run_script("tar -tzf report.tar.gz").stdout;
        let expected = [
            "/status.txt",
            "/events.yaml",
            "/logs/db-0-0.log",
            "/logs/cairn-operator-",
        ];
        assert_contains(&files, &expected);
        let contents = self.run_script("tar -xzOf report.tar.gz").stdout;
        assert_contains(
            &contents,
            &["example.com/password", "REDACTED", "clusterID"],
        );
        let key = text(&self.client_secret("db").unwrap()["data"]["tls.key"]);
        for secret in [PASSWORD, "PRIVATE KEY", &key] {
            assert!(!contents.contains(secret), "the report has {secret}");
        }
    }

    fn defragment_and_move_leader_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "defrag db", &[WAIT]);
        let defrag = &self.status("db")["defrag"];
        assert_eq!(defrag["history"][0]["cause"], "Annotation", "{defrag}");
        let leader = self.live_leader();
        let follower = if leader == "db-1" { "db-2" } else { "db-1" };
        self.run_doc_command(
            "docs/kubernetes/kubectl.md",
            "move-leader",
            &[("db-1", follower)],
        );
        assert_eq!(self.live_leader(), follower);
    }

    fn fence_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "cairn fence", &[WAIT]);
        assert!(!self.pods("db").contains_key("db-1-0"));
        assert_contains(&self.run_plugin("status db"), &["Stopped", "Fenced"]);
        self.run_doc_command("docs/kubernetes/kubectl.md", "unfence", &[WAIT]);
        assert!(self.pods("db").contains_key("db-1-0"));
        assert!(self.cluster_object("db")["metadata"]["annotations"]["cairn.dev/fence"].is_null());
        self.wait_ready_members("db", 3);
    }

    fn restart_and_replace_by_plugin(&self) {
        let before = self.pods("db");
        self.run_doc_command("docs/kubernetes/kubectl.md", "restart db", &[WAIT]);
        let after = self.pods("db");
        for (name, pod) in &before {
            assert_ne!(uid(&after[name]), uid(pod), "{name} was not restarted");
        }
        // The page replaces db-1. Its replacement gets the next unused name, db-3.
        self.run_doc_command("docs/kubernetes/kubectl.md", "replace db", &[WAIT]);
        let pods: Vec<String> = self.pods("db").into_keys().collect();
        assert_eq!(pods, ["db-0-0", "db-2-0", "db-3-0"]);
    }

    fn restore_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "backup db", &[WAIT]);
        self.etcdctl("db", &["put", "greeting", "a mistake"]);
        let restored = self.try_doc_command(
            "docs/kubernetes/kubectl.md",
            "restore db --backup",
            &[CONFIRM_AND_WAIT],
        );
        assert!(restored.success, "{restored:?}\n{}", self.operator_log());
        assert_contains(&restored.stderr, &["ARE UNDONE", "go back from revision"]);
        assert_eq!(self.read_greeting_key(), "hello\n");
        self.wait_status("db", "three new members", TIMEOUT, |status| {
            status["readyReplicas"] == 3 && status["members"][0]["name"] != "db-0"
        });
        self.wait_ready_members("db", 3);
    }

    fn hibernate_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "hibernate", &[WAIT]);
        assert!(self.pods("db").is_empty());
        self.run_doc_command("docs/kubernetes/kubectl.md", "resume", &[WAIT]);
        assert_eq!(self.status("db")["readyReplicas"], 3);
    }

    /// Two of three members lose their PVCs, and the plugin recovers the cluster from the first member.
    fn recover_by_plugin(&self) {
        let pods: Vec<String> = self.pods("db").into_keys().collect();
        let members: Vec<&str> = pods
            .iter()
            .map(|pod| pod.strip_suffix("-0").unwrap())
            .collect();
        for (kind, first, second) in [
            ("pvc", members[1], members[2]),
            ("pod", pods[1].as_str(), pods[2].as_str()),
        ] {
            let delete = [
                "delete",
                kind,
                first,
                second,
                "--namespace",
                NS,
                "--wait=false",
            ];
            self.k8s.kubectl_ok(&delete).unwrap();
        }

        self.wait_status("db", "the lost quorum", TIMEOUT, |status| {
            status["phase"] == "QuorumLost"
        });
        // While the operator annotates the two new pods, it reports that step instead.
        let explained = self
            .k8s
            .wait_for("explain to show QuorumLost", TIMEOUT, || {
                let text = self.run_plugin("explain db");
                Ok(text.contains("Stalled=True (QuorumLost").then_some(text))
            });
        assert_contains(&explained.unwrap(), &["What to do: "]);

        // Neither a dry run nor an unconfirmed recovery changes anything.
        let before = self.state_that_plugin_can_change();
        assert_contains(
            &self.run_plugin("recover db --dry-run"),
            &["cairn.dev/recover-quorum"],
        );
        let unconfirmed = self.try_doc_command("docs/kubernetes/kubectl.md", "recover db", &[]);
        assert_contains(&unconfirmed.stderr, &["ARE LOST", "Add --yes"]);
        assert_eq!(self.state_that_plugin_can_change(), before);

        let recovered = self.run_doc_command(
            "docs/kubernetes/kubectl.md",
            "recover db",
            &[CONFIRM_AND_WAIT],
        );
        assert_contains(&recovered, &[&format!("recovery from {} ", members[0])]);
        assert_eq!(self.read_greeting_key(), "hello\n");
        self.wait_ready_members("db", 3);
    }

    /// Checks only that the plugin starts and steers a CA rotation. A whole rotation takes more than five minutes, and
    /// the test in `story` covers it.
    fn rotate_by_plugin(&self) {
        self.run_doc_command("docs/kubernetes/kubectl.md", "rotate db -n", &[]);
        self.wait_status("db", "a new client CA", TIMEOUT, |status| {
            status["tls"]["clientCA"]["next"].is_string()
        });
        assert_contains(
            &self.run_plugin("status db"),
            &["Rotation: step Announcing"],
        );
        self.run_doc_command("docs/kubernetes/kubectl.md", "--skip-wait", &[]);
        let replacements = [("--leaked peer", "--leaked peer --yes")];
        self.run_doc_command("docs/kubernetes/kubectl.md", "--leaked", &replacements);
        let cluster = self.cluster_object("db");
        let annotations = &cluster["metadata"]["annotations"];
        let next_ca = &cluster["status"]["tls"]["clientCA"]["next"];
        assert_eq!(&annotations["cairn.dev/clients-trust"], next_ca);
        let leaked_ca = text(&annotations["cairn.dev/leaked-ca"]);
        assert!(leaked_ca.starts_with("peer CA "), "{annotations}");
    }
}
