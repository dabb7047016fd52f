//! Users, roles and `spec.auth`. Kubernetes and the members are the model's, but the users are in a real server, so
//! etcd's own rules decide.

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
    access::store::{AllNames, Change, Grants, Keys, Password, PasswordCheck, Version},
    names::{SERVING, Side},
    pki::{Authority, Certificate, Issuer, LEAF_LIFE, Pki},
    plan::plan,
};
use proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::model::{
    CLUSTER_NAME,
    api::Permission,
    backups::{
        EXISTING_ARCHIVE, REQUEST_RESTORE, event_notes, set_existing_backup_policy,
        spec_with_backups,
    },
    scenario::{Action, Expect, Scenario, cluster_spec},
    simulation::{Simulation, runtime},
    world::{Fault, FaultKind, NAMESPACE, World, string_of},
};

const ADDRESS: &str = "127.0.0.1";
const WORKER: &str = "kubernetes:system:serviceaccount:prod:worker";

/// A real member with TLS, in place of each of the model's.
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
        let issued = issue::sign(&issuer, "m", &hosts, Use::Member, now, LEAF_LIFE).unwrap();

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
            flags.extend(["", "peer-"].map(|side| format!("--{side}{flag}={}", file.display())));
        }

        let member = Member::new(kind, "m").with_tls(flags);
        let server = Server::found(folder.path(), &[member]).remove(0);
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

/// A connection to the real member that has the model's cluster ID and its faults.
struct ModelSession {
    real: GrpcSession,
    world: Arc<Mutex<World>>,
}

impl Connect for RealMember {
    type Session = ModelSession;

    async fn connect(&self, _: &ConnectionSettings, _: &str) -> Result<ModelSession, String> {
        Ok(ModelSession {
            real: self.session().await,
            world: self.world.clone(),
        })
    }
}

impl Session for ModelSession {
    async fn version(&self) -> Result<Version, String> {
        let cluster = self.world.lock().cluster(CLUSTER_NAME).unwrap();
        let id = cluster.status.unwrap().cluster_id.unwrap();
        Ok(Version {
            cluster_id: u64::from_str_radix(&id, 16).unwrap(),
            ..self.real.version().await?
        })
    }

    async fn names(&self) -> Result<AllNames, String> {
        self.real.names().await
    }

    async fn user(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        self.real.user(name).await
    }

    async fn role(&self, name: &str) -> Result<Option<Grants>, String> {
        self.real.role(name).await
    }

    async fn check_password(
        &self,
        user: &str,
        password: &Password,
    ) -> Result<PasswordCheck, String> {
        self.real.check_password(user, password).await
    }

    async fn change(&self, change: &Change) -> Result<(), String> {
        let fault_kind = self.world.lock().register_call(true, &change.to_string());
        if let FaultKind::Refuse(_) = fault_kind {
            return Err("injected".to_owned());
        }
        if *change == Change::Enable {
            let roles = self.real.user("analyst").await?;
            assert!(
                roles.is_some_and(|roles| !roles.is_empty()),
                "authentication is enabled before the users have roles"
            );
        }
        let result = self.real.change(change).await;
        // The operator asks for nothing that etcd refuses.
        assert_eq!(result, Ok(()), "{change}");
        match fault_kind {
            FaultKind::None => Ok(()),
            _ => Err("the connection broke".to_owned()),
        }
    }
}

/// A simulated cluster whose users and roles are in a real member.
struct AccessTest {
    sim: Simulation,
    member: RealMember,
    admin: GrpcSession,
    memory: Memory,
    /// What happens to one of the calls of most passes. The operator then also loses its memory.
    fault_kind: FaultKind,
}

impl AccessTest {
    async fn start(kind: Kind, fault_kind: FaultKind) -> Self {
        let mut spec = cluster_spec(1);
        spec.tls.enabled = Some(true);
        Self::start_after(
            vec![(Action::CreateCluster(spec), Expect::Ready)],
            kind,
            fault_kind,
        )
        .await
    }

    async fn start_after(setup: Scenario, kind: Kind, fault_kind: FaultKind) -> Self {
        let mut sim = Simulation::new(plan);
        sim.play(&setup).await;
        // A paused clock would end each call to the real member.
        tokio::time::resume();
        let member = RealMember::start(kind, &sim.world);
        Self {
            admin: member.session().await,
            sim,
            member,
            memory: Memory::default(),
            fault_kind,
        }
    }

    /// Runs both reconciliations until neither has anything to do.
    async fn settle(&mut self) {
        self.settle_checking(async |_| {}).await;
    }

