//! Users, roles and logins, with the objects and commands of `docs/kubernetes/users.md` and the tokens of the real
//! Kubernetes. `story` runs the logins on a cluster of one member. The test here enables authentication on a running
//! cluster.

use std::fs;

use e2e::{k8s::Output, pages};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use crate::kubernetes::operator::{Fixture, NS, TIMEOUT, TOOLS_POD, cluster_yaml, text, uid};

const PAGE: &str = "docs/kubernetes/users.md";
/// The cluster on which `story` tests logins. It takes the place of `db` in the page's objects.
const AUTH_CLUSTER: &str = "guarded";
const DENIED: &str = "permission denied";
const INVALID_TOKEN: &str = "invalid auth token";

#[test]
#[ignore = "five minutes: make full SHARD=operator-users"]
fn authentication_is_enabled_on_running_cluster() {
    let fixture = Fixture::start();
    fixture.install_operator();
    let spec = "{replicas: 3, storage: {size: 1Gi}, tls: {client: {bundleGrace: 0s}}}";
    fixture.k8s.apply(&cluster_yaml("db", spec)).unwrap();
    fixture.wait_ready_members("db", 3);
    fixture.enable_authentication_under_load();
    fixture.add_and_change_issuers();
    fixture.follow_ca_rotation();
    fixture.delete_users_of_hibernated_cluster();
}

fn assert_refused(output: &Output, expected: &str) {
    assert!(
        !output.success && output.stderr.contains(expected),
        "{output:?}"
    );
}

/// The steps that `story` runs.
impl Fixture {
    /// Creates the page's users and roles, and then their cluster, which starts while other steps run.
    pub fn declare_users(&self) {
        self.run_doc_command("docs/kubernetes/users.md", "create secret", &[]);
        let small_spec = "replicas: 1\n  storage: {size: 1Gi, retain: {onDelete: Delete}}\n  audit: {}\n  \
                     clientLimits: {clients: [{name: analyst, storedBytes: 1Ki, keyPrefix: /reports/}]}";
        for marker in [
            "name: billing,",
            "name: analyst,",
            "name: reports,",
            "kind: EtcdCluster",
        ] {
            let yaml = pages::yaml(PAGE, marker)
                .replace("replicas: 3", small_spec)
                .replace(": db", &format!(": {AUTH_CLUSTER}"));
            self.k8s.apply(&yaml).unwrap();
        }

        // Run the page's pod with the image and the security settings of the tools pod.
        let pod = pages::yaml(PAGE, "kind: Pod").replace(": db", &format!(": {AUTH_CLUSTER}"));
        let mut pod: Value = serde_saphyr::from_str(&pod).unwrap();
        let tools = self
            .k8s
            .get(&["pod", TOOLS_POD, "--namespace", NS])
            .unwrap();
        for field in ["securityContext", "terminationGracePeriodSeconds"] {
            pod["spec"][field] = tools["spec"][field].clone();
        }
        for field in ["securityContext", "image", "command"] {
            pod["spec"]["containers"][0][field] = tools["spec"]["containers"][0][field].clone();
        }
        self.k8s.apply(&pod.to_string()).unwrap();

        // An EtcdUser may not take the name `root`.
        let root = pages::yaml(PAGE, "name: analyst,").replace("analyst,", "root,");
        let refused = self.try_apply(&root).unwrap_err();
        assert!(refused.contains("belongs to the operator"), "{refused}");
    }

