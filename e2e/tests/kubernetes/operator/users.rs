//! Users, roles and logins, with the objects and commands of `docs/kubernetes/users.md` and the tokens of the real Kubernetes. The
//! gate runs the logins on a cluster of one member. The test here enables authentication on a running cluster.

use std::fs;

use e2e::{k8s::Output, pages};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use crate::kubernetes::operator::{LIMIT, NS, Story, TOOLS, cluster, text, uid};

const PAGE: &str = "docs/kubernetes/users.md";
/// The cluster of the gate's chapter, where the page has `db`.
const GUARDED: &str = "guarded";
const DENIED: &str = "permission denied";
const INVALID: &str = "invalid auth token";

#[test]
#[ignore = "five minutes: make full SHARD=operator-users"]
fn authentication_is_enabled_on_a_running_cluster() {
    let story = Story::begin();
    story.install(&[], "");
    let spec = "{replicas: 3, storage: {size: 1Gi}, tls: {client: {bundleGrace: 0s}}}";
    story.k8s.apply(&cluster("db", spec)).unwrap();
    story.wait_ready("db", 3);
    story.enable_authentication_while_writing();
    story.add_and_change_issuers();
    story.follow_a_new_ca();
    story.delete_users_without_a_cluster();
}

fn assert_refused(output: &Output, words: &str) {
    assert!(!output.ok && output.stderr.contains(words), "{output:?}");
}

/// The chapters of the gate.
impl Story {
    /// Creates the objects, users first. Their cluster starts while other chapters run.
    pub fn ask_for_users(&self) {
        self.typed("docs/kubernetes/users.md", "create secret", &[]);
        let small = "replicas: 1\n  storage: {size: 1Gi, retain: {onDelete: Delete}}\n  audit: {}\n  \
                     clientLimits: {clients: [{name: analyst, storedBytes: 1Ki, keyPrefix: /reports/}]}";
        for words in [
            "name: billing,",
            "name: analyst,",
            "name: reports,",
            "kind: EtcdCluster",
        ] {
            let yaml = pages::yaml(PAGE, words).replace("replicas: 3", small);
            let yaml = yaml.replace(": db", &format!(": {GUARDED}"));
            self.k8s.apply(&yaml).unwrap();
        }
        let pod = pages::yaml(PAGE, "kind: Pod").replace(": db", &format!(": {GUARDED}"));
        let mut pod: Value = serde_saphyr::from_str(&pod).unwrap();
        let tools = self.k8s.get(&["pod", TOOLS, "--namespace", NS]).unwrap();
        for field in ["securityContext", "terminationGracePeriodSeconds"] {
            pod["spec"][field] = tools["spec"][field].clone();
        }
        for field in ["securityContext", "image", "command"] {
            pod["spec"]["containers"][0][field] = tools["spec"]["containers"][0][field].clone();
        }
        self.k8s.apply(&pod.to_string()).unwrap();
        let root = pages::yaml(PAGE, "name: analyst,").replace("analyst,", "root,");
        let refused = self.try_apply(&root).unwrap_err();
        assert!(refused.contains("belongs to the operator"), "{refused}");
    }