    /// The same with a check after each pass for the members.
    async fn settle_checking(&mut self, check: impl AsyncFn(&Self)) {
        let mut idle_rounds = 0;
        for round in 0..400 {
            let members_outcome = self.sim.reconcile().await;
            check(self).await;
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

            let context = &self.sim.context;
            let key = (NAMESPACE, CLUSTER_NAME);
            let users_outcome = run_pass(context, &self.member, key, &mut self.memory).await;
            self.sim.world.lock().fault = None;

            let is_idle =
                |outcome| matches!(outcome, Some(PassOutcome::Resting | PassOutcome::Gone));
            idle_rounds = if is_idle(members_outcome) && is_idle(users_outcome.ok()) {
                idle_rounds + 1
            } else {
                0
            };
            if idle_rounds == 2 {
                assert_eq!(self.sim.world.lock().violations, Vec::<String>::new());
                return;
            }
        }
        panic!("{}", self.sim.world.lock().log.join("\n"));
    }

    /// Creates an object of the cluster, or replaces its spec.
    fn apply(&self, plural: &str, name: &str, mut spec: Value) {
        spec["cluster"] = json!(CLUSTER_NAME);
        let store = &mut self.sim.world.lock().store;
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        if store.create(plural, NAMESPACE, object).0 == 409 {
            store.change(plural, NAMESPACE, name, |object| object["spec"] = spec);
        }
    }

    fn change(&self, plural: &str, name: &str, change: impl FnOnce(&mut Value)) {
        let store = &mut self.sim.world.lock().store;
        store.change(plural, NAMESPACE, name, change);
    }

    fn delete(&self, plural: &str, name: &str) {
        let now = json!(self.sim.world.lock().store.now);
        self.change(plural, name, |object| {
            object["metadata"]["deletionTimestamp"] = now;
        });
    }

    fn set_password(&self, password: &str) {
        let data = json!({ "password": ByteString(password.into()) });
        let secret = json!({ "metadata": { "name": "own" } });
        let world = &self.sim.world;
        world.lock().store.create("secrets", NAMESPACE, secret);
        self.change("secrets", "own", |secret| secret["data"] = data);
    }

    fn set_auth(&self, auth: Value) {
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

    fn pod_uid(&self) -> Value {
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

    async fn change_etcd_directly(&self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.admin.change(&change).await.unwrap();
        }
    }

    async fn grants(&self) -> BTreeMap<String, Access> {
        let grants = self.admin.role("shop").await.unwrap().unwrap();
        let by_keys: BTreeMap<_, _> = grants
            .iter()
            .map(|(keys, access)| (keys.to_string(), access.unwrap()))
            .collect();
        assert_eq!(by_keys.len(), grants.len(), "{grants:?}");
        by_keys
    }
}

fn password_user() -> Value {
    json!({ "roles": ["shop"], "password": { "secretRef": { "name": "own" } } })
}

fn shop_role(access: &str) -> Value {
    json!({ "permissions": [{ "key": "/a", "access": "Read" }, { "prefix": "/a", "access": access }] })
}

impl AccessTest {
    async fn create_users_and_enable(&mut self) {
        let pod_uid = self.pod_uid();
        self.set_password("first sesame");
        self.apply("etcdusers", "billing", password_user());
        let analyst = json!({ "roles": ["shop"], "certificate": { "secretName": "analyst-tls" } });
        self.apply("etcdusers", "analyst", analyst);
        self.settle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "RoleMissing"
        );

        self.apply("etcdroles", "shop", shop_role("Write"));
        self.settle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "AuthenticationOff"
        );

        // While authentication is off, only the Secret's version shows the change.
        self.set_password("second sesame");
        self.settle().await;

