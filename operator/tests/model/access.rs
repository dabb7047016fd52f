//! Users, roles and `spec.auth`. Kubernetes and the members are simulated, but the users are stored in a real etcd or
//! Cairn server, so its own rules decide which changes are valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
    time::Duration,
};

use crds::{
    backup::ExistingBackupPolicy,
    status::{AccessStatus, condition::ACCESS_READY},
    users::Access,
};
use e2e::{Kind, Member, Server};
use jiff::Timestamp;
use k8s_openapi::{ByteString, api::core::v1::Secret};
use mtls::{
    connect::{ConnectionSettings, Ports, connect_tls},
    issue::{self, Use},
};
use operator::{
    access::{
        observe::Memory,
        run_pass,
        session::{Connect, GrpcSession, Session},
    },
    etcd::{Etcd, Grpc},
    reconcile::PassOutcome,
};
use parking_lot::Mutex;
use planner::{
    etcd::CallError,
    names::{SERVING_LABEL, Side},
    observed::access::{AllNames, Change, Grants, Keys, Password, PasswordCheck, Version},
    pki::{Authority, Certificate, Issuer, LEAF_LIFETIME, Pki},
};
use proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::model::{
    CLUSTER_NAME,
    api::Permission,
    backups::{
        PUT_BACKUP_IN_ARCHIVE, REQUEST_RESTORE, backup_spec_with_replicas, event_notes,
        set_existing_backup_policy,
    },
    scenario::{Action, Expect, Scenario, spec_with_replicas},
    simulation::{Simulation, paused_clock_runtime},
    world::{Fault, FaultKind, NAMESPACE, World, string_of},
};

const ADDRESS: &str = "127.0.0.1";
/// The etcd user name of the ServiceAccount `worker`.
const WORKER: &str = "kubernetes:system:serviceaccount:prod:worker";

/// A real server with TLS. It gets the calls about users and roles that the operator sends to any member of the model.
struct RealMember {
    grpc: Grpc,
    settings: ConnectionSettings,
    issuer: Issuer,
    port: u16,
    world: Arc<Mutex<World>>,
    _server: Server,
    _folder: TempDir,
}

impl RealMember {
    fn start(kind: Kind, world: &Arc<Mutex<World>>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let now = Timestamp::now();
        let ca = issue::authority(Side::Client, now).unwrap();
        let issuer = Issuer::read(&ca.certificate, &ca.key).unwrap();
        let hosts = BTreeSet::from([ADDRESS.to_owned()]);
        let issued = issue::sign(&issuer, "m", &hosts, Use::Member, now, LEAF_LIFETIME).unwrap();

        let mut flags = ["--client-cert-auth", "--bcrypt-cost=4"]
            .map(str::to_owned)
            .to_vec();
        for (flag, content) in [
            ("cert-file", issued.certificate),
            ("key-file", issued.key),
            ("trusted-ca-file", ca.certificate),
        ] {
            let file = folder.path().join(flag);
            fs::write(&file, content).unwrap();
            flags
                .extend(["", "peer-"].map(|prefix| format!("--{prefix}{flag}={}", file.display())));
        }

        let member = Member::new(kind, "m").with_tls(flags);
        let server = Server::start_cluster(folder.path(), &[member]).remove(0);
        let (_, port) = server.url().rsplit_once(':').unwrap();
        let port = port.parse().unwrap();

        let pki = Pki {
            client: Some(Authority {
                current: Some(issuer.clone()),
                ..Authority::default()
            }),
            ..Pki::default()
        };
        Self {
            grpc: Grpc::with_ports(Ports {
                client: port,
                ..Ports::default()
            }),
            settings: ConnectionSettings::new([(ADDRESS.into(), ADDRESS.into())].into(), &pki),
            issuer,
            port,
            world: world.clone(),
            _server: server,
            _folder: folder,
        }
    }

    /// A connection of an administrator.
    async fn session(&self) -> GrpcSession {
        self.grpc.connect(&self.settings, ADDRESS).await.unwrap()
    }
}

/// A connection to the real member. It reports the model's cluster ID, and suffers the model's injected faults.
struct ModelSession {
    real_session: GrpcSession,
    world: Arc<Mutex<World>>,
}

impl Connect for RealMember {
    type Session = ModelSession;

    async fn connect(&self, _: &ConnectionSettings, _: &str) -> Result<ModelSession, CallError> {
        Ok(ModelSession {
            real_session: self.session().await,
            world: self.world.clone(),
        })
    }
}

