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
};
use proto::etcdserverpb::{StatusRequest, maintenance_client::MaintenanceClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::model::{
    Do, End, NAME, Run, Scenario,
    api::Right,
    backups::{RESTORE_IT, USED_ARCHIVE, backed_up, events, on_existing_backup},
    plan, runtime, sized,
    world::{Fate, Fault, NAMESPACE, World, text},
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
        let (folder, now) = (tempfile::tempdir().unwrap(), Timestamp::now());
        let ca = issue::authority(Side::Client, now).unwrap();
        let issuer = Issuer::read(&ca.certificate, &ca.key).unwrap();
        let hosts = BTreeSet::from([ADDRESS.to_owned()]);
        let own = issue::sign(&issuer, "m", &hosts, Use::Member, now, LEAF_LIFE);
        let own = own.unwrap();
        let mut flags = ["--client-cert-auth", "--bcrypt-cost=4"]
            .map(str::to_owned)
            .to_vec();
        for (flag, content) in [
            ("cert-file", own.certificate),
            ("key-file", own.key),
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

/// A connection that has the model's cluster ID and its faults.
struct ModelSession(GrpcSession, Arc<Mutex<World>>);

impl Connect for RealMember {
    type Session = ModelSession;

    async fn connect(&self, _: &ConnectionSettings, _: &str) -> Result<ModelSession, String> {
        Ok(ModelSession(self.session().await, self.world.clone()))
    }
}

impl Session for ModelSession {
    async fn version(&self) -> Result<Version, String> {
        let cluster = self.1.lock().cluster(NAME).unwrap();
        let id = cluster.status.unwrap().cluster_id.unwrap();
        Ok(Version {
            cluster_id: u64::from_str_radix(&id, 16).unwrap(),
            ..self.0.version().await?
        })
    }

    async fn names(&self) -> Result<AllNames, String> {
        self.0.names().await
    }

    async fn user(&self, name: &str) -> Result<Option<Vec<String>>, String> {
        self.0.user(name).await
    }

    async fn role(&self, name: &str) -> Result<Option<Grants>, String> {
        self.0.role(name).await
    }

    async fn check_password(&self, user: &str, own: &Password) -> Result<PasswordCheck, String> {
        self.0.check_password(user, own).await
    }

    async fn change(&self, change: &Change) -> Result<(), String> {
        let fate = self.1.lock().register_call(true, &change.to_string());
        if let Fate::Refuse(_) = fate {
            return Err("injected".to_owned());
        }
        if *change == Change::Enable {
            let client = self.0.user("analyst").await?;
            assert!(client.is_some_and(|roles| !roles.is_empty()), "too early");
        }
        let done = self.0.change(change).await;
        // The operator asks for nothing that etcd refuses.
        assert_eq!(done, Ok(()), "{change}");
        match fate {
            Fate::Normal => Ok(()),
            _ => Err("the connection broke".to_owned()),
        }
    }
}

struct Life {
    run: Run,
    member: RealMember,
    admin: GrpcSession,
    memory: Memory,
    /// What happens to one of the calls of most passes. The operator then also loses its memory.
    fate: Fate,
}

impl Life {
    async fn begin(kind: Kind, fate: Fate) -> Self {
        let mut spec = sized(1);
        spec.tls.enabled = Some(true);
        Self::after(vec![(Do::Create(spec), End::Ready)], kind, fate).await
    }

    async fn after(beginning: Scenario, kind: Kind, fate: Fate) -> Self {
        let mut run = Run::new(plan);
        run.live(&beginning).await;
        // A paused clock would end each call to the real member.
        tokio::time::resume();
        let member = RealMember::start(kind, &run.world);
        Self {
            admin: member.session().await,
            run,
            member,
            memory: Memory::default(),
            fate,
        }
    }

    /// Runs both reconciliations until neither has anything to do.
    async fn settle(&mut self) {
        self.settle_checking(async |_| {}).await;
    }

    /// The same with a check after each pass for the members.
    async fn settle_checking(&mut self, check: impl AsyncFn(&Self)) {
        let mut rested = 0;
        for round in 0..400 {
            let members = self.run.pass().await;
            check(self).await;
            let has_fault = self.fate != Fate::Normal && round % 4 != 3;
            if has_fault {
                let mut world = self.run.world.lock();
                world.fault = Some(Fault {
                    at: world.changes + 1 + round % 5,
                    changes: true,
                    fate: self.fate,
                });
                self.memory = Memory::default();
            }
            let (context, key) = (&self.run.context, (NAMESPACE, NAME));
            let users = run_pass(context, &self.member, key, &mut self.memory).await;
            self.run.world.lock().fault = None;
            let rests = |passed| matches!(passed, Some(PassOutcome::Resting | PassOutcome::Gone));
            rested = if rests(members) && rests(users.ok()) {
                rested + 1
            } else {
                0
            };
            if rested == 2 {
                assert_eq!(self.run.world.lock().broken, Vec::<String>::new());
                return;
            }
        }
        panic!("{}", self.run.world.lock().log.join("\n"));
    }

    /// Creates an object of the cluster, or replaces its spec.
    fn apply(&self, plural: &str, name: &str, mut spec: Value) {
        spec["cluster"] = json!(NAME);
        let store = &mut self.run.world.lock().store;
        let object = json!({ "metadata": { "name": name }, "spec": spec });
        if store.create(plural, NAMESPACE, object).0 == 409 {
            store.change(plural, NAMESPACE, name, |object| object["spec"] = spec);
        }
    }

    fn change(&self, plural: &str, name: &str, change: impl FnOnce(&mut Value)) {
        let store = &mut self.run.world.lock().store;
        store.change(plural, NAMESPACE, name, change);
    }

    fn delete(&self, plural: &str, name: &str) {
        let now = json!(self.run.world.lock().store.now);
        self.change(plural, name, |object| {
            object["metadata"]["deletionTimestamp"] = now;
        });
    }

    fn set_password(&self, password: &str) {
        let data = json!({ "password": ByteString(password.into()) });
        let secret = json!({ "metadata": { "name": "own" } });
        let world = &self.run.world;
        world.lock().store.create("secrets", NAMESPACE, secret);
        self.change("secrets", "own", |secret| secret["data"] = data);
    }

    fn set_auth(&self, auth: Value) {
        self.change("etcdclusters", NAME, |own| own["spec"]["auth"] = auth);
    }

    fn object(&self, plural: &str, name: &str) -> Value {
        let world = self.run.world.lock();
        let object = world.store.get(plural, NAMESPACE, name);
        object.map_or(Value::Null, |object| (**object).clone())
    }

    fn reason(&self, plural: &str, name: &str, condition: &str) -> String {
        let object = self.object(plural, name);
        let mut all = object["status"]["conditions"].as_array().unwrap().iter();
        let found = all.find(|found| found["type"] == condition);
        found.map_or(String::new(), |found| text(&found["reason"]))
    }

    fn file(&self, secret: &str, name: &str) -> String {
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

    async fn logs_in(&self, user: &str, password: &str) -> bool {
        let password = Password(password.into());
        let check = self.admin.check_password(user, &password).await;
        check.unwrap() == PasswordCheck::Matches
    }

    async fn by_hand(&self, changes: impl IntoIterator<Item = Change>) {
        for change in changes {
            self.admin.change(&change).await.unwrap();
        }
    }

    async fn grants(&self) -> BTreeMap<String, Access> {
        let grants = self.admin.role("shop").await.unwrap().unwrap();
        let named = grants.iter();
        let named = named.map(|(keys, access)| (keys.to_string(), access.unwrap()));
        let named: BTreeMap<_, _> = named.collect();
        assert_eq!(named.len(), grants.len(), "{grants:?}");
        named
    }
}

fn password_user() -> Value {
    json!({ "roles": ["shop"], "password": { "secretRef": { "name": "own" } } })
}

fn shop(access: &str) -> Value {
    json!({ "permissions": [{ "key": "/a", "access": "Read" }, { "prefix": "/a", "access": access }] })
}

impl Life {
    async fn create_users_and_enable(&mut self) {
        let pod = self.pod_uid();
        self.set_password("first sesame");
        self.apply("etcdusers", "billing", password_user());
        let analyst = json!({ "roles": ["shop"], "certificate": { "secretName": "analyst-tls" } });
        self.apply("etcdusers", "analyst", analyst);
        self.settle().await;
        assert_eq!(self.reason("etcdusers", "billing", "Ready"), "RoleMissing");
        self.apply("etcdroles", "shop", shop("Write"));
        self.settle().await;
        assert_eq!(
            self.reason("etcdusers", "billing", "Ready"),
            "AuthenticationOff"
        );
        // While authentication is off, only the Secret's version shows the change.
        self.set_password("second sesame");
        self.settle().await;
        self.set_auth(json!({}));
        self.settle().await;
        assert!(self.admin.version().await.unwrap().enabled);
        assert!(self.logs_in("billing", "second sesame").await);
        assert_eq!(self.reason("etcdusers", "billing", "Ready"), "Applied");
        assert_eq!(
            self.reason("etcdclusters", NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.pod_uid(), pod);
        let own = Certificate::read(&self.file("analyst-tls", "tls.crt")).remove(0);
        assert_eq!(own.name, "analyst");
        let trusted = self.file("db-client-tls", "ca.crt");
        assert_eq!(self.file("analyst-tls", "ca.crt"), trusted);
        assert_eq!(own.issuer, Certificate::read(&trusted)[0].name);
    }

    /// Neither a new operator nor a new label of the Secret changes etcd.
    async fn rest(&mut self) {
        let version = self.admin.version().await;
        self.memory = Memory::default();
        self.change("secrets", "own", |secret| {
            secret["metadata"]["labels"] = json!({ "a": "b" });
        });
        self.settle().await;
        let changes = self.run.world.lock().changes;
        self.settle().await;
        assert_eq!(self.run.world.lock().changes, changes);
        assert_eq!(self.admin.version().await, version);
    }

    async fn rotate_and_correct_drift(&mut self) {
        self.set_password("third sesame");
        self.apply("etcdroles", "shop", shop("ReadWrite"));
        self.settle().await;
        assert!(self.logs_in("billing", "third sesame").await);
        assert!(!self.logs_in("billing", "second sesame").await);
        let grants = BTreeMap::from([
            ("the key /a".to_owned(), Access::Read),
            ("the keys from /a to /b".to_owned(), Access::ReadWrite),
        ]);
        assert_eq!(self.grants().await, grants);
        let (key, end) = (vec![0], vec![0]);
        self.by_hand([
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
        (0..25).for_each(|_| self.run.world.lock().tick());
        self.settle().await;
        assert_eq!(self.grants().await, grants);
        for user in ["billing", "analyst"] {
            assert_eq!(self.roles_of(user).await.as_deref(), Some("shop"));
        }
        assert!(self.logs_in("billing", "third sesame").await);
        assert!(self.file("analyst-tls", "tls.key").contains("PRIVATE KEY"));
    }

    async fn adopt_and_change_logins(&mut self) {
        let old = Some(Password("old".into()));
        self.by_hand([Change::AddUser("legacy".into(), old)]).await;
        self.apply("etcdusers", "legacy", json!({ "certificate": {} }));
        let twin = json!({ "username": "billing", "adopt": true, "certificate": {} });
        self.apply("etcdusers", "a-twin", twin);
        self.settle().await;
        assert_eq!(self.reason("etcdusers", "legacy", "Ready"), "AlreadyExists");
        assert_eq!(self.reason("etcdusers", "a-twin", "Ready"), "NameTaken");
        assert!(self.logs_in("legacy", "old").await);
        self.delete("etcdusers", "a-twin");
        let adopted = json!({ "certificate": {}, "adopt": true, "deletionPolicy": "Retain" });
        self.apply("etcdusers", "legacy", adopted);
        self.apply("etcdusers", "analyst", password_user());
        self.settle().await;
        assert!(!self.logs_in("legacy", "old").await);
        for user in ["billing", "analyst"] {
            assert!(self.logs_in(user, "third sesame").await, "{user}");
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
            assert_eq!(self.logs_in("billing", "third sesame").await, logs_in);
        }
    }

    async fn add_and_remove_an_issuer(&mut self) {
        let worker = json!({ "roles": ["shop"], "serviceAccount": { "name": "worker" } });
        self.apply("etcdusers", "worker", worker);
        self.set_auth(json!({ "serviceAccounts": {} }));
        self.settle().await;
        assert_eq!(self.roles_of(WORKER).await.as_deref(), Some("shop"));
        assert_eq!(
            self.reason("etcdclusters", NAME, ACCESS_READY),
            "AuthenticationEnabled"
        );
        let issuers =
            |life: &Self| text(&life.object("configmaps", "db-access")["data"]["issuers.json"]);
        assert!(issuers(self).contains("db-client.prod.svc"));
        let pod = self.pod_uid();
        self.set_auth(json!({ "serviceAccounts": { "audiences": ["other"] } }));
        self.settle().await;
        assert!(issuers(self).contains("other"));
        assert_eq!(self.pod_uid(), pod);
        self.set_auth(Value::Null);
        self.settle().await;
        assert_eq!(self.object("configmaps", "db-access"), Value::Null);
        assert_eq!(self.reason("etcdclusters", NAME, ACCESS_READY), "");
        assert_eq!(self.reason("etcdusers", "worker", "Ready"), "IssuerMissing");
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
        let others = self.run.world.lock().store.objects.clone();
        for ((plural, _, name), object) in others {
            let shows = object.to_string().contains("sesame");
            assert!(!shows, "{plural} {name} shows a password");
        }
        self.run.act(&Do::Delete);
        self.delete("etcdusers", "billing");
        self.delete("etcdusers", "analyst");
        self.settle().await;
        let world = self.run.world.lock();
        assert_eq!(world.store.all("etcdusers"), []);
        assert_eq!(world.store.all("etcdroles"), []);
    }
}

impl Life {
    fn access_status(&self) -> AccessStatus {
        let cluster = self.run.world.lock().cluster(NAME).unwrap();
        cluster.status.unwrap().access.unwrap()
    }

    fn events(&self, reason: &str) -> Vec<String> {
        events(&self.run.world.lock(), reason)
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
        self.by_hand([Change::AddUser("returner".into(), None)])
            .await;
        self.settle().await;
        assert_eq!(self.access_status().deleted_users, ["leaver"]);

        self.run.act(&RESTORE_IT);
        while self.object("etcdrestores", "undo")["status"]["phase"] != "Starting" {
            assert!(self.run.world.lock().tick < 1000);
            self.run.pass().await;
        }
        let password = || Password("second sesame".into());
        self.by_hand([
            Change::AddUser("leaver".into(), Some(password())),
            Change::AddRole("audit".into()),
            Change::SetPassword("billing".into(), password()),
            Change::GrantRole("billing".into(), "shop".into()),
        ])
        .await;
        let is_served =
            |life: &Self| life.object("pods", "db-1-0")["metadata"]["labels"][SERVING] == "true";
        self.settle_checking(async |life| {
            if is_served(life) {
                assert_eq!(life.roles_of("leaver").await, None);
                assert_eq!(life.admin.role("audit").await, Ok(None));
                assert_eq!(life.roles_of("billing").await.as_deref(), Some(""));
                assert!(!life.logs_in("billing", "second sesame").await);
            }
        })
        .await;
        assert!(is_served(self));
        assert_eq!(
            self.reason("etcdclusters", NAME, "Ready"),
            "AllMembersReady"
        );
        assert_eq!(self.access_status().undeclared_users, ["kept", "returner"]);
        self.by_hand([Change::DeleteUser("kept".into())]).await;
        self.settle().await;
        assert_eq!(self.access_status().undeclared_users, ["returner"]);
    }
}

#[test]
fn revoked_access_is_gone_before_clients_reach_a_restored_cluster() {
    for (kind, fate) in [(Kind::Cairn, Fate::Normal), (Kind::Etcd, Fate::LoseAnswer)] {
        runtime().block_on(Box::pin(async {
            let mut spec = backed_up(1);
            spec.tls.enabled = Some(true);
            let mut life = Life::after(vec![(Do::Create(spec), End::Ready)], kind, fate).await;
            Box::pin(life.create_users_and_enable()).await;
            Box::pin(life.revoke_and_restore()).await;
            if fate == Fate::Normal {
                assert!(life.events("DeletedAgain")[0].contains("delete the user leaver"));
                assert!(life.events("UndeclaredUsers")[0].ends_with("kept, returner"));
            }
        }));
    }
}

#[test]
fn recreated_objects_take_over_the_users_of_a_backup() {
    runtime().block_on(Box::pin(async {
        let mut spec = backed_up(1);
        spec.tls.enabled = Some(true);
        on_existing_backup(&mut spec, ExistingBackupPolicy::Restore);
        let beginning = vec![USED_ARCHIVE, (Do::Create(spec), End::Ready)];
        let mut life = Life::after(beginning, Kind::Cairn, Fate::Normal).await;
        let add = |name: &str| Change::AddUser(name.into(), Some(Password("old".into())));
        life.by_hand([
            add("billing"),
            add("legacy"),
            Change::AddRole("audit".into()),
        ])
        .await;

        Box::pin(life.create_users_and_enable()).await;
        life.apply("etcdroles", "audit", json!({}));
        life.settle().await;
        assert_eq!(life.reason("etcdroles", "audit", "Ready"), "Applied");
        assert!(!life.logs_in("billing", "old").await);
        assert_eq!(life.access_status().undeclared_users, ["legacy"]);

        life.run.world.lock().tick += 1000;
        life.settle().await;
        life.apply("etcdusers", "legacy", json!({ "certificate": {} }));
        life.settle().await;
        assert_eq!(life.reason("etcdusers", "legacy", "Ready"), "AlreadyExists");
    }));
}

/// A real etcd stands for a server that is too old to report its clients.
#[tokio::test]
async fn the_operator_reads_the_clients_of_a_real_member_without_itself() {
    const LIMIT: Duration = Duration::from_secs(60);
    for kind in [Kind::Cairn, Kind::Etcd] {
        let member = RealMember::start(kind, &World::new());
        let (ca, hosts) = (&member.issuer, BTreeSet::new());
        let own =
            issue::sign(ca, "shop", &hosts, Use::Client, Timestamp::now(), LEAF_LIFE).unwrap();
        let config =
            ::tls::client_config(&ca.certificate.pem(), &own.certificate, &own.key).unwrap();
        let (endpoint, address) = (
            Endpoint::from_static("http://127.0.0.1"),
            (ADDRESS.into(), member.port),
        );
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
        assert_eq!(etcd.fetch_clients(ADDRESS, LIMIT).await.ok(), expected);
    }
}

/// Plays all of it. Returns the permissions that the operator used.
fn live(kind: Kind, fate: Fate) -> BTreeSet<Right> {
    runtime().block_on(Box::pin(async {
        let mut life = Life::begin(kind, fate).await;
        Box::pin(life.create_users_and_enable()).await;
        Box::pin(life.rest()).await;
        Box::pin(life.rotate_and_correct_drift()).await;
        Box::pin(life.adopt_and_change_logins()).await;
        Box::pin(life.add_and_remove_an_issuer()).await;
        Box::pin(life.delete_all()).await;
        let world = life.run.world.lock();
        world.used.clone()
    }))
}

/// The life without faults on Cairn. The test of the chart's permissions runs it.
pub fn used_rights() -> BTreeSet<Right> {
    live(Kind::Cairn, Fate::Normal)
}

#[test]
fn users_follow_their_objects_in_etcd_although_responses_are_lost() {
    live(Kind::Etcd, Fate::LoseAnswer);
}

#[test]
fn users_follow_their_objects_in_cairn_although_requests_fail() {
    live(Kind::Cairn, Fate::Refuse(500));
}