        self.set_auth(json!({}));
        self.settle().await;
        assert!(self.admin.version().await.unwrap().enabled);
        assert!(self.can_log_in("billing", "second sesame").await);
        assert_eq!(
            self.condition_reason("etcdusers", "billing", "Ready"),
            "Applied"
        );
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.pod_uid(), pod_uid);

        let certificate = Certificate::read(&self.secret_file("analyst-tls", "tls.crt")).remove(0);
        assert_eq!(certificate.name, "analyst");
        let trusted = self.secret_file("db-client-tls", "ca.crt");
        assert_eq!(self.secret_file("analyst-tls", "ca.crt"), trusted);
        assert_eq!(certificate.issuer, Certificate::read(&trusted)[0].name);
    }

    /// Neither a new operator nor a new label of the Secret changes etcd.
    async fn assert_idle_changes_nothing(&mut self) {
        let version = self.admin.version().await;
        self.memory = Memory::default();
        self.change("secrets", "own", |secret| {
            secret["metadata"]["labels"] = json!({ "a": "b" });
        });
        self.settle().await;
        let changes = self.sim.world.lock().writes;
        self.settle().await;
        assert_eq!(self.sim.world.lock().writes, changes);
        assert_eq!(self.admin.version().await, version);
    }

    async fn rotate_and_correct_drift(&mut self) {
        self.set_password("third sesame");
        self.apply("etcdroles", "shop", shop_role("ReadWrite"));
        self.settle().await;
        assert!(self.can_log_in("billing", "third sesame").await);
        assert!(!self.can_log_in("billing", "second sesame").await);
        let grants = BTreeMap::from([
            ("the key /a".to_owned(), Access::Read),
            ("the keys from /a to /b".to_owned(), Access::ReadWrite),
        ]);
        assert_eq!(self.grants().await, grants);

        let key = vec![0];
        let end = vec![0];
        self.change_etcd_directly([
            Change::Permit("shop".into(), Keys { key, end }, Access::Write),
            Change::GrantRole("billing".into(), "root".into()),
            Change::SetPassword("billing".into(), Password("by hand".into())),
            Change::DeleteUser("analyst".into()),
        ])
        .await;
        self.change("secrets", "analyst-tls", |secret| {
            secret["data"]["tls.key"] = json!("");
        });

        // Passwords are compared again after two minutes.
        (0..25).for_each(|_| self.sim.world.lock().tick());
        self.settle().await;
        assert_eq!(self.grants().await, grants);
        for user in ["billing", "analyst"] {
            assert_eq!(self.roles_of(user).await.as_deref(), Some("shop"));
        }
        assert!(self.can_log_in("billing", "third sesame").await);
        assert!(
            self.secret_file("analyst-tls", "tls.key")
                .contains("PRIVATE KEY")
        );
    }

    async fn adopt_and_change_logins(&mut self) {
        let old = Some(Password("old".into()));
        self.change_etcd_directly([Change::AddUser("legacy".into(), old)])
            .await;
        self.apply("etcdusers", "legacy", json!({ "certificate": {} }));
        let twin = json!({ "username": "billing", "adopt": true, "certificate": {} });
        self.apply("etcdusers", "a-twin", twin);
        self.settle().await;
        assert_eq!(
            self.condition_reason("etcdusers", "legacy", "Ready"),
            "AlreadyExists"
        );
        assert_eq!(
            self.condition_reason("etcdusers", "a-twin", "Ready"),
            "NameTaken"
        );
        assert!(self.can_log_in("legacy", "old").await);

        self.delete("etcdusers", "a-twin");
        let adopted = json!({ "certificate": {}, "adopt": true, "deletionPolicy": "Retain" });
        self.apply("etcdusers", "legacy", adopted);
        self.apply("etcdusers", "analyst", password_user());
        self.settle().await;
        assert!(!self.can_log_in("legacy", "old").await);
        for user in ["billing", "analyst"] {
            assert!(self.can_log_in(user, "third sesame").await, "{user}");
            assert_eq!(self.roles_of(user).await.as_deref(), Some("shop"));
        }
        assert_eq!(self.object("secrets", "analyst-tls"), Value::Null);

        // An earlier comparison says nothing about a password that was discarded since.
        for (spec, logs_in) in [
            (json!({ "certificate": {} }), false),
            (password_user(), true),
        ] {
            self.apply("etcdusers", "billing", spec);
            self.settle().await;
            assert_eq!(self.can_log_in("billing", "third sesame").await, logs_in);
        }
    }

    async fn add_and_remove_an_issuer(&mut self) {
        let worker = json!({ "roles": ["shop"], "serviceAccount": { "name": "worker" } });
        self.apply("etcdusers", "worker", worker);
        self.set_auth(json!({ "serviceAccounts": {} }));
        self.settle().await;
        assert_eq!(self.roles_of(WORKER).await.as_deref(), Some("shop"));
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, ACCESS_READY),
            "AuthenticationEnabled"
        );
        let issuers = |test: &Self| {
            string_of(&test.object("configmaps", "db-access")["data"]["issuers.json"])
        };
        assert!(issuers(self).contains("db-client.prod.svc"));

        let pod_uid = self.pod_uid();
        self.set_auth(json!({ "serviceAccounts": { "audiences": ["other"] } }));
        self.settle().await;
        assert!(issuers(self).contains("other"));
        assert_eq!(self.pod_uid(), pod_uid);

        self.set_auth(Value::Null);
        self.settle().await;
        assert_eq!(self.object("configmaps", "db-access"), Value::Null);
        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, ACCESS_READY),
            ""
        );
        assert_eq!(
            self.condition_reason("etcdusers", "worker", "Ready"),
            "IssuerMissing"
        );
        assert!(self.admin.version().await.unwrap().enabled);
    }

    async fn delete_all(&mut self) {
        self.delete("etcdusers", "worker");
        self.delete("etcdusers", "legacy");
        self.delete("etcdroles", "shop");
        self.set_auth(json!({ "enabled": false }));
        self.settle().await;
        assert_eq!(self.roles_of(WORKER).await, None);
        assert_eq!(self.roles_of("legacy").await.as_deref(), Some(""));
        assert_eq!(self.admin.role("shop").await, Ok(None));
        assert!(!self.admin.version().await.unwrap().enabled);

        let objects = self.sim.world.lock().store.objects.clone();
        for ((plural, _, name), object) in objects {
            let has_password = object.to_string().contains("sesame");
            assert!(!has_password, "{plural} {name} shows a password");
        }

        self.sim.apply(&Action::DeleteCluster);
        self.delete("etcdusers", "billing");
        self.delete("etcdusers", "analyst");
        self.settle().await;
        let world = self.sim.world.lock();
        assert_eq!(world.store.all("etcdusers"), []);
        assert_eq!(world.store.all("etcdroles"), []);
    }
}