impl Session for ModelSession {
    async fn version(&self) -> Result<Version, CallError> {
        let cluster = self.world.lock().cluster(CLUSTER_NAME).unwrap();
        let id = cluster.status.unwrap().cluster_id.unwrap();
        Ok(Version {
            cluster_id: u64::from_str_radix(&id, 16).unwrap(),
            ..self.real_session.version().await?
        })
    }

    async fn names(&self) -> Result<AllNames, CallError> {
        self.real_session.names().await
    }

    async fn user(&self, name: &str) -> Result<Option<Vec<String>>, CallError> {
        self.real_session.user(name).await
    }

    async fn role(&self, name: &str) -> Result<Option<Grants>, CallError> {
        self.real_session.role(name).await
    }

    async fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> Result<PasswordCheck, CallError> {
        self.real_session.check_password(user, password).await
    }

    async fn change(&self, change: &Change) -> Result<(), CallError> {
        let is_write = true;
        let fault_kind = self
            .world
            .lock()
            .count_call_and_get_fault(is_write, &change.to_string());
        if let FaultKind::Refuse(_) = fault_kind {
            return Err(CallError::connection("injected failure"));
        }
        if *change == Change::Enable {
            // Every test declares the user `analyst` with a role before it enables authentication.
            let roles = self.real_session.user("analyst").await?;
            assert!(
                roles.is_some_and(|roles| !roles.is_empty()),
                "authentication is enabled before the users have roles"
            );
        }
        let result = self.real_session.change(change).await;
        // The operator must never request a change that etcd refuses.
        assert_eq!(result, Ok(()), "{change}");
        match fault_kind {
            FaultKind::None => Ok(()),
            // The change was applied, but its response is lost.
            _ => Err(CallError::connection("the connection broke")),
        }
    }
}

/// A simulated cluster whose users and roles are in a real member.
struct AccessTest {
    sim: Simulation,
    real_member: RealMember,
    admin: GrpcSession,
    memory: Memory,
    /// The fault that most passes get at one of their writes. The operator then also loses its in-memory state.
    fault_kind: FaultKind,
}

impl AccessTest {
    async fn start(kind: Kind, fault_kind: FaultKind) -> Self {
        let mut spec = spec_with_replicas(1);
        spec.tls.enabled = Some(true);
        Self::start_after(
            vec![Action::CreateCluster(spec).then_wait_for(Expect::Ready)],
            kind,
            fault_kind,
        )
        .await
    }

    async fn start_after(setup: Scenario, kind: Kind, fault_kind: FaultKind) -> Self {
        let mut sim = Simulation::new();
        sim.run_steps(&setup).await;
        // With a paused clock, each call to the real member would time out at once.
        tokio::time::resume();
        let real_member = RealMember::start(kind, &sim.world);
        Self {
            admin: real_member.session().await,
            sim,
            real_member,
            memory: Memory::default(),
            fault_kind,
        }
    }

    /// Reconciles the members, and the users and roles, until neither loop has anything to do.
    async fn reconcile_until_idle(&mut self) {
        self.reconcile_until_idle_checking(async |_| {}).await;
    }

    /// Like [`Self::reconcile_until_idle`], and runs `check` after each reconciliation of the members.
    async fn reconcile_until_idle_checking(&mut self, check: impl AsyncFn(&Self)) {
        let mut idle_rounds = 0;
        for round in 0..400 {
            let members_outcome = self.sim.reconcile().await;
            check(self).await;
            // Three of four rounds get a fault, at one of their first five writes. The fourth can make progress.
            let has_fault = self.fault_kind != FaultKind::None && round % 4 != 3;
            if has_fault {
                let mut world = self.sim.world.lock();
                world.fault = Some(Fault {
                    call_number: world.writes + 1 + round % 5,
                    counts_only_writes: true,
                    kind: self.fault_kind,
                });
                self.memory = Memory::default();
            }

            let context = &self.sim.operator;
            let key = (NAMESPACE, CLUSTER_NAME);
            let users_outcome = run_pass(context, &self.real_member, key, &mut self.memory).await;
            self.sim.world.lock().fault = None;

            let is_idle = |outcome| matches!(outcome, Some(PassOutcome::Idle | PassOutcome::Gone));
            idle_rounds = if is_idle(members_outcome) && is_idle(users_outcome.ok()) {
                idle_rounds + 1
            } else {
                0
            };
            // Two idle rounds in a row show that neither loop causes more work for the other.
            if idle_rounds == 2 {
                assert_eq!(self.sim.world.lock().violations, Vec::<String>::new());
                return;
            }
        }
        panic!("{}", self.sim.world.lock().log.join("\n"));
    }

