//! What people install: the Dockerfile's images by `make deploy`, and a release from a registry. The shard builds both
//! before, so Podman finds each layer in its cache here.

use std::{env, fs};

use e2e::{Process, k8s::Output, pages, root, tool};
use serde_json::json;

use super::{Fixture, NS, TIMEOUT, cluster_yaml, text};

/// Podman and containerd accept plain HTTP at this address.
const REGISTRY: &str = "localhost:5000";

impl Fixture {
    /// Starts a Kubernetes of one node, with a registry.
    fn start_with_registry() -> (Self, [Process; 2]) {
        let fixture = Self::start_with_nodes(1);
        let folder = fixture.work_dir.path();
        let settings = json!({
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": folder.join("registry")}},
            "http": {"addr": REGISTRY},
        });
        let file = folder.join("registry.yaml");
        fs::write(&file, settings.to_string()).unwrap();

        // The user and the node each have a localhost, so two servers share the files.
        let kubelet = fixture
            .k8s
            .exec(&["sh", "-c", "grep -lsx kubelet /proc/*/comm"])
            .unwrap();
        let kubelet_pid = kubelet.stdout.split('/').nth(2).unwrap();
        let servers = ["1", kubelet_pid].map(|pid| {
            let mut command = fixture.k8s.command("nsenter");
            command
                .arg(format!("--net=/proc/{pid}/ns/net"))
                .arg(tool("registry"));
            let log = folder.join(format!("registry-{pid}.log"));
            let mut server = Process::spawn(command, &log, &["serve", file.to_str().unwrap()], &[]);
            server.wait_for("listening on");
            server
        });
        (fixture, servers)
    }

    /// Runs a script in the checkout, in which `$podman` has the prepared images.
    fn run_with_podman(&self, script: &str) -> Output {
        let checkout = root().display().to_string();
        let script = format!("cd '{checkout}'; podman=$PWD/e2e/install/podman.sh; {script}");
        self.k8s.script(&script).unwrap()
    }

    fn deploy(&self, answer: &str, path: &str) -> Output {
        let command = pages::command("docs/start/quickstart.md", "deploy REGISTRY")
            .replace("registry.example/team", &format!("{REGISTRY}/{path}"));
        self.run_with_podman(&format!(
            "echo {answer} | {command} ENGINE=$podman NAMESPACE={NS}"
        ))
    }

    /// A second run restarts nothing. One with other images updates the members, and keeps the user's settings.
    fn deploy_again(&self) {
        self.patch("db", r#"{"spec": {"defrag": {"schedule": "0 4 * * 1"}}}"#);
        let pods = self.pods("db");
        assert_ok(&self.deploy("y", "first"));
        self.assert_not_restarted(&pods);

        assert_ok(&self.deploy("y", "second"));
        for pod in self.pods("db").values() {
            assert!(text(&pod["spec"]["containers"][0]["image"]).contains("/second/"));
        }
        assert_eq!(
            self.cluster_object("db")["spec"]["defrag"]["schedule"],
            "0 4 * * 1"
        );
        assert_eq!(
            self.etcdctl("db", &["get", "greeting"]),
            "greeting\nhello\n"
        );
    }
}

#[track_caller]
fn assert_ok(output: &Output) {
    assert!(output.success, "{}{}", output.stdout, output.stderr);
}

#[track_caller]
fn assert_refused(output: &Output, reason: &str) {
    assert!(
        !output.success && output.stderr.contains(reason),
        "{output:?}"
    );
}

#[test]
#[ignore = "needs the Dockerfile's images: make full SHARD=release"]
fn deployed_cluster_backs_up_defragments_and_survives_its_leader() {
    let (fixture, _registry) = Fixture::start_with_registry();
    assert_refused(&fixture.deploy("n", "first"), "Nothing was changed");
    assert_eq!(fixture.k8s.get(&["crd"]).unwrap()["items"], json!([]));

    assert_ok(&fixture.deploy("y", "first"));
    let status = fixture.status("db");
    assert_eq!(status["ready"], "3/3", "{status}");
    assert!(status["backup"]["lastBase"].is_string(), "{status}");
    fixture.wait_status("db", "a verified backup", TIMEOUT, |status| {
        status["backup"]["lastVerified"].is_string()
    });

    fixture.create_tools_pod("");
    fixture.defragment_under_load();
    fixture.delete_leader_pod_under_load();
    fixture.wait_condition("db", "BackupHealthy", "True");

    fixture.install_plugin();
    let namespace = &[("-n cairn", "-n prod")];
    fixture.run_doc_command("docs/start/quickstart.md", "get etcd", namespace);
    println!(
        "{}",
        fixture.run_doc_command("docs/start/quickstart.md", "status", namespace)
    );
    fixture.run_doc_command("docs/start/quickstart.md", "put greeting", namespace);
    fixture.deploy_again();
    fixture.run_doc_command("docs/start/quickstart.md", "delete pod", namespace);

    assert_ok(
        &fixture
            .k8s
            .script("kubectl -n prod label etcd db deployed-by-")
            .unwrap(),
    );
    assert_refused(&fixture.deploy("y", "first"), "created in another way");
    fixture.run_doc_command("docs/start/quickstart.md", "delete etcd", namespace);
    fixture.run_doc_command("docs/start/quickstart.md", "pvc -l", namespace);
    fixture.run_doc_command("docs/start/quickstart.md", "pvc db-backup", namespace);
    fixture.run_doc_command("docs/start/quickstart.md", "uninstall", &[]);
    assert_eq!(fixture.k8s.get(&["pvc", "-A"]).unwrap()["items"], json!([]));
}

#[test]
#[ignore = "needs the files of a release: make full SHARD=release"]
fn published_chart_finds_its_images() {
    let (fixture, _registry) = Fixture::start_with_registry();
    let dist = env::var("CAIRN_DIST").unwrap();
    assert_ok(&fixture.run_with_podman(&format!(
        "ENGINE=$podman .ci/publish '{dist}' --plain-http && kubectl create namespace {NS} &&
         helm install operator oci://{REGISTRY}/charts/cairn-operator --plain-http --wait"
    )));
    fixture
        .try_apply(&cluster_yaml("db", "{replicas: 1}"))
        .unwrap();
    fixture.wait_ready_members("db", 1);

    assert_refused(&fixture.deploy("y", "first"), "installed in another way");
}