    pub fn log_in_as_users(&self) {
        let cluster = format!("etcd/{GUARDED}");
        self.typed("docs/kubernetes/users.md", "etcduser/worker", &[("etcd/db", &cluster)]);
        for user in ["worker", "billing", "analyst"] {
            self.wait_user(user, "Applied");
        }
        let listed = self.typed("docs/kubernetes/users.md", "get etcdusers", &[]);
        let worker = "kubernetes:system:serviceaccount:prod:worker";
        assert!(listed.contains(worker), "{listed}");
        let etcdctl = self.etcdctl_with(GUARDED, &format!("{GUARDED}-client-tls"));
        assert_refused(&self.run(&format!("{etcdctl} get /shop/greeting")), DENIED);

        let audience = format!("{GUARDED}-client.{NS}.svc");
        self.log_in_with_tokens(&etcdctl, &audience);
        self.rotate_a_password(&etcdctl);
        let analyst = self.etcdctl_with(GUARDED, "analyst-tls");
        let read = self.run(&format!("{analyst} get /shop/greeting"));
        assert!(read.stdout.contains("hello"), "{read:?}");
        assert_refused(&self.run(&format!("{analyst} put /shop/a b")), DENIED);
        assert!(self.run(&format!("{analyst} put /reports/2026-12 b")).ok);

        let large = format!("{analyst} put /reports/2026-11 {}", "a".repeat(2000));
        assert_refused(&self.run(&large), "limit");
        let log = ["logs", "--namespace", NS, &format!("{GUARDED}-0-0")];
        let log = self.k8s.must(&log).unwrap();
        let is_record = |line: &str| line.contains(worker) && line.contains(r#""method":"Put""#);
        assert!(log.lines().any(is_record), "{log}");

        self.typed("docs/kubernetes/users.md", "delete etcduser", &[]);
        assert!(!self.put_with_token(&etcdctl, &audience).ok);
        // The other objects go although their cluster went first.
        let delete = |what: &[&str]| {
            let command = [&["delete", "--namespace", NS, "--timeout=4m"], what].concat();
            self.k8s.must(&command).unwrap()
        };
        delete(&[&cluster, "pod/worker"]);
        delete(&["etcdusers,etcdroles", "--all"]);
    }

    fn log_in_with_tokens(&self, etcdctl: &str, audience: &str) {
        // The client Service may not have reached this node yet.
        self.wait_output(
            "a login with a token",
            || self.put_with_token(etcdctl, audience),
            |put| put.ok,
        );
        let of_db = self.put_with_token(etcdctl, "db-client.prod.svc");
        assert_refused(&of_db, INVALID);
        let with = |token: &str| {
            let token = format!("$(kubectl --namespace {NS} create token {token})");
            self.run(&format!("{etcdctl} --auth-jwt-token {token} put /shop/a b"))
        };
        // The first is for the API server. The second has no user.
        assert_refused(&with("worker"), INVALID);
        assert!(!with(&format!("default --audience {audience}")).ok);

        self.k8s.wait_pod(NS, "worker", LIMIT).unwrap();
        let in_pod = |command: &str| {
            self.run(&format!(
                "kubectl --namespace {NS} exec worker -- sh -c 'cd /etcd; etcdctl --endpoints=https://{audience}:2379 \
                 --cacert=ca.crt --cert=tls.crt --key=tls.key --command-timeout=20s --auth-jwt-token=$(cat token) \
                 {command}'"
            ))
        };
        let read = in_pod("get /shop/greeting");
        assert!(read.stdout.contains("hello"), "{read:?}");
        assert_refused(&in_pod("put /other a"), DENIED);
    }

    fn rotate_a_password(&self, etcdctl: &str) {
        let log_in = |password: &str| {
            let own = [("etcdctl", etcdctl), ("$PASSWORD", password)];
            self.try_typed("docs/kubernetes/users.md", "--user billing", &own)
        };
        let password = || String::from_utf8(self.secret_file("billing-password", "password"));
        let old = password().unwrap();
        let read = log_in(&old);
        assert!(read.stdout.contains("hello"), "{read:?}");
        self.typed("docs/kubernetes/users.md", "patch secret", &[]);
        let new = password().unwrap();
        self.wait_output("the new password", || log_in(&new), |read| read.ok);
        assert_refused(&log_in(&old), "authentication failed");
        let shown = self.run(&format!(
            "kubectl --namespace {NS} get etcdusers,events --output=yaml; \
             kubectl --namespace cairn-system logs --selector=app.kubernetes.io/component=operator --tail=-1"
        ));
        assert!(
            shown
                .stdout
                .contains("set the password of the user billing")
        );
        assert!(!shown.stdout.contains(&old) && !shown.stdout.contains(&new));
    }
}

/// The chapters on a running cluster.
impl Story {
    fn enable_authentication_while_writing(&self) {
        let (pods, load) = (self.pods("db"), self.load("db"));
        self.k8s.apply(&pages::yaml(PAGE, "name: client,")).unwrap();
        self.wait_user("client", "AuthenticationOff");
        load.wait(20);
        self.typed("docs/kubernetes/users.md", "patch etcd db", &[]);
        self.typed("docs/kubernetes/users.md", "condition=AccessReady", &[]);
        self.wait_user("client", "Applied");
        let status = self.etcdctl("db", &["auth", "status"]);
        assert!(status.contains("Authentication Status: true"), "{status}");
        load.wait(20);
        load.end("authentication is enabled");
        self.assert_not_restarted(&pods);
    }