    /// Creates an object of the cluster, or replaces its spec.
    fn apply_object(&self, plural: &str, name: &str, mut spec: Value) {
        spec["cluster"] = json!(CLUSTER_NAME);
        let store = &mut self.sim.world.lock().store;
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        let (status_code, _) = store.create(plural, NAMESPACE, object);
        let already_exists = status_code == 409;
        if already_exists {
            store.change(plural, NAMESPACE, name, |object| object["spec"] = spec);
        }
    }

    fn change(&self, plural: &str, name: &str, change: impl FnOnce(&mut Value)) {
        let store = &mut self.sim.world.lock().store;
        store.change(plural, NAMESPACE, name, change);
    }

    /// Requests the deletion of an object. It stays until the operator removes its finalizer.
    fn delete(&self, plural: &str, name: &str) {
        let now = json!(self.sim.world.lock().store.now);
        self.change(plural, name, |object| {
            object["metadata"]["deletionTimestamp"] = now;
        });
    }

    /// Writes the password to the Secret that [`password_user`] refers to. Creates that Secret unless it exists.
    fn set_password(&self, password: &str) {
        let data = json!({ "password": ByteString(password.into()) });
        let secret = json!({ "metadata": { "name": "user-password" } });
        let world = &self.sim.world;
        world.lock().store.create("secrets", NAMESPACE, secret);
        self.change("secrets", "user-password", |secret| secret["data"] = data);
    }

    fn set_spec_auth(&self, auth: Value) {
        self.change("etcdclusters", CLUSTER_NAME, |cluster| {
            cluster["spec"]["auth"] = auth
        });
    }

    fn object(&self, plural: &str, name: &str) -> Value {
        let world = self.sim.world.lock();
        let object = world.store.get(plural, NAMESPACE, name);
        object.map_or(Value::Null, |object| (**object).clone())
    }

    fn condition_reason(&self, plural: &str, name: &str, condition: &str) -> String {
        let object = self.object(plural, name);
        let found = object["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|found| found["type"] == condition);
        found.map_or(String::new(), |found| string_of(&found["reason"]))
    }

    fn secret_file(&self, secret: &str, name: &str) -> String {
        let secret: Secret = serde_json::from_value(self.object("secrets", secret)).unwrap();
        String::from_utf8(secret.data.unwrap()[name].0.clone()).unwrap()
    }

    fn first_pod_uid(&self) -> Value {
        self.object("pods", "db-0-0")["metadata"]["uid"].clone()
    }

    async fn roles_of(&self, user: &str) -> Option<String> {
        let roles = self.admin.user(user).await.unwrap();
        roles.map(|roles| roles.join(","))
    }

    async fn can_log_in(&self, user: &str, password: &str) -> bool {
        let password = Password(password.into());
        let check = self.admin.check_password(user, &password).await;
        check.unwrap() == PasswordCheck::Matches
    }

    async fn is_auth_enabled(&self) -> bool {
        self.admin.version().await.unwrap().enabled
    }
    async fn change_etcd_directly(&self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.admin.change(&change).await.unwrap();
        }
    }

    /// The permissions of the role `shop` in etcd, by the description of their keys.
    async fn shop_grants(&self) -> BTreeMap<String, Access> {
        let shop_grants = self.admin.role("shop").await.unwrap().unwrap();
        let by_keys: BTreeMap<_, _> = shop_grants
            .iter()
            .map(|(keys, access)| (keys.to_string(), access.unwrap()))
            .collect();
        assert_eq!(by_keys.len(), shop_grants.len(), "{shop_grants:?}");
        by_keys
    }
}

/// The spec of an EtcdUser with the role `shop`, whose password is in the Secret `user-password`.
fn password_user() -> Value {
    json!({ "roles": ["shop"], "password": { "secretRef": { "name": "user-password" } } })
}

/// The spec of an EtcdRole that may read the key `/a`, and has this `access` to the prefix `/a`.
fn shop_role(access: &str) -> Value {
    json!({ "permissions": [{ "key": "/a", "access": "Read" }, { "prefix": "/a", "access": access }] })
}