impl AccessTest {
    fn access_status(&self) -> AccessStatus {
        let cluster = self.sim.world.lock().cluster(CLUSTER_NAME).unwrap();
        cluster.status.unwrap().access.unwrap()
    }

    fn events(&self, reason: &str) -> Vec<String> {
        event_notes(&self.sim.world.lock(), reason)
    }

    /// Revokes access in each way, and restores the moment before that.
    async fn revoke_and_restore(&mut self) {
        self.apply("etcdroles", "audit", json!({}));
        for name in ["leaver", "returner"] {
            self.apply("etcdusers", name, password_user());
        }
        self.apply(
            "etcdusers",
            "kept",
            json!({ "certificate": {}, "deletionPolicy": "Retain" }),
        );
        self.settle().await;

        self.delete("etcdroles", "audit");
        for name in ["leaver", "returner", "kept"] {
            self.delete("etcdusers", name);
        }
        self.apply("etcdusers", "billing", json!({ "certificate": {} }));
        self.settle().await;

        // This name is no longer the operator's.
        self.change_etcd_directly([Change::AddUser("returner".into(), None)])
            .await;
        self.settle().await;
        assert_eq!(self.access_status().deleted_users, ["leaver"]);

        self.sim.apply(&REQUEST_RESTORE);
        while self.object("etcdrestores", "undo")["status"]["phase"] != "Starting" {
            assert!(self.sim.world.lock().tick < 1000);
            self.sim.reconcile().await;
        }

        let password = || Password("second sesame".into());
        self.change_etcd_directly([
            Change::AddUser("leaver".into(), Some(password())),
            Change::AddRole("audit".into()),
            Change::SetPassword("billing".into(), password()),
            Change::GrantRole("billing".into(), "shop".into()),
        ])
        .await;

        let is_served =
            |test: &Self| test.object("pods", "db-1-0")["metadata"]["labels"][SERVING] == "true";
        self.settle_checking(async |test| {
            if is_served(test) {
                assert_eq!(test.roles_of("leaver").await, None);
                assert_eq!(test.admin.role("audit").await, Ok(None));
                assert_eq!(test.roles_of("billing").await.as_deref(), Some(""));
                assert!(!test.can_log_in("billing", "second sesame").await);
            }
        })
        .await;
        assert!(is_served(self));

        assert_eq!(
            self.condition_reason("etcdclusters", CLUSTER_NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.access_status().undeclared_users, ["kept", "returner"]);

        self.change_etcd_directly([Change::DeleteUser("kept".into())])
            .await;
        self.settle().await;
        assert_eq!(self.access_status().undeclared_users, ["returner"]);
    }
}

#[test]
fn revoked_access_stays_revoked_after_restore() {
    for (kind, fault_kind) in [
        (Kind::Cairn, FaultKind::None),
        (Kind::Etcd, FaultKind::LoseResponse),
    ] {
        runtime().block_on(Box::pin(async {
            let mut spec = spec_with_backups(1);
            spec.tls.enabled = Some(true);
            let mut test = AccessTest::start_after(
                vec![(Action::CreateCluster(spec), Expect::Ready)],
                kind,
                fault_kind,
            )
            .await;
            Box::pin(test.create_users_and_enable()).await;
            Box::pin(test.revoke_and_restore()).await;
            if fault_kind == FaultKind::None {
                assert!(test.events("DeletedAgain")[0].contains("delete the user leaver"));
                assert!(test.events("UndeclaredUsers")[0].ends_with("kept, returner"));
            }
        }));
    }
}

#[test]
fn recreated_objects_adopt_restored_users() {
    runtime().block_on(Box::pin(async {
        let mut spec = spec_with_backups(1);
        spec.tls.enabled = Some(true);
        set_existing_backup_policy(&mut spec, ExistingBackupPolicy::Restore);
        let setup = vec![
            EXISTING_ARCHIVE,
            (Action::CreateCluster(spec), Expect::Ready),
        ];
        let mut test = AccessTest::start_after(setup, Kind::Cairn, FaultKind::None).await;
        let add = |name: &str| Change::AddUser(name.into(), Some(Password("old".into())));
        test.change_etcd_directly([
            add("billing"),
            add("legacy"),
            Change::AddRole("audit".into()),
        ])
        .await;

        Box::pin(test.create_users_and_enable()).await;
        test.apply("etcdroles", "audit", json!({}));
        test.settle().await;
        assert_eq!(
            test.condition_reason("etcdroles", "audit", "Ready"),
            "Applied"
        );
        assert!(!test.can_log_in("billing", "old").await);
        assert_eq!(test.access_status().undeclared_users, ["legacy"]);

        // Long after the restore, an existing user is no longer adopted without a request.
        test.sim.world.lock().tick += 1000;
        test.settle().await;
        test.apply("etcdusers", "legacy", json!({ "certificate": {} }));
        test.settle().await;
        assert_eq!(
            test.condition_reason("etcdusers", "legacy", "Ready"),
            "AlreadyExists"
        );
    }));
}

/// A real etcd stands for a server that is too old to report its clients.
#[tokio::test]
async fn client_list_of_real_member_omits_operator() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    for kind in [Kind::Cairn, Kind::Etcd] {
        let member = RealMember::start(kind, &World::new());
        let ca = &member.issuer;
        let hosts = BTreeSet::new();
        let issued =
            issue::sign(ca, "shop", &hosts, Use::Client, Timestamp::now(), LEAF_LIFE).unwrap();
        let config =
            ::tls::client_config(&ca.certificate.pem(), &issued.certificate, &issued.key).unwrap();
        let endpoint = Endpoint::from_static("http://127.0.0.1");
        let address = (ADDRESS.into(), member.port);
        let channel = connect_tls(endpoint, address, ADDRESS.try_into().unwrap(), config).await;
        let mut client = MaintenanceClient::new(channel.unwrap());
        client.status(StatusRequest::default()).await.unwrap();

        let etcd = member.grpc.for_cluster(&member.settings);
        let expected = contract::clients::Client {
            ca: ca.certificate.name.clone(),
            name: "shop".into(),
            address: ADDRESS.into(),
        };
        let expected = (kind == Kind::Cairn).then(|| vec![expected]);
        assert_eq!(etcd.fetch_clients(ADDRESS, TIMEOUT).await.ok(), expected);
    }
}

/// Runs all phases in order. Returns the permissions that the operator used.
fn run_all_phases(kind: Kind, fault_kind: FaultKind) -> BTreeSet<Permission> {
    runtime().block_on(Box::pin(async {
        let mut test = AccessTest::start(kind, fault_kind).await;
        Box::pin(test.create_users_and_enable()).await;
        Box::pin(test.assert_idle_changes_nothing()).await;
        Box::pin(test.rotate_and_correct_drift()).await;
        Box::pin(test.adopt_and_change_logins()).await;
        Box::pin(test.add_and_remove_an_issuer()).await;
        Box::pin(test.delete_all()).await;
        let world = test.sim.world.lock();
        world.used_permissions.clone()
    }))
}

/// The permissions that a run without faults uses, for the test of the chart's permissions.
pub fn used_permissions() -> BTreeSet<Permission> {
    run_all_phases(Kind::Cairn, FaultKind::None)
}

#[test]
fn users_converge_in_etcd_despite_lost_responses() {
    run_all_phases(Kind::Etcd, FaultKind::LoseResponse);
}

#[test]
fn users_converge_in_cairn_despite_failed_requests() {
    run_all_phases(Kind::Cairn, FaultKind::Refuse(500));
}
