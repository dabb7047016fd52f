//! Truth tables of the planners for users, roles and `spec.auth`.

use std::collections::{BTreeMap, BTreeSet};

use crds::{EtcdRole, EtcdUser, status::AccessStatus, users::Access};
use jiff::{SignedDuration, Timestamp};
use mtls::issue::{self, Use};
use planner::{
    access::{
        plan::{
            Action, Cluster, Decision, Managed, ObservedAccess, ObservedPassword, ObservedSecret,
            Signer, plan_role, plan_user,
        },
        restored::{repeated_deletions, status_before_changes},
        settings::{
            KubernetesIssuer, ObservedConfigMap, ObservedPod, ObservedSettings, SettingsPlan, Step,
        },
        store::{AllNames, Change, Keys, Password, PasswordCheck, Store, Version},
    },
    message::ConditionReason,
    names::{ACCESS_FINALIZER, Names, Side},
    observed::pod::INVALID_FLAGS,
    pki::{Certificate, Issuer, LEAF_LIFE},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{picture::healthy_cluster, settled};

const KEYS: &str = r#"{"keys":[{"kty":"RSA"}]}"#;

fn now() -> Timestamp {
    "2026-06-01T00:00:00Z".parse().unwrap()
}

/// A cluster with TLS and authentication, whose etcd has the role `shop`.
fn cluster(auth: Value) -> Cluster {
    Cluster {
        names: Names {
            namespace: "prod".into(),
            cluster: "db".into(),
            uid: "u".into(),
            identity: "u".into(),
            secure: true,
            accepts_tls_and_plaintext: false,
        },
        spec: serde_json::from_value(json!({ "auth": auth })).unwrap(),
        operator: "root".into(),
        signer: None,
        access: None,
        created_from_backup_at: None,
        store: Ok(Store {
            version: Version {
                enabled: true,
                ..Version::default()
            },
            users: BTreeMap::new(),
            roles: [("shop".to_owned(), Some(Vec::new()))].into(),
            names: None,
        }),
    }
}

fn merge(into: &mut Value, more: Value) {
    match more {
        Value::Object(fields) if into.is_object() => {
            for (name, field) in fields {
                merge(&mut into[name], field);
            }
        }
        other => *into = other,
    }
}

/// An object `app` that manages the name `app`, with these fields changed.
fn object<K: DeserializeOwned>(more: Value) -> K {
    let mut object = json!({
        "metadata": { "name": "app", "uid": "app", "generation": 1, "finalizers": [ACCESS_FINALIZER],
                      "creationTimestamp": "2026-01-02T00:00:00Z" },
        "spec": { "cluster": "db" },
        "status": { "name": "app" },
    });
    merge(&mut object, more);
    serde_json::from_value(object).unwrap()
}

/// The user `app` with the role `shop` and a certificate of its own, at rest unless `more` changes it.
fn with_user(more: Value) -> ObservedAccess {
    let mut user = json!({ "spec": { "roles": ["shop"], "certificate": {} }, "status": { "login": "Certificate" } });
    merge(&mut user, more);
    let mut seen = ObservedAccess {
        now: now(),
        cluster: Some(cluster(json!({}))),
        roles: Vec::new(),
        users: vec![object(user)],
        passwords: BTreeMap::new(),
        secrets: BTreeMap::new(),
    };
    let roles = Some(vec!["shop".to_owned()]);
    store(&mut seen).users.insert("app".into(), roles);
    seen
}

fn own(seen: &mut ObservedAccess) -> &mut Cluster {
    seen.cluster.as_mut().unwrap()
}

fn store(seen: &mut ObservedAccess) -> &mut Store {
    own(seen).store.as_mut().unwrap()
}

fn go_down(seen: &mut ObservedAccess) {
    own(seen).store = Err(ConditionReason::new("ClusterUnavailable", "down"));
}

/// The action in words, or the reason of `Ready` if there is none.
fn summary<K: Managed>(decision: &Decision<K>) -> String {
    match &decision.action {
        Action::Rest => {
            let ready = decision.object.common().unwrap().conditions.first();
            ready.map_or(String::new(), |ready| ready.reason.clone())
        }
        Action::Change { changes, then } if changes.is_empty() => {
            format!("record {:?}", then.recorded_name())
        }
        Action::Change { changes, .. } => words(changes),
        Action::Certify { secret, .. } => format!("certify {secret}"),
        Action::DeleteSecret(secret, _) => format!("delete {secret}"),
        finalizer => format!("{finalizer:?}"),
    }
}

fn words(changes: &[Change]) -> String {
    let changes: Vec<String> = changes.iter().map(Change::to_string).collect();
    changes.join("; ")
}

fn first_user(seen: &ObservedAccess) -> String {
    summary(&plan_user(seen, &seen.users[0]))
}

type Edit = fn(&mut ObservedAccess);

#[test]
fn a_name_is_finalized_recorded_and_released_in_order() {
    let same: Edit = |_| {};
    let absent: Edit = |seen| store(seen).users.clear();
    let gone: Edit = |seen| seen.cluster = None;
    let operator: Edit = |seen| own(seen).operator = "app".into();
    let new = || json!({ "metadata": { "finalizers": [] }, "status": { "name": null } });
    let unrecorded = |spec: Value| json!({ "spec": spec, "status": { "name": null } });
    let deleted = |mut more: Value| {
        let deleting = json!({ "metadata": { "deletionTimestamp": now().to_string() } });
        merge(&mut more, deleting);
        more
    };
    let retain = || json!({ "spec": { "deletionPolicy": "Retain" } });
    let renamed = |policy: &str| json!({ "spec": { "username": "b", "deletionPolicy": policy } });
    let root = || json!({ "username": "root", "adopt": true });
    let account = json!({ "certificate": null, "serviceAccount": { "name": "a" } });
    for (user, edit, expected) in [
        (json!({}), same, "Applied"),
        (new(), absent, "AddFinalizer"),
        (new(), same, "AlreadyExists"),
        (new(), go_down, "ClusterUnavailable"),
        (new(), gone, "ClusterMissing"),
        (unrecorded(json!({})), absent, r#"record Some("app")"#),
        (unrecorded(json!({})), same, "AlreadyExists"),
        (
            unrecorded(json!({ "adopt": true })),
            same,
            r#"record Some("app")"#,
        ),
        (unrecorded(root()), same, "NameReserved"),
        (unrecorded(account), same, "IssuerMissing"),
        (json!({}), operator, "NameReserved"),
        (
            json!({}),
            absent,
            "create the user app; grant the role shop to the user app",
        ),
        (renamed("Delete"), same, "delete the user app"),
        (renamed("Retain"), same, "record None"),
        (deleted(json!({})), same, "delete the user app"),
        (deleted(json!({})), absent, "RemoveFinalizer"),
        (deleted(json!({})), gone, "RemoveFinalizer"),
        (deleted(json!({})), operator, "RemoveFinalizer"),
        (deleted(json!({})), go_down, "ClusterUnavailable"),
        (deleted(retain()), go_down, "RemoveFinalizer"),
        (deleted(retain()), same, "RemoveFinalizer"),
        (deleted(unrecorded(json!({}))), same, "RemoveFinalizer"),
        (deleted(new()), same, ""),
    ] {
        let mut seen = with_user(user.clone());
        edit(&mut seen);
        assert_eq!(first_user(&seen), expected, "{user}");
    }
}

#[test]
fn a_deleted_name_is_recorded_first_and_deleted_again_only_after_a_restore() {
    let deleting = |policy: &str| {
        let metadata = json!({ "deletionTimestamp": now().to_string() });
        Some(json!({ "metadata": metadata, "spec": { "deletionPolicy": policy } }))
    };
    let (same, restored) = ("0", "1");
    // The object, whether the name is recorded, the cluster ID in the status, whether etcd has the user; and what follows.
    for (user, recorded, applied, exists, (stays, deletes)) in [
        (deleting("Delete"), false, same, true, (true, false)),
        (deleting("Delete"), false, same, false, (true, false)),
        (deleting("Retain"), true, same, true, (false, false)),
        (
            Some(json!({ "spec": { "username": "b" } })),
            false,
            same,
            true,
            (true, false),
        ),
        (Some(json!({})), true, restored, true, (false, false)),
        (None, true, same, false, (true, false)),
        (None, true, same, true, (false, false)),
        (None, true, restored, true, (true, true)),
        (None, true, restored, false, (true, false)),
        (None, false, restored, true, (false, false)),
    ] {
        let mut seen = with_user(user.clone().unwrap_or(json!({})));
        seen.users.retain(|_| user.is_some());
        store(&mut seen).names = Some(AllNames {
            users: exists.then(|| "app".to_owned()).into_iter().collect(),
            ..AllNames::default()
        });
        own(&mut seen).access = Some(AccessStatus {
            cluster_id: Some(applied.into()),
            deleted_users: recorded.then(|| "app".to_owned()).into_iter().collect(),
            ..AccessStatus::default()
        });
        let status = status_before_changes(&seen, seen.cluster.as_ref().unwrap());
        own(&mut seen).access.clone_from(&status);
        let deletions = repeated_deletions(&seen, seen.cluster.as_ref().unwrap());
        assert_eq!(
            (
                !status.unwrap().deleted_users.is_empty(),
                !deletions.is_empty()
            ),
            (stays, deletes),
            "{user:?} {recorded} {applied} {exists}"
        );
    }
}

/// A list that changed in each pass would keep all of these objects from being deleted.
#[test]
fn more_deletions_than_the_status_holds_come_to_rest() {
    let mut seen = with_user(json!({}));
    let deleted = |name: String| {
        let metadata = json!({ "name": name, "deletionTimestamp": now().to_string() });
        object(json!({ "metadata": metadata, "status": { "name": name } }))
    };
    seen.users = (0..600)
        .map(|number| deleted(format!("u{number}")))
        .collect();
    own(&mut seen).access = Some(AccessStatus {
        deleted_users: vec!["earlier".into()],
        ..AccessStatus::default()
    });
    let first = status_before_changes(&seen, seen.cluster.as_ref().unwrap());
    own(&mut seen).access.clone_from(&first);
    assert_eq!(
        status_before_changes(&seen, seen.cluster.as_ref().unwrap()),
        first
    );
    assert_eq!(first.unwrap().deleted_users.len(), 500);
}

#[test]
fn of_two_objects_only_one_changes_a_name() {
    let other = |created: &str, recorded: Option<&str>| -> EtcdUser {
        object(json!({
            "metadata": { "name": "other", "creationTimestamp": format!("2026-01-{created}T00:00:00Z") },
            "spec": { "username": "app", "adopt": true, "certificate": {} },
            "status": { "name": recorded },
        }))
    };
    let adopting = || json!({ "spec": { "adopt": true }, "status": { "name": null } });
    let deleted = json!({ "metadata": { "deletionTimestamp": now().to_string() } });
    for (user, other, expected) in [
        (json!({}), other("01", None), "Applied"),
        (adopting(), other("03", Some("app")), "NameTaken"),
        (adopting(), other("01", None), "NameTaken"),
        (adopting(), other("03", None), r#"record Some("app")"#),
        // Both have the record, as after a restore of objects with their status.
        (json!({}), other("01", Some("app")), "record None"),
        (deleted, other("01", Some("app")), "RemoveFinalizer"),
    ] {
        let mut seen = with_user(user.clone());
        seen.users.push(other);
        assert_eq!(first_user(&seen), expected, "{user}");
    }
}

#[test]
fn a_password_is_written_only_when_it_differs() {
    use PasswordCheck::{Differs, Impossible, Matches};
    let set = "set the password of the user app";
    let recreate = "delete the user app; create the user app; grant the role shop to the user app";
    let user = |login: Option<&str>, version: &str| {
        json!({
            "spec": { "certificate": null, "password": { "secretRef": { "name": "own" } } },
            "status": { "login": login, "passwordVersion": version },
        })
    };
    for (login, recorded, check, expected) in [
        (Some("Password"), "1", Some(Matches), "Applied"),
        (Some("Password"), "2", Some(Differs), set),
        (None, "", Some(Impossible), recreate),
        (Some("Password"), "2", None, "Applied"),
        (Some("Password"), "1", None, set),
        (Some("Certificate"), "", None, recreate),
    ] {
        let mut seen = with_user(user(login, recorded));
        let password = ObservedPassword {
            password: Password("sesame".into()),
            version: "2".into(),
            check,
        };
        seen.passwords.insert("app".into(), Ok(password));
        let decision = plan_user(&seen, &seen.users[0]);
        assert_eq!(
            summary(&decision),
            expected,
            "{login:?} {recorded} {check:?}"
        );
        assert!(!format!("{decision:?}").contains("sesame"));
        // The version is recorded only once etcd has the password.
        let version = decision.object.status.unwrap().password_version.unwrap();
        assert_eq!(version, if expected == "Applied" { "2" } else { recorded });
        own(&mut seen).names.secure = false;
        assert_eq!(first_user(&seen), "TLSRequired");
    }
    // Without its Secret a user is not created, but an existing one loses roles.
    let mut seen = with_user(user(Some("Password"), "1"));
    assert_eq!(first_user(&seen), "SecretMissing");
    seen.users[0].spec.roles.clear();
    assert_eq!(first_user(&seen), "revoke the role shop from the user app");
    store(&mut seen).users.clear();
    assert_eq!(first_user(&seen), "SecretMissing");
    for login in [json!("Password"), Value::Null] {
        let seen = with_user(json!({ "status": { "login": login } }));
        assert_eq!(first_user(&seen), "discard any password of the user app");
    }
}

#[test]
fn a_user_for_tokens_never_has_a_password() {
    let token =
        json!({ "certificate": null, "roles": [], "token": { "issuer": "id", "claim": "pp" } });
    let issuer =
        json!({ "name": "id", "url": "https://id.test", "audiences": ["b"], "userPrefix": "a" });
    for (login, expected) in [
        (Some("Token"), "revoke the role shop from the user app"),
        (
            Some("Certificate"),
            "delete the user app; create the user app",
        ),
        (None, "delete the user app; create the user app"),
    ] {
        let mut seen = with_user(json!({ "spec": token, "status": { "login": login } }));
        own(&mut seen).spec = cluster(json!({ "issuers": [issuer] })).spec;
        assert_eq!(first_user(&seen), expected, "{login:?}");
    }
}

#[test]
fn a_certificate_follows_the_ca_the_name_and_the_time() {
    let new_ca = || {
        let ca = issue::authority(Side::Client, now()).unwrap();
        Issuer::read(&ca.certificate, &ca.key).unwrap()
    };
    let (ca, other) = (new_ca(), new_ca());
    let secret = |issuer: &Issuer, name: &str, owner: &str, trusted: &str| {
        let own = issue::sign(
            issuer,
            name,
            &BTreeSet::new(),
            Use::Client,
            now(),
            LEAF_LIFE,
        );
        Some(ObservedSecret {
            owners: vec![owner.to_owned()],
            certificate: Certificate::read(&own.unwrap().certificate).pop(),
            trusted: trusted.to_owned(),
            ..ObservedSecret::default()
        })
    };
    let good = || secret(&ca, "app", "app", "bundle");
    let same: Edit = |_| {};
    let late: Edit = |seen| seen.now += SignedDuration::from_hours(61 * 24);
    let external: Edit = |seen| own(seen).signer = None;
    for (name, found, edit, expected) in [
        ("own", good(), same, "Applied"),
        ("own", None, same, "certify own"),
        ("own", None, go_down, "certify own"),
        ("own", good(), late, "certify own"),
        (
            "own",
            secret(&other, "app", "app", "bundle"),
            same,
            "certify own",
        ),
        (
            "own",
            secret(&ca, "before", "app", "bundle"),
            same,
            "certify own",
        ),
        (
            "own",
            secret(&ca, "app", "app", "older"),
            same,
            "certify own",
        ),
        (
            "own",
            secret(&ca, "app", "other", "bundle"),
            same,
            "SecretTaken",
        ),
        ("own", None, external, "NoSigningCA"),
        ("db-7-tls", None, same, "SecretTaken"),
        ("next", good(), same, "delete own"),
        (
            "next",
            secret(&ca, "app", "other", "bundle"),
            same,
            "certify next",
        ),
    ] {
        let mut seen = with_user(json!({
            "spec": { "certificate": { "secretName": name } },
            "status": { "certificateSecret": "own" },
        }));
        own(&mut seen).signer = Some(Signer {
            issuer: ca.clone(),
            trusted: "bundle".into(),
        });
        seen.secrets
            .extend(found.map(|found| ("own".into(), found)));
        edit(&mut seen);
        assert_eq!(first_user(&seen), expected, "{name} {:?}", seen.secrets);
    }
}

#[test]
fn a_role_gets_exactly_its_permissions() {
    let grant = |key: &str, end: &str, access| {
        let (key, end) = (key.into(), end.into());
        (Keys { key, end }, Some(access))
    };
    let read = |keys: Value| {
        let mut permission = json!({ "access": "Read" });
        merge(&mut permission, keys);
        permission
    };
    let (key, prefix) = (
        || read(json!({ "key": "a" })),
        || read(json!({ "prefix": "a" })),
    );
    for (permissions, granted, expected) in [
        (
            json!([prefix()]),
            vec![grant("a", "b", Access::Read)],
            "Applied",
        ),
        (
            json!([read(json!({ "prefix": "" }))]),
            vec![grant("\0", "\0", Access::Read)],
            "Applied",
        ),
        (
            json!([read(json!({ "prefix": "ä" }))]),
            vec![grant("ä", "å", Access::Read)],
            "Applied",
        ),
        (
            json!([read(json!({ "range": { "start": "a" } }))]),
            vec![grant("a", "\0", Access::Read)],
            "Applied",
        ),
        (
            json!([key(), { "key": "a", "access": "Write" }]),
            vec![grant("a", "", Access::Read)],
            "grant ReadWrite on the key a to the role app",
        ),
        (
            json!([prefix()]),
            vec![grant("a", "", Access::Read)],
            "grant Read on the keys from a to b to the role app; revoke the key a from the role app",
        ),
        (
            json!([key(), prefix()]),
            vec![
                grant("a", "b", Access::Read),
                grant("a", "", Access::ReadWrite),
            ],
            "revoke the key a from the role app; grant Read on the key a to the role app",
        ),
    ] {
        let mut seen = with_user(json!({}));
        let role: EtcdRole = object(json!({ "spec": { "permissions": permissions } }));
        seen.roles.push(role.clone());
        store(&mut seen).roles.insert("app".into(), Some(granted));
        assert_eq!(summary(&plan_role(&seen, &role)), expected, "{permissions}");
    }
}

fn reason(plan: &SettingsPlan) -> (bool, &'static str) {
    let (holds, because) = plan.condition.as_ref().unwrap();
    (*holds, because.reason)
}

#[test]
fn authentication_is_enabled_only_if_the_operator_stays_root() {
    let all = "create the user root; create the role root; grant the role root to the user root; enable authentication";
    type Edit = fn(&mut Cluster);
    let same: Edit = |_| {};
    let plain: Edit = |cluster| cluster.names.secure = false;
    let both: Edit = |cluster| cluster.names.accepts_tls_and_plaintext = true;
    let named: Edit = |cluster| cluster.operator = "admin".into();
    let admin: Edit = |cluster| {
        cluster.operator = "admin".into();
        let users = &mut cluster.store.as_mut().unwrap().users;
        users.insert("admin".into(), Some(vec!["root".into()]));
    };
    for (desired, enabled, edit, changes, expected) in [
        (true, false, same, all, (false, "Applying")),
        (true, false, admin, all, (false, "Applying")),
        (true, false, named, "", (false, "OperatorNotRoot")),
        (true, false, plain, "", (false, "TLSRequired")),
        (true, false, both, "", (false, "TLSRequired")),
        (true, true, same, "", (true, "AuthenticationEnabled")),
        (
            false,
            true,
            same,
            "disable authentication",
            (false, "Applying"),
        ),
        (false, false, plain, "", (true, "AuthenticationOff")),
    ] {
        let mut cluster = cluster(json!({ "enabled": desired }));
        cluster.store.as_mut().unwrap().version.enabled = enabled;
        edit(&mut cluster);
        let plan = plan_settings(&cluster, &ObservedSettings::default());
        assert_eq!((&*words(&plan.changes), reason(&plan)), (changes, expected));
        assert_eq!(plan.step, None);
    }
    let unmanaged = plan_settings(&cluster(Value::Null), &ObservedSettings::default());
    assert_eq!((unmanaged.changes, unmanaged.condition), (Vec::new(), None));
}

fn with_kubernetes() -> ObservedSettings {
    let (url, keys) = ("https://kubernetes.test".into(), KEYS.into());
    ObservedSettings {
        kubernetes: Some(Ok(KubernetesIssuer { url, keys })),
        ..ObservedSettings::default()
    }
}

/// The ConfigMap that a plan writes, and the issuers in it.
fn written(plan: &SettingsPlan) -> (ObservedConfigMap, Value) {
    let Some(Step::WriteMap { files, .. }) = &plan.step else {
        panic!("{plan:?}");
    };
    let listed: Value = serde_json::from_str(&files["issuers.json"]).unwrap();
    let map = ObservedConfigMap {
        is_own: true,
        files: files.clone(),
        ..ObservedConfigMap::default()
    };
    (map, listed["issuers"].clone())
}

#[test]
fn an_invalid_issuer_is_left_out_and_the_others_stay() {
    for (more, words) in [
        (json!({ "userPrefix": "kubernetes:system:" }), "userPrefix"),
        (json!({ "userPrefix": "ro" }), "the user root"),
        (json!({ "url": "https://kubernetes.test" }), "same url"),
        (json!({ "jwks": "{}" }), "at least one key"),
        (
            json!({ "jwks": r#"{"keys":[{"kty":"EC","d":"a"}]}"# }),
            "private key",
        ),
        (json!({ "certificateAuthority": "text" }), "PEM"),
    ] {
        let mut issuer = json!({ "name": "own", "url": "https://own.test", "audiences": ["a"] });
        merge(&mut issuer, more);
        let cluster = cluster(json!({ "serviceAccounts": {}, "issuers": [issuer] }));
        let plan = plan_settings(&cluster, &with_kubernetes());
        let expected = json!([{
            "name": "kubernetes", "url": "https://kubernetes.test", "audiences": ["db-client.prod.svc"],
            "jwksFile": "/access/kubernetes.jwks", "userPrefix": "kubernetes:",
        }]);
        assert_eq!(written(&plan).1, expected);
        assert_eq!(reason(&plan), (false, "InvalidIssuer"));
        let message = plan.condition.unwrap().1.message;
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn members_keep_their_keys_and_their_config_map_while_they_need_them() {
    let (with, without) = (
        cluster(json!({ "serviceAccounts": {} })),
        cluster(Value::Null),
    );
    let mut seen = with_kubernetes();
    let (map, _) = written(&plan_settings(&with, &seen));
    seen.kubernetes = Some(Err("forbidden".into()));
    let plan = plan_settings(&with, &seen);
    assert_eq!(
        (written(&plan).1, reason(&plan)),
        (json!([]), (false, "KeysUnavailable"))
    );
    seen.map = Some(map.clone());
    let plan = plan_settings(&with, &seen);
    assert_eq!((reason(&plan), plan.step), ((true, "KeysStale"), None));

    seen.pods = vec![ObservedPod::default()];
    assert_eq!(reason(&plan_settings(&with, &seen)), (false, "Applying"));
    (seen.pods[0].mounts, seen.are_sets_updated) = (true, true);
    let step = plan_settings(&with, &seen).step;
    assert!(matches!(step, Some(Step::Announce { .. })), "{step:?}");
    // Removed issuers are refused at once, also while restarts are held back.
    assert_eq!(written(&plan_settings(&without, &seen)).1, json!([]));
    seen.pods.clear();
    let step = plan_settings(&without, &seen).step;
    assert!(matches!(step, Some(Step::DeleteMap(_))), "{step:?}");

    seen.map = Some(ObservedConfigMap::default());
    let plan = plan_settings(&with, &seen);
    assert_eq!(
        (reason(&plan), plan.step),
        ((false, "ConfigMapTaken"), None)
    );
    assert_eq!(plan_settings(&without, &seen).step, None);
}

#[test]
fn invalid_limits_leave_the_previous_ones() {
    let plan = |limits: Value, map: Option<ObservedConfigMap>| {
        let mut cluster = cluster(Value::Null);
        cluster.spec.client_limits = serde_json::from_value(limits).unwrap();
        plan_settings(
            &cluster,
            &ObservedSettings {
                map,
                ..ObservedSettings::default()
            },
        )
    };
    let clients =
        json!([{ "name": "*", "bytesPerSecond": "1Mi", "leases": 0 }, { "name": "root" }]);
    let valid = plan(json!({ "clients": clients, "fairShare": {} }), None);
    assert_eq!(reason(&valid), (true, "Applied"));
    let (map, _) = written(&valid);
    let file: Value = serde_json::from_str(&map.files["limits.json"]).unwrap();
    let clients =
        json!([{ "name": "*", "bytesPerSecond": 1 << 20, "leases": 0 }, { "name": "root" }]);
    assert_eq!(file, json!({ "clients": clients, "fairShare": {} }));
    let pattern = plan(json!({ "prefixes": [{ "prefix": "/events/*" }] }), None);
    assert_eq!(reason(&pattern), (true, "LimitNeverMatches"));
    assert!(written(&pattern).0.files["limits.json"].contains("/events/*"));
    for (limits, words) in [
        (
            json!({ "clients": [{ "name": "a*" }, { "name": "ab*" }] }),
            "clients[1] never applies",
        ),
        (
            json!({ "prefixes": [{ "prefix": "a" }, { "prefix": "a" }] }),
            "Join the two",
        ),
        (
            json!({ "prefixes": [{ "prefix": "a", "storedBytes": "10m" }] }),
            "prefixes[0].storedBytes",
        ),
        (
            json!({ "clients": [{ "name": "a", "bytesPerSecond": "0" }] }),
            "clients[0].bytesPerSecond",
        ),
    ] {
        let first = plan(limits.clone(), None);
        assert_eq!(written(&first).0.files["limits.json"], "{}\n");
        let later = plan(limits, Some(map.clone()));
        assert_eq!(
            (reason(&later), &later.step),
            ((false, "InvalidLimits"), &None)
        );
        let message = later.condition.unwrap().1.message;
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn a_server_that_lacks_a_flag_is_reported_with_the_field() {
    let mut seen = healthy_cluster(3);
    let pod = seen.members.get_mut(&2).unwrap().pod.as_mut().unwrap();
    (pod.ready, pod.running) = (false, false);
    pod.refused = Some(contract::Termination {
        reason: INVALID_FLAGS.into(),
        message: "flag provided but not defined: -cairn-oidc-file".into(),
        exit_code: 2,
    });
    let (seen, _) = settled(seen);
    let stalled = seen.status.condition("Stalled").unwrap();
    assert_eq!(stalled.reason, "FieldRefused");
    assert!(stalled.message.contains("refuses spec.auth"), "{stalled:?}");
}

/// The plan, with the server's own check of the limits.
fn plan_settings(cluster: &Cluster, observed: &ObservedSettings) -> SettingsPlan {
    planner::access::settings::plan_settings(
        cluster,
        observed,
        operator::access::find_unmatchable_limit,
    )
}