    /// Logs in with a token, a password and a certificate, and checks the permissions of each user.
    pub fn log_in_as_users(&self) {
        let cluster = format!("etcd/{AUTH_CLUSTER}");
        self.run_doc_command(
            "docs/kubernetes/users.md",
            "etcduser/worker",
            &[("etcd/db", &cluster)],
        );
        for user in ["worker", "billing", "analyst"] {
            self.wait_user(user, "Applied");
        }
        let listed = self.run_doc_command("docs/kubernetes/users.md", "get etcdusers", &[]);
        let worker = "kubernetes:system:serviceaccount:prod:worker";
        assert!(listed.contains(worker), "{listed}");
        // The cluster's own client certificate has no permissions.
        let etcdctl = self.etcdctl_with(AUTH_CLUSTER, &format!("{AUTH_CLUSTER}-client-tls"));
        assert_refused(
            &self.run_shell(&format!("{etcdctl} get /shop/greeting")),
            DENIED,
        );

        let audience = format!("{AUTH_CLUSTER}-client.{NS}.svc");
        self.log_in_with_tokens(&etcdctl, &audience);
        self.rotate_password(&etcdctl);

        // The analyst logs in by certificate. It may read `/shop/`, and write only under `/reports/`.
        let analyst = self.etcdctl_with(AUTH_CLUSTER, "analyst-tls");
        let read = self.run_shell(&format!("{analyst} get /shop/greeting"));
        assert!(read.stdout.contains("hello"), "{read:?}");
        assert_refused(&self.run_shell(&format!("{analyst} put /shop/a b")), DENIED);
        assert!(
            self.run_shell(&format!("{analyst} put /reports/2026-12 b"))
                .success
        );

        // A value of 2000 bytes exceeds the analyst's limit of 1Ki stored bytes.
        let large_put = format!("{analyst} put /reports/2026-11 {}", "a".repeat(2000));
        assert_refused(&self.run_shell(&large_put), "limit");
        // The audit stream in the member's log has recorded the worker's put.
        let logs_command = ["logs", "--namespace", NS, &format!("{AUTH_CLUSTER}-0-0")];
        let log = self.k8s.kubectl_ok(&logs_command).unwrap();
        let is_worker_put =
            |line: &str| line.contains(worker) && line.contains(r#""method":"Put""#);
        assert!(log.lines().any(is_worker_put), "{log}");

        // Once its EtcdUser is deleted, the worker can no longer write.
        self.run_doc_command("docs/kubernetes/users.md", "delete etcduser", &[]);
        assert!(!self.put_with_token(&etcdctl, &audience).success);
        // Users and roles can be deleted although their cluster is deleted first.
        let delete = |what: &[&str]| {
            let command = [&["delete", "--namespace", NS, "--timeout=4m"], what].concat();
            self.k8s.kubectl_ok(&command).unwrap()
        };
        delete(&[&cluster, "pod/worker"]);
        delete(&["etcdusers,etcdroles", "--all"]);
    }

    fn log_in_with_tokens(&self, etcdctl: &str, audience: &str) {
        // The client Service may not have reached this node yet.
        self.wait_output(
            "a login with a token",
            || self.put_with_token(etcdctl, audience),
            |put| put.success,
        );
        let other_audience = self.put_with_token(etcdctl, "db-client.prod.svc");
        assert_refused(&other_audience, INVALID_TOKEN);
        let put_as = |token_args: &str| {
            let token = format!("$(kubectl --namespace {NS} create token {token_args})");
            self.run_shell(&format!("{etcdctl} --auth-jwt-token {token} put /shop/a b"))
        };
        // The first token has the API server as its audience. The second is of a ServiceAccount without an EtcdUser.
        assert_refused(&put_as("worker"), INVALID_TOKEN);
        assert!(!put_as(&format!("default --audience {audience}")).success);

        // A pod logs in with the token that is mounted into it.
        self.k8s.wait_for_ready_pod(NS, "worker", TIMEOUT).unwrap();
        let in_pod = |command: &str| {
            self.run_shell(&format!(
                "kubectl --namespace {NS} exec worker -- sh -c 'cd /etcd; etcdctl --endpoints=https://{audience}:2379 \
                 --cacert=ca.crt --cert=tls.crt --key=tls.key --command-timeout=20s --auth-jwt-token=$(cat token) \
                 {command}'"
            ))
        };
        let read = in_pod("get /shop/greeting");
        assert!(read.stdout.contains("hello"), "{read:?}");
        assert_refused(&in_pod("put /other a"), DENIED);
    }

    /// A password that is changed in its Secret replaces the old one. Neither appears in objects, events or logs.
    fn rotate_password(&self, etcdctl: &str) {
        let log_in = |password: &str| {
            let cairn = etcdctl.replacen("etcdctl", "cairn", 1);
            let replacements = [("cairn", &*cairn), ("$PASSWORD", password)];
            self.try_doc_command("docs/kubernetes/users.md", "--user billing", &replacements)
        };
        let password = || String::from_utf8(self.secret_file("billing-password", "password"));
        let old_password = password().unwrap();
        let read = log_in(&old_password);
        assert!(read.stdout.contains("hello"), "{read:?}");
        self.run_doc_command("docs/kubernetes/users.md", "patch secret", &[]);
        let new_password = password().unwrap();
        self.wait_output(
            "the new password",
            || log_in(&new_password),
            |read| read.success,
        );
        assert_refused(&log_in(&old_password), "authentication failed");
        let objects_and_logs = self.run_shell(&format!(
            "kubectl --namespace {NS} get etcdusers,events --output=yaml; \
             kubectl --namespace cairn-system logs --selector=app.kubernetes.io/component=operator --tail=-1"
        ));
        assert!(
            objects_and_logs
                .stdout
                .contains("set the password of the user billing")
        );
        assert!(
            !objects_and_logs.stdout.contains(&old_password)
                && !objects_and_logs.stdout.contains(&new_password)
        );
    }
}

/// The steps that enable and change authentication on the running cluster `db`.
impl Fixture {
    fn enable_authentication_under_load(&self) {
        let pods = self.pods("db");
        let load = self.start_load("db");
        self.k8s.apply(&pages::yaml(PAGE, "name: client,")).unwrap();
        self.wait_user("client", "AuthenticationOff");
        load.wait_for_requests(20);
        self.run_doc_command("docs/kubernetes/users.md", "patch etcd db", &[]);
        self.run_doc_command("docs/kubernetes/users.md", "condition=AccessReady", &[]);
        self.wait_user("client", "Applied");
        let status = self.etcdctl("db", &["auth", "status"]);
        assert!(status.contains("Authentication Status: true"), "{status}");
        load.wait_for_requests(20);
        load.stop_and_verify("authentication is enabled");
        self.assert_not_restarted(&pods);
    }

