//! Two real API servers on one EtcdCluster, with the manifests of `docs/kubernetes/control-planes.md`.

use std::{
    fs,
    sync::{
        Mutex,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use e2e::{
    k8s::{ApiServer, Kubernetes, Output},
    pages,
};
use serde_json::Value;
use tempfile::TempDir;

use super::{Fixture, NS, TIMEOUT, load::write_secret_files, text};

const PAGE: &str = "docs/kubernetes/control-planes.md";

struct Tenant<'a> {
    k8s: &'a Kubernetes,
    server: ApiServer,
    folder: TempDir,
}

impl<'a> Tenant<'a> {
    /// Starts an API server with the present contents of the tenant's Secret.
    fn start(k8s: &'a Kubernetes, name: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let secret = k8s
            .get(&["secret", &format!("{name}-tls"), "--namespace", NS])
            .unwrap();
        write_secret_files(&secret, folder.path());
        let yaml = pages::yaml(PAGE, "--etcd-servers")
            .replace("tenant-a", name)
            .replace("=/etcd", &format!("={}", folder.path().display()));
        let flags: Vec<&str> = yaml
            .split_whitespace()
            .filter(|word| word.starts_with("--"))
            .collect();
        let url = flags[0].strip_prefix("--etcd-servers=").unwrap();
        let server = ApiServer::start_with(folder.path(), &[url], &flags[1..], |program| {
            k8s.command(program)
        })
        .unwrap();

        let tenant = Self {
            k8s,
            server,
            folder,
        };
        tenant.wait_for("kubectl get --raw /readyz && kubectl get namespace default");
        tenant
    }

    fn run(&self, script: &str) -> Output {
        let (folder, kubeconfig) = (self.folder.path(), self.server.kubeconfig());
        self.k8s
            .script(&format!(
                "cd {}; export KUBECONFIG={}; {script}",
                folder.display(),
                kubeconfig.display()
            ))
            .unwrap()
    }

    fn run_ok(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.success, "{script}: {output:?}");
        output.stdout
    }

    fn wait_for(&self, script: &str) {
        let done = self.k8s.wait_for(script, 2 * TIMEOUT, || {
            Ok(self
                .run(&format!("sleep 2; {script}"))
                .success
                .then_some(()))
        });
        done.unwrap_or_else(|error| panic!("{error:#}\n{}", self.server.log()));
    }

    /// Repeats a command with a new `$n` until it is refused for this reason.
    fn repeat_until_refused(&self, command: &str, reason: &str) {
        let output = self.run(&format!(
            "for n in $(seq 200); do {command} > /dev/null || exit; done"
        ));
        assert!(output.stderr.contains(reason), "{output:?}");
    }
}

#[test]
#[ignore = "ten minutes: make full SHARD=operator-tenants"]
fn tenant_sees_no_error_beside_a_noisy_one() {
    let fixture = Fixture::start();
    fixture.install_operator();
    let k8s = &fixture.k8s;
    let mut cluster = pages::yaml(PAGE, "kind: EtcdCluster");
    // With a long period, only the operator's compaction lets the noisy tenant write again.
    for (large, small) in [
        ("40Gi", "2Gi"),
        ("100Gi", "2Gi"),
        ("8Gi", "64Mi"),
        ("200Mi", "10Mi"),
        (": 5m", ": 5h"),
    ] {
        cluster = cluster.replace(large, small);
    }
    k8s.apply(&cluster).unwrap();
    for name in ["tenant-a", "tenant-b"] {
        k8s.apply(&pages::yaml(PAGE, "kind: EtcdUser").replace("tenant-a", name))
            .unwrap();
        fixture.wait_user(name, "Applied");
    }
    fixture.wait_ready_members("db", 3);
    fixture.wait_condition("db", "BackupHealthy", "True");
    let quiet = &Mutex::new(Tenant::start(k8s, "tenant-b"));

    let written = thread::scope(|scope| {
        let (stop, stopped) = mpsc::channel::<()>();
        let writer = scope.spawn(move || {
            let mut written = 0;
            while stopped.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Timeout)
            {
                written += 1;
                quiet
                    .lock()
                    .unwrap()
                    .run_ok(&format!("kubectl create configmap c{written}"));
            }
            written
        });

        // The five minutes for which a rotation always waits pass beside the other steps.
        let next_ca = announce_ca(&fixture);
        let restarted = Tenant::start(k8s, "tenant-b");
        *quiet.lock().unwrap() = restarted;
        let noisy = Tenant::start(k8s, "tenant-a");
        flood(&noisy);
        lose_and_restore_namespace(&fixture, &noisy);

        fixture.annotate("db", &format!("cairn.dev/clients-trust={next_ca}"));
        fixture.wait_status("db", "the new CA", 3 * TIMEOUT, |status| {
            status["tls"]["clientCA"].to_string().contains("Retiring")
        });
        for member in ["db-0", "db-1", "db-2"] {
            k8s.kubectl_ok(&[
                "annotate",
                "etcd/db",
                "-n",
                NS,
                "--overwrite",
                &format!("cairn.dev/replace={member}"),
            ])
            .unwrap();
            fixture.wait_replaced("db", member);
        }
        noisy.run_ok("kubectl -n shop create configmap last");
        drop(stop);
        writer.join().unwrap()
    });

    // This list comes from the API server's cache, so its watch has had each event.
    let cached = "kubectl get --raw '/api/v1/namespaces/default/configmaps?resourceVersion=0'";
    let listed: Value =
        serde_json::from_str(&quiet.lock().unwrap().run_ok(&format!("sleep 2; {cached}"))).unwrap();
    assert_eq!(listed["items"].as_array().unwrap().len(), written);
}