    /// The first issuer restarts the members, which shows that the operator still manages them. A change does not.
    fn add_and_change_issuers(&self) {
        let before = self.pods("db");
        let objects = pages::yaml(PAGE, "kind: EtcdCluster");
        let (_, others) = objects.split_once("---\n").unwrap();
        self.k8s.apply(others).unwrap();
        self.wait_user("worker", "IssuerMissing");
        self.patch(
            "db",
            r#"{"spec":{"auth":{"serviceAccounts":{}},"clientLimits":{}}}"#,
        );
        self.wait_condition("db", "AccessReady", "True");
        self.wait_ready("db", 3);
        let pods = self.pods("db");
        assert!(
            pods.iter()
                .all(|(name, pod)| uid(pod) != uid(&before[name]))
        );
        let etcdctl = self.etcdctl_with("db", "db-client-tls");
        let put = |audience: &str| self.put_with_token(&etcdctl, audience);
        self.wait_output("a login", || put("db-client.prod.svc"), |put| put.ok);

        // Members must accept the whole file, or they would keep the old audience.
        let keys = self.k8s.must(&["get", "--raw", "/openid/v1/jwks"]).unwrap();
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
        self.wait_output("the new audience", || put("other"), |put| put.ok);
        let is_refused = |put: &Output| put.stderr.contains(INVALID);
        self.wait_output(
            "the old audience to end",
            || put("db-client.prod.svc"),
            is_refused,
        );
        // The same holds for the limits, with all fields of the page.
        let mut spec: Value =
            serde_saphyr::from_str(&pages::yaml("docs/kubernetes/configuration.md", "clientLimits:")).unwrap();
        let clients = spec["spec"]["clientLimits"]["clients"]
            .as_array_mut()
            .unwrap();
        clients.insert(0, json!({ "name": "client", "leases": 0 }));
        self.patch("db", &spec.to_string());
        let grant = || self.run(&format!("{etcdctl} lease grant 5"));
        self.wait_output("the limit", grant, |grant| {
            grant.stderr.contains("limit of 0 leases")
        });
        self.wait_user("ann", "Applied");
        let user = self.etcdctl("db", &["user", "get", "company:ann@example.com"]);
        assert!(user.contains("reports"), "{user}");
        self.wait_condition("db", "AccessReady", "True");
        self.assert_not_restarted(&pods);
    }

    fn follow_a_new_ca(&self) {
        self.k8s
            .apply(&pages::yaml(PAGE, "name: analyst,"))
            .unwrap();
        self.wait_user("analyst", "Applied");
        let old = self.secret_file("analyst-tls", "ca.crt");
        self.annotate("db", "cairn.dev/rotate-ca=now");
        let followed = self.k8s.wait_for("the new CA bundle", LIMIT, || {
            let own = self.secret_file("analyst-tls", "ca.crt");
            Ok((own != old && own == self.secret_file("db-client-tls", "ca.crt")).then_some(()))
        });
        followed.unwrap();
        let read = || {
            let analyst = self.etcdctl_with("db", "analyst-tls");
            self.run(&format!("{analyst} get /shop/greeting"))
        };
        self.wait_output("a login", read, |read| read.stdout.contains("hello"));
    }

    fn delete_users_without_a_cluster(&self) {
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
        self.k8s.must(&delete).unwrap();
        self.wait_user("ann", "ClusterUnavailable");
        let delete = ["delete", "namespace", NS, "--timeout=4m"];
        self.k8s.must(&delete).unwrap();
    }
}

/// Helpers.
impl Story {
    fn run(&self, script: &str) -> Output {
        self.k8s.script(script).unwrap()
    }

    fn wait_output(&self, what: &str, run: impl Fn() -> Output, is_so: impl Fn(&Output) -> bool) {
        let mut last = None;
        let found = self
            .k8s
            .wait_for(what, LIMIT, || Ok(is_so(last.insert(run())).then_some(())));
        found.unwrap_or_else(|error| panic!("{error:#}\n{last:?}\n{}", self.operator_log()));
    }

    /// Waits until the condition Ready of an EtcdUser has this reason, for its newest generation.
    pub fn wait_user(&self, name: &str, reason: &str) {
        let mut last = Value::Null;
        let found = self.k8s.wait_for(&format!("{name}: {reason}"), LIMIT, || {
            last = self.k8s.get(&["etcduser", name, "--namespace", NS])?;
            let ready = &last["status"]["conditions"][0];
            let is_new = ready["observedGeneration"] == last["metadata"]["generation"];
            Ok((is_new && text(&ready["reason"]) == reason).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}\n{last}\n{}", self.operator_log()));
    }

    fn secret_file(&self, secret: &str, file: &str) -> Vec<u8> {
        let secret = self.k8s.get(&["secret", secret, "--namespace", NS]);
        let secret: Secret = serde_json::from_value(secret.unwrap()).unwrap();
        secret.data.unwrap().remove(file).unwrap().0
    }

    /// The command etcdctl with the flags for a cluster and the certificate in a Secret.
    fn etcdctl_with(&self, cluster: &str, secret: &str) -> String {
        let endpoint = format!("https://{cluster}-client.{NS}.svc:2379");
        let mut command =
            format!("etcdctl --endpoints={endpoint} --dial-timeout=20s --command-timeout=20s");
        for (flag, file) in [
            ("cacert", "ca.crt"),
            ("cert", "tls.crt"),
            ("key", "tls.key"),
        ] {
            let path = self.desk.path().join(format!("{secret}-{file}"));
            fs::write(&path, self.secret_file(secret, file)).unwrap();
            command += &format!(" --{flag}={}", path.display());
        }
        command
    }

    fn put_with_token(&self, etcdctl: &str, audience: &str) -> Output {
        let own = [("etcdctl", etcdctl), ("db-client.prod.svc", audience)];
        self.try_typed("docs/kubernetes/users.md", "create token", &own)
    }
}