impl AccessTest {
    async fn create_users_and_enable_auth(&mut self) {
        let first_pod_uid = self.first_pod_uid();
        // The users are declared before their role exists.
        self.set_password("first sesame");
        self.apply_object("etcdusers", "billing", password_user());
        let analyst = json!({ "roles": ["shop"], "certificate": { "secretName": "analyst-tls" } });
        self.apply_object("etcdusers", "analyst", analyst);
        self.reconcile_until_idle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "RoleMissing"
        );

        // The role exists, but authentication is not enabled yet.
        self.apply_object("etcdroles", "shop", shop_role("Write"));
        self.reconcile_until_idle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "AuthenticationOff"
        );

        // While authentication is off, the operator can detect a new password only by the Secret's version.
        self.set_password("second sesame");
        self.reconcile_until_idle().await;

        // An empty `spec.auth` enables authentication, without restarting the pod.
        self.set_spec_auth(json!({}));
        self.reconcile_until_idle().await;
        assert!(self.is_auth_enabled().await);
        assert!(self.can_log_in("billing", "second sesame").await);
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "Applied"
        );
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.first_pod_uid(), first_pod_uid);

        // The certificate user gets a certificate of the cluster's client CA.
        let certificate = Certificate::read(&self.secret_file("analyst-tls", "tls.crt")).remove(0);
        assert_eq!(certificate.name, "analyst");
        let trusted = self.secret_file("db-client-tls", "ca.crt");
        assert_eq!(self.secret_file("analyst-tls", "ca.crt"), trusted);
        assert_eq!(certificate.issuer, Certificate::read(&trusted)[0].name);
    }

    /// Neither a new operator nor a new label of the Secret changes etcd.
    async fn assert_no_needless_writes(&mut self) {
        let auth_store_version = self.admin.version().await;
        self.memory = Memory::default();
        self.change("secrets", "user-password", |secret| {
            secret["metadata"]["labels"] = json!({ "a": "b" });
        });
        self.reconcile_until_idle().await;
        let writes_before = self.sim.world.lock().writes;
        self.reconcile_until_idle().await;
        assert_eq!(self.sim.world.lock().writes, writes_before);
        assert_eq!(self.admin.version().await, auth_store_version);
    }

    async fn change_password_and_correct_drift(&mut self) {
        // A new password and a changed role reach etcd.
        self.set_password("third sesame");
        self.apply_object("etcdroles", "shop", shop_role("ReadWrite"));
        self.reconcile_until_idle().await;
        assert!(self.can_log_in("billing", "third sesame").await);
        assert!(!self.can_log_in("billing", "second sesame").await);
        let shop_grants = BTreeMap::from([
            ("the key /a".to_owned(), Access::Read),
            ("the keys from /a to /b".to_owned(), Access::ReadWrite),
        ]);
        assert_eq!(self.shop_grants().await, shop_grants);

        // An administrator changes etcd and a Secret directly. The operator must revert all of it.
        // In etcd, the range from "\0" to "\0" means all keys.
        let key = vec![0];
        let end = vec![0];
        self.change_etcd_directly([
            Change::GrantPermission("shop".into(), Keys { key, end }, Access::Write),
            Change::GrantRole("billing".into(), "root".into()),
            Change::SetPassword("billing".into(), Password("by hand".into())),
            Change::DeleteUser("analyst".into()),
        ])
        .await;
        self.change("secrets", "analyst-tls", |secret| {
            secret["data"]["tls.key"] = json!("");
        });

        // The operator compares passwords again after two minutes (24 ticks), so wait one tick longer.
        for _ in 0..25 {
            self.sim.world.lock().tick();
        }
        self.reconcile_until_idle().await;
        assert_eq!(self.shop_grants().await, shop_grants);
        for user in ["billing", "analyst"] {
            assert_eq!(self.roles_of(user).await.as_deref(), Some("shop"));
        }
        assert!(self.can_log_in("billing", "third sesame").await);
        assert!(
            self.secret_file("analyst-tls", "tls.key")
                .contains("PRIVATE KEY")
        );
    }

    async fn adopt_users_and_change_credentials(&mut self) {
        // The EtcdUser `legacy` conflicts with a user only in etcd, and `a-twin` with the EtcdUser `billing`.
        let old_password = Some(Password("old".into()));
        self.change_etcd_directly([Change::AddUser("legacy".into(), old_password)])
            .await;
        self.apply_object("etcdusers", "legacy", json!({ "certificate": {} }));
        let twin = json!({ "username": "billing", "adopt": true, "certificate": {} });
        self.apply_object("etcdusers", "a-twin", twin);
        self.reconcile_until_idle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "legacy", "Ready"),
            "AlreadyExists"
        );
        assert_eq!(
            self.condition_reason("etcdusers", "a-twin", "Ready"),
            "NameTaken"
        );
        assert!(self.can_log_in("legacy", "old").await);

        // Adoption as a certificate user removes the old password. `analyst` changes from a certificate to a password.
        self.delete("etcdusers", "a-twin");
        let adopted = json!({ "certificate": {}, "adopt": true, "deletionPolicy": "Retain" });
        self.apply_object("etcdusers", "legacy", adopted);
        self.apply_object("etcdusers", "analyst", password_user());
        self.reconcile_until_idle().await;
        assert!(!self.can_log_in("legacy", "old").await);
        for user in ["billing", "analyst"] {
            assert!(self.can_log_in(user, "third sesame").await, "{user}");
            assert_eq!(self.roles_of(user).await.as_deref(), Some("shop"));
        }
        assert_eq!(self.object("secrets", "analyst-tls"), Value::Null);

        // `billing` changes to a certificate, which removes its password, and back. The operator must set the password
        // again, and not rely on its earlier check of it.
        for (spec, password_works) in [
            (json!({ "certificate": {} }), false),
            (password_user(), true),
        ] {
            self.apply_object("etcdusers", "billing", spec);
            self.reconcile_until_idle().await;
            assert_eq!(
                self.can_log_in("billing", "third sesame").await,
                password_works
            );
        }
    }

    async fn add_and_remove_an_issuer(&mut self) {
        // A ServiceAccount becomes an etcd user, and the issuer of its tokens is published to the members.
        let worker = json!({ "roles": ["shop"], "serviceAccount": { "name": "worker" } });
        self.apply_object("etcdusers", "worker", worker);
        self.set_spec_auth(json!({ "serviceAccounts": {} }));
        self.reconcile_until_idle().await;
        assert_eq!(self.roles_of(WORKER).await.as_deref(), Some("shop"));
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, ACCESS_READY),
            "AuthenticationEnabled"
        );
        let issuers = |test: &Self| {
            string_of(&test.object("configmaps", "db-access")["data"]["issuers.json"])
        };
        assert!(issuers(self).contains("db-client.prod.svc"));

        // A new audience reaches the members without a restart.
        let first_pod_uid = self.first_pod_uid();
        self.set_spec_auth(json!({ "serviceAccounts": { "audiences": ["other"] } }));
        self.reconcile_until_idle().await;
        assert!(issuers(self).contains("other"));
        assert_eq!(self.first_pod_uid(), first_pod_uid);

        // Without `spec.auth` the issuer is removed, but authentication stays enabled in etcd.
        self.set_spec_auth(Value::Null);
        self.reconcile_until_idle().await;
        assert_eq!(self.object("configmaps", "db-access"), Value::Null);
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, ACCESS_READY),
            ""
        );
        assert_eq!(
            self.condition_reason("etcdusers", "worker", "Ready"),
            "IssuerMissing"
        );
        assert!(self.is_auth_enabled().await);
    }

    async fn delete_all(&mut self) {
        // `legacy` has the deletion policy Retain, so it stays in etcd.
        self.delete("etcdusers", "worker");
        self.delete("etcdusers", "legacy");
        self.delete("etcdroles", "shop");
        self.set_spec_auth(json!({ "enabled": false }));
        self.reconcile_until_idle().await;
        assert_eq!(self.roles_of(WORKER).await, None);
        assert_eq!(self.roles_of("legacy").await.as_deref(), Some(""));
        assert_eq!(self.admin.role("shop").await, Ok(None));
        assert!(!self.is_auth_enabled().await);

        // All passwords of this test contain "sesame". None may appear as plain text in any object.
        let objects = self.sim.world.lock().store.objects.clone();
        for ((plural, _, name), object) in objects {
            let has_password = object.to_string().contains("sesame");
            assert!(!has_password, "{plural} {name} shows a password");
        }

        // Users can still be deleted after their cluster is gone.
        self.sim.apply(&Action::DeleteCluster);
        self.delete("etcdusers", "billing");
        self.delete("etcdusers", "analyst");
        self.reconcile_until_idle().await;
        let world = self.sim.world.lock();
        assert_eq!(world.store.list_objects("etcdusers"), []);
        assert_eq!(world.store.list_objects("etcdroles"), []);
    }
}