    /// Adding the first issuer restarts the members, so the operator must still be able to manage them. Later changes
    /// of issuers and limits restart no member.
    fn add_and_change_issuers(&self) {
        let before = self.pods("db");
        let objects = pages::yaml(PAGE, "kind: EtcdCluster");
        let (_, objects_after_cluster) = objects.split_once("---\n").unwrap();
        self.k8s.apply(objects_after_cluster).unwrap();
        self.wait_user("worker", "IssuerMissing");
        self.patch(
            "db",
            r#"{"spec":{"auth":{"serviceAccounts":{}},"clientLimits":{}}}"#,
        );
        self.wait_condition("db", "AccessReady", "True");
        self.wait_ready_members("db", 3);
        let pods = self.pods("db");
        assert!(
            pods.iter()
                .all(|(name, pod)| uid(pod) != uid(&before[name]))
        );
        let etcdctl = self.etcdctl_with("db", "db-client-tls");
        let put = |audience: &str| self.put_with_token(&etcdctl, audience);
        self.wait_output("a login", || put("db-client.prod.svc"), |put| put.success);

        // Change the audience, and add two issuers. The new audience works only if members accept the whole file of
        // issuers, so this also checks the fields of the other two.
        let keys = self
            .k8s
            .kubectl_ok(&["get", "--raw", "/openid/v1/jwks"])
            .unwrap();
        let ca = String::from_utf8(self.secret_file("db-client-tls", "ca.crt")).unwrap();
        let issuers = json!([
            { "name": "company", "url": "https://login.invalid", "audiences": ["cairn"], "jwks": keys,
              "userClaim": "email", "requiredClaims": { "hd": "example.com" } },
            { "name": "dex", "url": "https://dex.invalid", "audiences": ["cairn"], "certificateAuthority": ca,
              "discoveryURL": format!("https://db-client.{NS}.svc:2379/none"), "userPrefix": "d/" },
        ]);
        let auth = json!({ "serviceAccounts": { "audiences": ["other"] }, "issuers": issuers });
        self.patch("db", &json!({ "spec": { "auth": auth } }).to_string());
        self.k8s
            .apply(&pages::yaml(PAGE, "name: reports,"))
            .unwrap();
        self.k8s.apply(&pages::yaml(PAGE, "name: ann,")).unwrap();
        self.wait_output("the new audience", || put("other"), |put| put.success);
        let is_refused = |put: &Output| put.stderr.contains(INVALID_TOKEN);
        self.wait_output(
            "the old audience to end",
            || put("db-client.prod.svc"),
            is_refused,
        );

        // Likewise, the limit of 0 leases works only if members accept all the limits from the page's example.
        let mut spec: Value = serde_saphyr::from_str(&pages::yaml(
            "docs/kubernetes/configuration.md",
            "clientLimits:",
        ))
        .unwrap();
        let clients = spec["spec"]["clientLimits"]["clients"]
            .as_array_mut()
            .unwrap();
        clients.insert(0, json!({ "name": "client", "leases": 0 }));
        self.patch("db", &spec.to_string());
        let grant = || self.run_shell(&format!("{etcdctl} lease grant 5"));
        self.wait_output("the limit", grant, |grant| {
            grant.stderr.contains("limit of 0 leases")
        });

        self.wait_user("ann", "Applied");
        let user = self.etcdctl("db", &["user", "get", "company:ann@example.com"]);
        assert!(user.contains("reports"), "{user}");
        self.wait_condition("db", "AccessReady", "True");
        self.assert_not_restarted(&pods);
    }