/// Begins a rotation, and returns the name of the new CA once the tenants' Secrets have it.
fn announce_ca(fixture: &Fixture) -> String {
    fixture.annotate("db", "cairn.dev/rotate-ca=now");
    fixture.wait_status("db", "the wait for clients", TIMEOUT, |status| {
        status["tls"]["clientCA"]["waitsForClientsUntil"].is_string()
    });
    let bundle = fixture.secret_file("db-client-tls", "ca.crt");
    assert_eq!(fixture.secret_file("db-client-ca", "bundle.crt"), bundle);
    for secret in ["tenant-a-tls", "tenant-b-tls"] {
        let has_bundle =
            || Ok((fixture.secret_file(secret, "etcd-client-ca.crt") == bundle).then_some(()));
        fixture.k8s.wait_for(secret, TIMEOUT, has_bundle).unwrap();
    }
    text(&fixture.status("db")["tls"]["clientCA"]["next"])
}

fn flood(tenant: &Tenant<'_>) {
    fs::write(tenant.folder.path().join("large"), "x".repeat(900_000)).unwrap();
    tenant.repeat_until_refused(
        "kubectl create configmap large$n --from-file=large",
        "storedBytes",
    );
    tenant.run_ok("kubectl delete configmap large1");
    tenant.repeat_until_refused(
        "kubectl annotate configmap --all --overwrite n=$n",
        "the history under",
    );
    tenant.run_ok("kubectl delete configmap --all");
    tenant.wait_for("kubectl create namespace shop");
}

fn lose_and_restore_namespace(fixture: &Fixture, tenant: &Tenant<'_>) {
    tenant.run_ok("kubectl -n shop create configmap prices --from-literal=tea=3");
    let read = "kubectl -n shop get namespace/shop configmap/prices -o jsonpath='{..uid} {..phase} {..tea}'";
    let before = tenant.run_ok(read);
    let time = tenant.run_ok("sleep 2; date -u +%FT%TZ; sleep 2");
    // The last two commands are the work of the controller manager.
    tenant.run_ok(r#"kubectl delete namespace shop --wait=false && kubectl -n shop delete configmap --all &&
        kubectl get namespace shop -o json | grep -v '"kubernetes"$' | kubectl replace --raw /api/v1/namespaces/shop/finalize -f -"#);
    assert!(
        tenant
            .run("kubectl get namespace shop")
            .stderr
            .contains("NotFound")
    );

    let request =
        pages::yaml(PAGE, "kind: EtcdRestore").replace("2026-12-24T18:00:00Z", time.trim());
    fixture.k8s.apply(&request).unwrap();
    let status = fixture.wait_backup_or_restore("EtcdRestore", "tenant-a-shop");
    assert_eq!(status["phase"], "Completed", "{status}");
    assert_eq!(tenant.run_ok(read), before);
}