impl AccessTest {
    fn access_status(&self) -> AccessStatus {
        let cluster = self.sim.world.lock().cluster(CLUSTER_NAME).unwrap();
        cluster.status.unwrap().access.unwrap()
    }

    fn event_notes_with_reason(&self, reason: &str) -> Vec<String> {
        event_notes(&self.sim.world.lock(), reason)
    }

    /// Deletes users and a role, takes a role and a password from a user, and then restores a backup from before that.
    async fn revoke_and_restore(&mut self) {
        self.apply_object("etcdroles", "audit", json!({}));
        for name in ["leaver", "returner"] {
            self.apply_object("etcdusers", name, password_user());
        }
        self.apply_object(
            "etcdusers",
            "kept",
            json!({ "certificate": {}, "deletionPolicy": "Retain" }),
        );
        self.reconcile_until_idle().await;

        self.delete("etcdroles", "audit");
        for name in ["leaver", "returner", "kept"] {
            self.delete("etcdusers", name);
        }
        self.apply_object("etcdusers", "billing", json!({ "certificate": {} }));
        self.reconcile_until_idle().await;

        // An administrator recreates `returner` directly in etcd, so the operator must not delete it again.
        self.change_etcd_directly([Change::AddUser("returner".into(), None)])
            .await;
        self.reconcile_until_idle().await;
        assert_eq!(self.access_status().deleted_users, ["leaver"]);

        self.sim.apply(&REQUEST_RESTORE);
        while self.object("etcdrestores", "undo")["status"]["phase"] != "Starting" {
            // The limit keeps a stuck restore from hanging the test.
            assert!(self.sim.world.lock().tick < 1000);
            self.sim.reconcile().await;
        }

        // The real server with the users takes no part in the restore, so recreate what the backup would contain.
        let password = || Password("second sesame".into());
        self.change_etcd_directly([
            Change::AddUser("leaver".into(), Some(password())),
            Change::AddRole("audit".into()),
            Change::SetPassword("billing".into(), password()),
            Change::GrantRole("billing".into(), "shop".into()),
        ])
        .await;

        // The restored member db-1 may get client traffic only after the operator has revoked that access again.
        let gets_client_traffic = |test: &Self| {
            test.object("pods", "db-1-0")["metadata"]["labels"][SERVING_LABEL] == "true"
        };
        self.reconcile_until_idle_checking(async |test| {
            if gets_client_traffic(test) {
                assert_eq!(test.roles_of("leaver").await, None);
                assert_eq!(test.admin.role("audit").await, Ok(None));
                assert_eq!(test.roles_of("billing").await.as_deref(), Some(""));
                assert!(!test.can_log_in("billing", "second sesame").await);
            }
        })
        .await;
        assert!(gets_client_traffic(self));

        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.access_status().undeclared_users, ["kept", "returner"]);

