//! The commands of `docs/kubernetes/standby.md` and `docs/troubleshooting/lost-site.md`. Two namespaces stand in for
//! the two Kubernetes clusters.

use e2e::{Process, k8s::CONTROL_PLANE_IP, pages, tool};
use serde_json::{Value, json};

use super::{Fixture, NS, TIMEOUT, cluster_yaml, plugin::assert_contains, text};
use crate::backups::s3_arguments;

const PAGE: &str = "docs/kubernetes/standby.md";
const WEST: &str = "west";
const AT_EAST: (&str, &str) = ("--context east -n prod", "-n prod");
const AT_WEST: (&str, &str) = ("--context west -n prod", "-n west");
const WAIT: (&str, &str) = ("--wait", "--wait --timeout=4m");

#[test]
#[ignore = "about eight minutes: make full SHARD=operator-standby"]
fn sites_switch_there_and_back_and_survive_a_loss() {
    let fixture = Fixture::start();
    fixture.install_operator();
    fixture.install_plugin();
    let s3_address = format!("{CONTROL_PLANE_IP}:7070");
    let folder = fixture.work_dir.path();
    let _s3 = Process::spawn(
        fixture.k8s.command(tool("versitygw")),
        &folder.join("s3.log"),
        &s3_arguments(folder, &s3_address),
        // The S3 server links temporary files through /proc/self, which it lacks in this mount namespace.
        &[("VGW_DISABLE_OTMP", "true")],
    );

    fixture.create_both_sites(&s3_address);
    fixture.switch_there_and_back();
    fixture.promote_by_force();
    fixture.return_to_old_site_and_rejoin();
}

impl Fixture {
    fn site_status(&self, namespace: &str) -> Value {
        self.k8s
            .get(&["etcd", "db", "--namespace", namespace])
            .unwrap()["status"]
            .clone()
    }

    /// Waits until a site has a role, and is ready in it.
    fn wait_for_role(&self, namespace: &str, role: &str) {
        let is_there = || {
            let status = self.site_status(namespace);
            let mut conditions = status["conditions"].as_array().into_iter().flatten();
            let is_ready = conditions
                .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
            Ok(
                (status["replication"]["role"] == role && (is_ready || role == "Superseded"))
                    .then_some(()),
            )
        };
        if let Err(error) = self
            .k8s
            .wait_for(&format!("{namespace}: {role}"), TIMEOUT, is_there)
        {
            let logs = self.run_script(&format!(
                "kubectl -n {namespace} logs -l cairn.dev/cluster=db --prefix --tail=15"
            ));
            panic!(
                "{error:#}\n{}\n{}\n{}",
                self.site_status(namespace),
                self.operator_log(),
                logs.stdout
            );
        }
    }

