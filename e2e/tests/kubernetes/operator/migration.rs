//! The commands of `docs/kubernetes/migration.md`, on a real etcd in a StatefulSet, with clients that never restart.

use std::{collections::BTreeSet, fs};

use e2e::{Authority, CertificateSpec, k8s, programs_folder, tool};
use serde_json::{Value, json};

use super::{Fixture, NS, OPERATOR_NAMESPACE_FLAG, TIMEOUT, plugin::assert_contains, text};

const WAIT: (&str, &str) = ("--wait", "--wait --timeout=5m");
const SOURCE: &str = include_str!("migration/etcd.yaml");
/// etcdctl as an application of that source runs it.
/// The dial includes the login, for which etcd needs seconds on a busy machine.
const ETCDCTL: &str = "etcdctl --user root:secret --dial-timeout 10s --endpoints http://etcd:2379";
const POD_NAMES: &str = "http://etcd-0.etcd-headless:2379,http://etcd-2.etcd-headless:2379";
/// While this exists, the operator cannot stop the source, and a cut-over stays fenced.
const KEEP_RUNNING: &str = "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: keep-running}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [statefulsets]}]
  validations: [{expression: object.spec.replicas > 0}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: keep-running}
spec: {policyName: keep-running, validationActions: [Deny]}
";

#[test]
#[ignore = "about six minutes: make full SHARD=operator-migration"]
fn clients_of_a_chart_continue_through_failed_cutovers_and_reverts() {
    let fixture = Fixture::start_with_old_etcd("etcd35");
    fixture.install_source_with_password();
    fixture.start_applications();
    fixture.try_apply(KEEP_RUNNING).unwrap();

    fixture.follow_source();
    fixture.check_source_needs_label();
    fixture.check_fence_is_lifted_after_max_pause();
    fixture.check_fence_is_lifted_without_operator();
    fixture.run_ok("kubectl delete validatingadmissionpolicybinding keep-running");

    let output = fixture.run_doc_command("docs/kubernetes/migration.md", "cutover db", &[WAIT]);
    assert_contains(&output, &["Writes were paused for", "etcd.enabled=false"]);
    println!("{output}");
    fixture.wait_ready_members("db", 3);
    fixture.check_applications_lost_nothing();
    fixture.check_password_serves_the_operator();
    fixture.check_reverts_are_repaired();
    fixture.go_back();
}

#[test]
#[ignore = "about three minutes: make full SHARD=operator-migration"]
fn clients_with_tls_keep_their_ca_and_need_no_certificate() {
    let fixture = Fixture::start_with_old_etcd("etcd34");
    let authority = Authority::new("old CA");
    let old_names = ["etcd.prod.svc", "*.etcd-headless.prod.svc"];
    let new_names = ["db-client.prod.svc", "*.db-peer.prod.svc"];
    fixture.apply_certificate(&authority, "etcd-server", "etcd", &old_names);
    fixture.apply_certificate(&authority, "db-server", "db", &new_names);
    fixture.apply_certificate(&authority, "db-root", "root", &[]);
    fixture
        .try_apply(include_str!("migration/etcd-tls.yaml"))
        .unwrap();
    fixture.shell(&format!("echo '{}' > /tmp/ca.crt", authority.pem()));
    let etcdctl =
        |host: &str| format!("etcdctl --cacert /tmp/ca.crt --endpoints https://{host}:2379");
    fixture.retry_in_pod(&format!("{} put greeting hello", etcdctl("etcd.prod.svc")));

    let migrate = "kubectl cairn -n prod migrate db --from sts/etcd";
    assert_contains(&fixture.run_script(migrate).stderr, &["--server-secret"]);
    fixture.run_ok(&format!(
        "{migrate} --server-secret db-server --client-secret db-root"
    ));
    // A request that comes early waits until nothing speaks against it.
    fixture.run_plugin("cutover db");
    let refusal = fixture.wait_condition("db", "Stalled", "True");
    assert_contains(
        &refusal,
        &["would refuse the certificate in the Secret db-server"],
    );

    fixture.apply_certificate(
        &authority,
        "db-server",
        "db",
        &[old_names, new_names].concat(),
    );
    fixture.wait_ready_members("db", 1);
    println!("{}", fixture.status("db")["migration"]);
    for host in ["etcd.prod.svc", "etcd-0.etcd-headless.prod.svc"] {
        let value = fixture.retry_in_pod(&format!(
            "{} get greeting --print-value-only",
            etcdctl(host)
        ));
        assert_eq!(value, "hello\n");
    }
}