        // A user that is deleted in etcd disappears from the status.
        self.change_etcd_directly([Change::DeleteUser("kept".into())])
            .await;
        self.reconcile_until_idle().await;
        assert_eq!(self.access_status().undeclared_users, ["returner"]);
    }
}

#[test]
fn revoked_access_stays_revoked_after_restore() {
    for (kind, fault_kind) in [
        (Kind::Cairn, FaultKind::None),
        (Kind::Etcd, FaultKind::LoseResponse),
    ] {
        paused_clock_runtime().block_on(Box::pin(async {
            let mut spec = backup_spec_with_replicas(1);
            spec.tls.enabled = Some(true);
            let mut test = AccessTest::start_after(
                vec![Action::CreateCluster(spec).then_wait_for(Expect::Ready)],
                kind,
                fault_kind,
            )
            .await;
            Box::pin(test.create_users_and_enable_auth()).await;
            Box::pin(test.revoke_and_restore()).await;
            if fault_kind == FaultKind::None {
                assert!(
                    test.event_notes_with_reason("DeletedAgain")[0]
                        .contains("delete the user leaver")
                );
                assert!(
                    test.event_notes_with_reason("UndeclaredUsers")[0].ends_with("kept, returner")
                );
            }
        }));
    }
}

#[test]
fn recreated_objects_adopt_restored_users() {
    paused_clock_runtime().block_on(Box::pin(async {
        let mut spec = backup_spec_with_replicas(1);
        spec.tls.enabled = Some(true);
        set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
        let setup = vec![
            PUT_BACKUP_IN_ARCHIVE,
            Action::CreateCluster(spec).then_wait_for(Expect::Ready),
        ];
        let mut test = AccessTest::start_after(setup, Kind::Cairn, FaultKind::None).await;
        // These users and this role stand for the content of the restored backup.
        let add = |name: &str| Change::AddUser(name.into(), Some(Password("old".into())));
        test.change_etcd_directly([
            add("billing"),
            add("legacy"),
            Change::AddRole("audit".into()),
        ])
        .await;

        Box::pin(test.create_users_and_enable_auth()).await;
        test.apply_object("etcdroles", "audit", json!({}));
        test.reconcile_until_idle().await;
        assert_eq!(
            test.condition_reason("etcdroles", "audit", "Ready"),
            "Applied"
        );
        assert!(!test.can_log_in("billing", "old").await);
        assert_eq!(test.access_status().undeclared_users, ["legacy"]);

        // More than an hour after the restore, an existing user is adopted only with `adopt: true`.
        test.sim.world.lock().tick += 1000;
        test.reconcile_until_idle().await;
        test.apply_object("etcdusers", "legacy", json!({ "certificate": {} }));
        test.reconcile_until_idle().await;
        assert_eq!(
            test.condition_reason("etcdusers", "legacy", "Ready"),
            "AlreadyExists"
        );
    }));
}