    /// Runs etcdctl against a site until its output has `expected`.
    fn wait_for_output(&self, namespace: &str, arguments: &str, expected: &str) {
        let mut last = None;
        let found = self.k8s.wait_for(arguments, TIMEOUT, || {
            let output = last.insert(self.run_script(&format!(
                "kubectl cairn -n {namespace} etcdctl db {arguments} 2>&1"
            )));
            Ok(output.stdout.contains(expected).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}: {last:?}"));
    }

    fn create_both_sites(&self, s3_address: &str) {
        self.run_ok(&format!(
            "kubectl create namespace {WEST}
            key=$(head -c 32 /dev/urandom | base64)
            for namespace in {NS} {WEST}; do
                kubectl -n $namespace create secret generic s3 --from-literal=AWS_ACCESS_KEY_ID=key --from-literal=AWS_SECRET_ACCESS_KEY=secret
                kubectl -n $namespace create secret generic backup-key --from-literal=key=$key
            done"
        ));
        let localize = |yaml: String| {
            yaml.replace(
                "region: eu-central-1",
                &format!("endpoint: 'http://{s3_address}'"),
            )
            .replace("namespace: prod", "namespace: west")
            .replace("db.east.example.com", "db-client.prod.svc")
            .replace("db.west.example.com", "db-client.west.svc")
        };
        let s3 = json!({ "bucket": "backups", "prefix": "east", "endpoint": format!("http://{s3_address}"), "credentialsSecretRef": { "name": "s3" } });
        let spec = json!({ "replicas": 3, "backup": { "s3": s3, "encryptionKeySecretRef": { "name": "backup-key" } } });
        self.try_apply(&cluster_yaml("db", &spec.to_string()))
            .unwrap();
        self.wait_ready_members("db", 3);
        self.etcdctl("db", &["put", "first", "from east"]);

        self.run_doc_command("docs/kubernetes/standby.md", "for file in", &[AT_EAST]);
        self.run_doc_command(
            "docs/kubernetes/standby.md",
            "generic east-client",
            &[AT_WEST],
        );
        self.try_apply(&localize(pages::yaml(PAGE, "kind: EtcdCluster")))
            .unwrap();
        self.wait_for_role(WEST, "Standby");
        self.run_doc_command("docs/kubernetes/standby.md", "condition=Ready", &[AT_WEST]);
        self.wait_for_output(WEST, "get first --consistency=s", "from east");
        self.wait_for_output(
            WEST,
            "put first no --command-timeout=2s",
            "use the primary at https://db-client.prod.svc",
        );

        self.run_doc_command(
            "docs/kubernetes/standby.md",
            "for file in",
            &[(AT_EAST.0, AT_WEST.1)],
        );
        let to_east = [(AT_WEST.0, AT_EAST.1), ("east-client", "west-client")];
        self.run_doc_command(
            "docs/kubernetes/standby.md",
            "generic east-client",
            &to_east,
        );
        self.patch("db", &localize(pages::yaml(PAGE, "name: west-client")));
        self.wait_ready_members("db", 3);
        self.wait_for_role(WEST, "Standby");

        // A standby renews its certificates, although it has no quorum.
        let certificate = || self.run_ok("kubectl -n west get secret db-0-tls -o jsonpath={.data}");
        let before = certificate();
        let patch = r#"{"spec":{"tls":{"client":{"extraSANs":["db.west.example.com"]}}}}"#;
        self.run_ok(&format!(
            "kubectl -n west patch etcd db --type=merge --patch '{patch}'"
        ));
        self.k8s
            .wait_for("a new certificate", TIMEOUT, || {
                Ok((certificate() != before).then_some(()))
            })
            .unwrap();
    }

    fn switch_there_and_back(&self) {
        let pods_before = self.pods("db");
        let granted = self.etcdctl("db", &["lease", "grant", "600"]);
        let lease = granted.split(' ').nth(1).unwrap();
        self.etcdctl("db", &["put", "lock", "held", "--lease", lease]);
        let token_in = |output: String| output.split_whitespace().last().unwrap().to_owned();

        self.run_doc_command(
            "docs/kubernetes/standby.md",
            "--successor west",
            &[AT_EAST, WAIT],
        );
        self.run_doc_command("docs/kubernetes/standby.md", "--cancel", &[AT_EAST, WAIT]);
        self.etcdctl("db", &["put", "second", "from east"]);

        let began = std::time::Instant::now();
        let token = token_in(self.run_doc_command(
            "docs/kubernetes/standby.md",
            "--successor west",
            &[AT_EAST, WAIT],
        ));
        let output = self.run_doc_command(
            "docs/kubernetes/standby.md",
            "--promotion-token",
            &[AT_WEST, WAIT, ("TOKEN", &token)],
        );
        println!("both commands took {:?}", began.elapsed());
        assert_contains(&output, &["continues at revision 4. No write was lost"]);
        self.wait_for_role(WEST, "Primary");
        self.wait_for_role(NS, "Standby");
        self.wait_for_output(WEST, "put third from-west", "OK");
        self.wait_for_output(NS, "get third --consistency=s", "from-west");

        let token = token_in(
            self.run_ok("kubectl cairn demote db -n west --successor east --wait --timeout=4m"),
        );
        self.run_plugin(&format!("promote db --promotion-token {token} {}", WAIT.1));
        self.wait_for_role(NS, "Primary");
        self.wait_for_role(WEST, "Standby");
        assert_contains(
            &self.etcdctl("db", &["lease", "timetolive", lease, "--keys"]),
            &["[lock]"],
        );
        self.assert_not_restarted(&pods_before);
        self.wait_condition("db", "BackupHealthy", "True");
    }

    fn hibernate_site(&self, namespace: &str, is_on: bool) {
        let patch = json!({ "spec": { "hibernated": is_on } });
        self.run_ok(&format!(
            "kubectl -n {namespace} patch etcd db --type=merge --patch '{patch}'"
        ));
        if is_on {
            self.run_ok(&format!("kubectl -n {namespace} wait --for=delete pod -l app.kubernetes.io/component=member --timeout=4m"));
        }
    }

    fn promote_by_force(&self) {
        // The standby is down while the primary takes its last write, and the archiver is stopped.
        let revision = self.run_ok(
            "kubectl cairn -n prod etcdctl db put kept yes -w fields | grep Revision | tr -dc 0-9",
        );
        self.wait_for_output(WEST, "get kept --consistency=s", "yes");
        self.hibernate_site(WEST, true);
        self.patch("db", r#"{"spec":{"paused":true}}"#);
        self.wait_status("db", "the pause", TIMEOUT, |status| {
            status["phase"] == "Paused"
        });
        self.run_ok("kubectl -n prod scale deployment db-backup --replicas=0; kubectl -n prod wait --for=delete pod -l app.kubernetes.io/component=archiver --timeout=2m");
        self.etcdctl("db", &["put", "lost-key", "yes"]);
        self.run_ok("kubectl -n prod scale statefulset --all --replicas=0");
        self.wait_no_pods("db");
        self.hibernate_site(WEST, false);
        self.run_ok("kubectl -n west wait statefulset --all --for=jsonpath=.status.readyReplicas=1 --timeout=4m");

        let old_id = text(&self.status("db")["clusterID"]);
        let status = self.try_doc_command(
            "docs/troubleshooting/lost-site.md",
            "kubectl cairn status",
            &[AT_WEST],
        );
        assert_contains(&status.stdout, &[&format!("Standby of cluster {old_id}")]);
        let abandon = [AT_WEST, WAIT, ("CLUSTER-ID", &old_id)];
        let output = self.run_doc_command(
            "docs/troubleshooting/lost-site.md",
            "kubectl cairn promote",
            &abandon,
        );
        assert_contains(
            &output,
            &[&format!("all writes up to revision {revision},")],
        );
        self.wait_for_role(WEST, "Primary");
        self.wait_for_output(WEST, "put fourth from-west", "OK");

        self.run_ok("kubectl -n prod scale statefulset,deployment --all --replicas=1");
        self.patch("db", r#"{"spec":{"paused":false}}"#);
        self.wait_for_role(NS, "Superseded");
        self.wait_for_output(NS, "put fourth no --command-timeout=2s", "is fenced");
        let from = [AT_EAST, ("REVISION", &revision)];
        // Each member restarts when it is superseded, and the command needs a leader.
        let list = || {
            let output = self.try_doc_command(
                "docs/troubleshooting/lost-site.md",
                "kubectl cairn history",
                &from,
            );
            Ok(output.success.then_some(output.stdout))
        };
        let lost = self.k8s.wait_for("the lost writes", TIMEOUT, list).unwrap();
        assert!(
            lost.contains("lost-key") && !lost.contains("kept"),
            "{lost}"
        );
    }

    fn return_to_old_site_and_rejoin(&self) {
        self.hibernate_site(WEST, true);
        let lost_id = text(&self.status("db")["replication"]["followedClusterID"]);
        self.run_plugin(&format!("promote db --abandon {lost_id} {}", WAIT.1));
        self.wait_for_role(NS, "Primary");
        self.wait_for_output(NS, "get lost-key", "yes");
        self.wait_for_output(NS, "put fifth from-east", "OK");

        self.hibernate_site(WEST, false);
        self.wait_for_role(WEST, "Superseded");
        self.run_doc_command(
            "docs/troubleshooting/lost-site.md",
            "kubectl cairn rejoin",
            &[(AT_EAST.0, AT_WEST.1), WAIT],
        );
        self.wait_for_role(WEST, "Standby");
        self.wait_for_output(WEST, "get fifth --consistency=s", "from-east");
        let logs =
            self.run_ok("kubectl -n west logs -l app.kubernetes.io/component=member --tail=-1");
        assert_contains(&logs, &["member.superseded"]);
    }
}