    /// The Secret of a user's certificate gets the new CA bundle when the CA is rotated.
    fn follow_ca_rotation(&self) {
        self.k8s
            .apply(&pages::yaml(PAGE, "name: analyst,"))
            .unwrap();
        self.wait_user("analyst", "Applied");
        let old_bundle = self.secret_file("analyst-tls", "ca.crt");
        self.annotate("db", "cairn.dev/rotate-ca=now");
        let followed = self.k8s.wait_for("the new CA bundle", TIMEOUT, || {
            let bundle = self.secret_file("analyst-tls", "ca.crt");
            let is_updated =
                bundle != old_bundle && bundle == self.secret_file("db-client-tls", "ca.crt");
            Ok(is_updated.then_some(()))
        });
        followed.unwrap();
        let read = || {
            let analyst = self.etcdctl_with("db", "analyst-tls");
            self.run_shell(&format!("{analyst} get /shop/greeting"))
        };
        self.wait_output("a login", read, |read| read.stdout.contains("hello"));
    }

    /// Deleting a user waits while its cluster hibernates, but does not block the deletion of the namespace.
    fn delete_users_of_hibernated_cluster(&self) {
        self.patch("db", r#"{"spec":{"hibernated":true}}"#);
        self.wait_no_pods("db");
        let delete = [
            "delete",
            "--namespace",
            NS,
            "etcduser",
            "ann",
            "--wait=false",
        ];
        self.k8s.kubectl_ok(&delete).unwrap();
        self.wait_user("ann", "ClusterUnavailable");
        let delete = ["delete", "namespace", NS, "--timeout=4m"];
        self.k8s.kubectl_ok(&delete).unwrap();
    }
}

impl Fixture {
    /// Runs a shell script that can use kubectl and etcdctl. The script may fail.
    fn run_shell(&self, script: &str) -> Output {
        self.k8s.script(script).unwrap()
    }

    /// Repeats `run` until its output satisfies `condition`.
    fn wait_output(
        &self,
        what: &str,
        run: impl Fn() -> Output,
        condition: impl Fn(&Output) -> bool,
    ) {
        let mut last_output = None;
        let found = self.k8s.wait_for(what, TIMEOUT, || {
            Ok(condition(last_output.insert(run())).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}\n{last_output:?}\n{}", self.operator_log()));
    }

    /// Waits until the condition Ready of an EtcdUser has this reason, for its newest generation.
    pub fn wait_user(&self, name: &str, reason: &str) {
        let mut last_user = Value::Null;
        let found = self
            .k8s
            .wait_for(&format!("{name}: {reason}"), TIMEOUT, || {
                last_user = self.k8s.get(&["etcduser", name, "--namespace", NS])?;
                let ready = &last_user["status"]["conditions"][0];
                let is_current = ready["observedGeneration"] == last_user["metadata"]["generation"];
                Ok((is_current && text(&ready["reason"]) == reason).then_some(()))
            });
        found.unwrap_or_else(|error| panic!("{error:#}\n{last_user}\n{}", self.operator_log()));
    }

    pub fn secret_file(&self, secret: &str, file: &str) -> Vec<u8> {
        let secret = self.k8s.get(&["secret", secret, "--namespace", NS]);
        let secret: Secret = serde_json::from_value(secret.unwrap()).unwrap();
        secret.data.unwrap().remove(file).unwrap().0
    }

    /// An etcdctl command line that connects to `cluster` with the client certificate in `secret`.
    fn etcdctl_with(&self, cluster: &str, secret: &str) -> String {
        let endpoint = format!("https://{cluster}-client.{NS}.svc:2379");
        let mut command =
            format!("etcdctl --endpoints={endpoint} --dial-timeout=20s --command-timeout=20s");
        for (flag, file) in [
            ("cacert", "ca.crt"),
            ("cert", "tls.crt"),
            ("key", "tls.key"),
        ] {
            let path = self.work_dir.path().join(format!("{secret}-{file}"));
            fs::write(&path, self.secret_file(secret, file)).unwrap();
            command += &format!(" --{flag}={}", path.display());
        }
        command
    }

    /// Runs the page's `cairn put` with a new ServiceAccount token for `audience`.
    fn put_with_token(&self, etcdctl: &str, audience: &str) -> Output {
        let cairn = etcdctl.replacen("etcdctl", "cairn", 1);
        let replacements = [("cairn", &*cairn), ("db-client.prod.svc", audience)];
        self.try_doc_command("docs/kubernetes/users.md", "create token", &replacements)
    }
}