/// etcd has no endpoint that lists its clients, so it serves as the example of a call that fails.
#[tokio::test]
async fn client_list_of_real_member_omits_operator() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    for kind in [Kind::Cairn, Kind::Etcd] {
        let real_member = RealMember::start(kind, &World::new());
        // Connect as the client `shop`.
        let ca = &real_member.issuer;
        let hosts = BTreeSet::new();
        let issued = issue::sign(
            ca,
            "shop",
            &hosts,
            Use::Client,
            Timestamp::now(),
            LEAF_LIFETIME,
        )
        .unwrap();
        let config =
            ::tls::client_config(&ca.certificate.pem(), &issued.certificate, &issued.key).unwrap();
        let endpoint = Endpoint::from_static("http://127.0.0.1");
        let address = (ADDRESS.into(), real_member.port);
        let channel = connect_tls(endpoint, address, ADDRESS.try_into().unwrap(), config).await;
        let mut client = MaintenanceClient::new(channel.unwrap());
        client.status(StatusRequest::default()).await.unwrap();

        let operator_client = real_member.grpc.for_cluster(&real_member.settings);
        let expected = contract::clients::Client {
            ca: ca.certificate.name.clone(),
            name: "shop".into(),
            address: ADDRESS.into(),
        };
        // Cairn lists the client, but not the operator's own connection. etcd returns an error.
        let expected = (kind == Kind::Cairn).then(|| vec![expected]);
        assert_eq!(
            operator_client.fetch_clients(ADDRESS, TIMEOUT).await.ok(),
            expected
        );
    }
}

/// Takes users and roles through their whole lifecycle. Returns the RBAC permissions that the operator used.
fn run_user_lifecycle(kind: Kind, fault_kind: FaultKind) -> BTreeSet<Permission> {
    paused_clock_runtime().block_on(Box::pin(async {
        let mut test = AccessTest::start(kind, fault_kind).await;
        Box::pin(test.create_users_and_enable_auth()).await;
        Box::pin(test.assert_no_needless_writes()).await;
        Box::pin(test.change_password_and_correct_drift()).await;
        Box::pin(test.adopt_users_and_change_credentials()).await;
        Box::pin(test.add_and_remove_an_issuer()).await;
        Box::pin(test.delete_all()).await;
        let world = test.sim.world.lock();
        world.used_permissions.clone()
    }))
}

/// The permissions that a run without faults uses, for the test of the chart's permissions.
pub fn used_permissions() -> BTreeSet<Permission> {
    run_user_lifecycle(Kind::Cairn, FaultKind::None)
}

#[test]
fn users_converge_in_etcd_despite_lost_responses() {
    run_user_lifecycle(Kind::Etcd, FaultKind::LoseResponse);
}

#[test]
fn users_converge_in_cairn_despite_failed_requests() {
    run_user_lifecycle(Kind::Cairn, FaultKind::Refuse(500));
}