impl Fixture {
    fn start_with_old_etcd(program: &str) -> Self {
        let fixture = Self::start();
        fixture.install_operator();
        fixture.install_plugin();
        let mut image = k8s::tools_image(&tool("etcdctl")).unwrap();
        image
            .add_program("/usr/local/bin/etcd", &tool(program))
            .unwrap();
        fixture
            .k8s
            .load_image(&image.with_tag("with-etcd"))
            .unwrap();
        fixture
    }

    pub(super) fn run_ok(&self, script: &str) -> String {
        let output = self.run_script(script);
        assert!(output.success, "{script}: {output:?}");
        output.stdout
    }

    /// Runs a command in the tools pod until it succeeds.
    fn retry_in_pod(&self, command: &str) -> String {
        self.shell(&format!(
            "for n in $(seq 60); do {command} && exit; sleep 1; done; exit 1"
        ))
    }

    fn apply_text_secret(&self, name: &str, entries: Value) {
        let metadata = json!({ "name": name, "namespace": NS });
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": entries });
        self.try_apply(&secret.to_string()).unwrap();
    }

    fn apply_certificate(
        &self,
        authority: &Authority,
        secret: &str,
        name: &'static str,
        hosts: &[&'static str],
    ) {
        let spec = CertificateSpec {
            name,
            hosts: hosts.to_vec(),
            ..CertificateSpec::default()
        };
        let files = authority.issue(self.work_dir.path(), secret, &spec);
        let [certificate, key] =
            [files.certificate, files.key].map(|path| fs::read_to_string(path).unwrap());
        self.apply_text_secret(
            secret,
            json!({ "ca.crt": authority.pem(), "tls.crt": certificate, "tls.key": key }),
        );
    }

    fn install_source_with_password(&self) {
        // The key of a certificate serves for ES256.
        let files = Authority::new("unused").issue(
            self.work_dir.path(),
            "jwt",
            &CertificateSpec::default(),
        );
        self.apply_text_secret(
            "etcd-jwt-token",
            json!({ "jwt-token.pem": fs::read_to_string(files.key).unwrap() }),
        );
        self.apply_text_secret("etcd", json!({ "etcd-root-password": "secret" }));
        self.try_apply(SOURCE).unwrap();
        self.run_ok("kubectl -n prod rollout status statefulset/etcd --timeout=4m");
        let etcdctl = "etcdctl --endpoints http://etcd:2379";
        self.retry_in_pod(&format!("{etcdctl} user add root:secret"));
        self.shell(&format!(
            "{etcdctl} user grant-role root root; {etcdctl} auth enable"
        ));
    }

    /// Starts a watcher on the names of pods, and a lease holder and a writer on the Service. Each logs to a file.
    fn start_applications(&self) {
        let request = r#"{"name":"root","password":"secret"}"#;
        self.shell(&format!(
            r#"cd /tmp
            wget -q -O - --post-data '{request}' http://etcd:2379/v3/auth/authenticate | sed 's/.*"token":"//; s/".*//' > token
            lease=$({ETCDCTL} lease grant 120 | cut -d ' ' -f 2)
            {ETCDCTL} put held yes --lease $lease
            {ETCDCTL} lease keep-alive $lease > renewals 2>&1 &
            etcdctl --user root:secret --endpoints {POD_NAMES} watch --prefix --rev 1 n/ > watched 2> watch-errors &
            (n=0; while [ ! -e stop ]; do
                n=$((n + 1))
                {ETCDCTL} --command-timeout 2s put n/$n x && echo n/$n >> written
                sleep 0.3
            done) > /dev/null 2>&1 &"#
        ));
    }

    fn follow_source(&self) {
        let manifest = self.run_doc_command("docs/kubernetes/migration.md", "--dry-run", &[]);
        assert_contains(
            &manifest,
            &[
                "etcd-2.etcd-headless.prod.svc.cluster.local:2379",
                "revisions: 1000",
            ],
        );
        assert!(!manifest.contains("secret\n"), "{manifest}");
        let changed =
            self.run_ok("kubectl -n prod get etcd,role,service -o name -l cairn.dev/migrate-to");
        assert_eq!(changed, "");

        self.run_doc_command("docs/kubernetes/migration.md", "etcd --wait", &[WAIT]);
        assert_eq!(self.status("db")["phase"], "Migrating");
        assert_contains(
            &self.run_plugin("status db --no-connect"),
            &["Migration: Following"],
        );
    }

    fn check_source_needs_label(&self) {
        self.run_ok("kubectl -n prod label service/etcd cairn.dev/migrate-to-");
        assert_contains(
            &self.wait_condition("db", "Stalled", "True"),
            &["may not change service/etcd"],
        );
        self.run_plugin("migrate db --from statefulset/etcd --wait --timeout=2m");
    }

    fn set_max_pause(&self, max_pause: &str) {
        let patch = json!({ "spec": { "bootstrap": { "migrate": { "maxPause": max_pause } } } });
        self.patch("db", &patch.to_string());
    }

    fn check_fence_is_lifted_after_max_pause(&self) {
        self.set_max_pause("3s");
        let failed = self.run_script("kubectl cairn -n prod cutover db --wait --timeout=3m");
        assert!(!failed.success, "{failed:?}");
        assert_contains(&failed.stderr, &["still runs after the maximum pause"]);
        self.retry_in_pod(&format!("{ETCDCTL} put after-max-pause yes"));
    }

    /// The follower is killed too, so its next pod must act without a bootstrap record.
    fn check_fence_is_lifted_without_operator(&self) {
        self.set_max_pause("20s");
        self.run_plugin("cutover db");
        self.wait_status("db", "the fence", TIMEOUT, |status| {
            let migration = &status["migration"];
            migration["phase"] == "CuttingOver" && migration["cutover"]["finalRevision"].is_i64()
        });
        let refused = self.shell(&format!("{ETCDCTL} put fenced no 2>&1 || true"));
        assert_contains(&refused, &["corrupt cluster"]);

        let scale_operator = |replicas: u8| {
            self.run_ok(&format!(
                "kubectl {OPERATOR_NAMESPACE_FLAG} scale deployment --all --replicas={replicas}"
            ));
        };
        scale_operator(0);
        self.run_ok(&format!(
            "kubectl {OPERATOR_NAMESPACE_FLAG} wait --for=delete pod --all --timeout=2m"
        ));
        self.restart_member("db-0");
        self.retry_in_pod(&format!("{ETCDCTL} put without-operator yes"));
        self.k8s
            .wait_for("the next pod to follow", TIMEOUT, || {
                let log = self.run_script("kubectl -n prod logs db-0-0").stdout;
                Ok(log
                    .contains("hashes of the copy and the source are equal")
                    .then_some(()))
            })
            .unwrap();

        scale_operator(1);
        self.wait_status("db", "the abort", TIMEOUT, |status| {
            status["migration"]["cutover"]["failure"].is_string()
        });
    }

    fn check_applications_lost_nothing(&self) {
        let count_renewals = || self.shell("grep -c keepalived /tmp/renewals");
        let renewals = count_renewals();
        self.shell("touch /tmp/stop");
        self.retry_in_pod(&format!("{ETCDCTL} put n/last x"));
        self.retry_in_pod("grep -q n/last /tmp/watched");

        let keys_in = |command: &str| -> BTreeSet<String> {
            self.shell(command).lines().map(str::to_owned).collect()
        };
        let written = keys_in("cat /tmp/written");
        assert!(written.len() > 10, "{written:?}");
        assert!(written.is_subset(&keys_in(&format!("{ETCDCTL} get --prefix --keys-only n/"))));
        assert!(written.is_subset(&keys_in("cat /tmp/watched")));

        let has_renewed = || Ok((count_renewals() != renewals).then_some(()));
        self.k8s
            .wait_for("a renewal of the lease", TIMEOUT, has_renewed)
            .unwrap();
        // The key is "held" in base64. The token is from the source.
        let range =
            r#"--post-data '{"key":"aGVsZA=="}' http://etcd-1.etcd-headless:2379/v3/kv/range"#;
        let held = self.shell(&format!(
            r#"wget -q -O - --header "Authorization: $(cat /tmp/token)" {range}"#
        ));
        assert_contains(&held, &["\"lease\""]);
    }

    /// Users, backups and the plugin work without TLS.
    fn check_password_serves_the_operator(&self) {
        self.apply_text_secret("ann", json!({ "password": "her secret" }));
        let spec = json!({ "cluster": "db", "password": { "secretRef": { "name": "ann" } } });
        let metadata = json!({ "name": "ann", "namespace": NS });
        let user = json!({ "apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdUser", "metadata": metadata, "spec": spec });
        self.try_apply(&user.to_string()).unwrap();
        self.patch("db", r#"{"spec":{"backup":{"volume":{"size":"1Gi"}}}}"#);

        self.run_ok("kubectl -n prod wait etcduser/ann --for=condition=Ready --timeout=3m");
        assert_contains(&self.run_plugin("etcdctl db user list"), &["ann", "root"]);
        self.wait_condition("db", "BackupHealthy", "True");
        self.run_plugin("move-leader db");
    }

    fn check_reverts_are_repaired(&self) {
        // The chart's hook before an upgrade does this, and so does an old pod that has lost its data.
        let member = self.status("db")["members"][1]["memberID"].clone();
        for change in [
            format!("remove {member}"),
            "add etcd-0 --peer-urls http://etcd-0:2380".to_owned(),
        ] {
            let refused = self.shell(&format!("{ETCDCTL} member {change} 2>&1 || true"));
            assert_contains(&refused, &["only its operator changes members"]);
        }
        self.try_apply(SOURCE).unwrap();
        assert_contains(
            &self.wait_condition("db", "Stalled", "True"),
            &["scaled up again", "etcd.enabled=false"],
        );
        self.retry_in_pod(&format!("{ETCDCTL} put after-revert yes"));

        self.run_ok("kubectl -n prod delete statefulset/etcd service/etcd service/etcd-headless secret/etcd");
        self.wait_ready_members("db", 3);
        self.retry_in_pod(&format!("{ETCDCTL} put after-deletion yes"));
        self.retry_in_pod(&format!(
            "etcdctl --user root:secret --endpoints {POD_NAMES} put by-pod-name yes"
        ));
        let events = self.k8s.get(&["events", "--namespace", NS]).unwrap();
        let events = events["items"].as_array().unwrap().iter();
        let reasons: BTreeSet<String> = events.map(|event| text(&event["reason"])).collect();
        for reason in [
            "Following",
            "CuttingOver",
            "CutoverFailed",
            "Migrated",
            "ServiceReverted",
        ] {
            assert!(reasons.contains(reason), "{reason}: {reasons:?}");
        }
    }

    fn go_back(&self) {
        let cairn = programs_folder().join("cairn").display().to_string();
        let after_tunnel = format!(
            "for n in $(seq 100); do busybox wget -q -O - 127.0.0.1:12379/version && break; sleep 0.2; done; {cairn} migrate"
        );
        // The store of this Kubernetes has the documented port.
        let replacements = [
            ("2379 &", "12379:2379 > /dev/null &"),
            ("cairn migrate", &after_tunnel),
            ("127.0.0.1:2379", "127.0.0.1:12379"),
            ("PASSWORD", "secret"),
        ];
        self.run_doc_command(
            "docs/kubernetes/migration.md",
            "migrate back",
            &replacements,
        );
        assert_contains(
            &self.shell(&format!("{ETCDCTL} put late no 2>&1 || true")),
            &["corrupt cluster"],
        );
        self.wait_status("db", "the fence", TIMEOUT, |status| {
            status["conditions"]
                .to_string()
                .contains("FencedByMigration")
        });

        let value = self.run_ok(&format!(
            "{cairn} snapshot restore back.db --for-etcd --data-dir returned >&2
            url=http://127.0.0.1:22379
            {} --data-dir returned --listen-client-urls $url --advertise-client-urls $url \\
                --listen-peer-urls http://127.0.0.1:22380 > etcd.log 2>&1 &
            etcdctl --endpoints $url --user root:secret --dial-timeout 30s get by-pod-name --print-value-only
            kill $!",
            tool("etcd35").display()
        ));
        assert_eq!(value, "yes\n");
    }
}
