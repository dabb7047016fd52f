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

use crate::planner::{generate::healthy_cluster, plan_until_stable};

const KEYS: &str = r#"{"keys":[{"kty":"RSA"}]}"#;

fn now() -> Timestamp {
    "2026-06-01T00:00:00Z".parse().unwrap()
}

/// A cluster with TLS and authentication, whose etcd has the role `shop`.
fn cluster_with_auth(auth: Value) -> Cluster {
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

fn merge(into: &mut Value, overrides: Value) {
    match overrides {
        Value::Object(fields) if into.is_object() => {
            for (name, field) in fields {
                merge(&mut into[name], field);
            }
        }
        other => *into = other,
    }
}

/// An object `app` that manages the name `app`, with these fields changed.
fn app_object<K: DeserializeOwned>(overrides: Value) -> K {
    let mut object = json!({
        "metadata": { "name": "app", "uid": "app", "generation": 1, "finalizers": [ACCESS_FINALIZER],
                      "creationTimestamp": "2026-01-02T00:00:00Z" },
        "spec": { "cluster": "db" },
        "status": { "name": "app" },
    });
    merge(&mut object, overrides);
    serde_json::from_value(object).unwrap()
}

/// The user `app` with the role `shop` and a certificate of its own, at rest unless `more` changes it.
fn state_with_user(overrides: Value) -> ObservedAccess {
    let mut user = json!({ "spec": { "roles": ["shop"], "certificate": {} }, "status": { "login": "Certificate" } });
    merge(&mut user, overrides);
    let mut observed = ObservedAccess {
        now: now(),
        cluster: Some(cluster_with_auth(json!({}))),
        roles: Vec::new(),
        users: vec![app_object(user)],
        passwords: BTreeMap::new(),
        secrets: BTreeMap::new(),
    };
    let roles = Some(vec!["shop".to_owned()]);
    store_of(&mut observed).users.insert("app".into(), roles);
    observed
}

fn cluster_of(observed: &mut ObservedAccess) -> &mut Cluster {
    observed.cluster.as_mut().unwrap()
}

fn store_of(observed: &mut ObservedAccess) -> &mut Store {
    cluster_of(observed).store.as_mut().unwrap()
}

fn etcd_down(observed: &mut ObservedAccess) {
    cluster_of(observed).store = Err(ConditionReason::new("ClusterUnavailable", "down"));
}

/// The action in words, or the reason of the condition `Ready` if there is no action.
fn summary<K: Managed>(decision: &Decision<K>) -> String {
    match &decision.action {
        Action::Rest => {
            let ready = decision.object.common().unwrap().conditions.first();
            ready.map_or(String::new(), |ready| ready.reason.clone())
        }
        Action::Change { changes, then } if changes.is_empty() => match then.recorded_name() {
            Some(name) => format!("record the name {name}"),
            None => "release the name".to_owned(),
        },
        Action::Change { changes, .. } => describe_changes(changes),
        Action::Certify { secret, .. } => format!("certify {secret}"),
        Action::DeleteSecret(secret, _) => format!("delete {secret}"),
        finalizer => format!("{finalizer:?}"),
    }
}

fn describe_changes(changes: &[Change]) -> String {
    let changes: Vec<String> = changes.iter().map(Change::to_string).collect();
    changes.join("; ")
}

fn decision_for_user(observed: &ObservedAccess) -> String {
    summary(&plan_user(observed, &observed.users[0]))
}

type Edit = fn(&mut ObservedAccess);

#[test]
fn user_name_is_recorded_and_released_in_order() {
    let unchanged: Edit = |_| {};
    let not_in_etcd: Edit = |observed| store_of(observed).users.clear();
    let no_cluster: Edit = |observed| observed.cluster = None;
    let is_operators_name: Edit = |observed| cluster_of(observed).operator = "app".into();

    let new_object = || json!({ "metadata": { "finalizers": [] }, "status": { "name": null } });
    let unrecorded = |spec: Value| json!({ "spec": spec, "status": { "name": null } });
    let deleted = |mut overrides: Value| {
        let deleting = json!({ "metadata": { "deletionTimestamp": now().to_string() } });
        merge(&mut overrides, deleting);
        overrides
    };
    let retain = || json!({ "spec": { "deletionPolicy": "Retain" } });
    let renamed = |policy: &str| json!({ "spec": { "username": "b", "deletionPolicy": policy } });
    let adopt_root = || json!({ "username": "root", "adopt": true });
    let service_account = json!({ "certificate": null, "serviceAccount": { "name": "a" } });

    // The EtcdUser, the state of its cluster, and the planned action or the reason of `Ready`.
    for (user, edit, expected) in [
        (json!({}), unchanged, "Applied"),
        (new_object(), not_in_etcd, "AddFinalizer"),
        (new_object(), unchanged, "AlreadyExists"),
        (new_object(), etcd_down, "ClusterUnavailable"),
        (new_object(), no_cluster, "ClusterMissing"),
        (unrecorded(json!({})), not_in_etcd, "record the name app"),
        (unrecorded(json!({})), unchanged, "AlreadyExists"),
        (
            unrecorded(json!({ "adopt": true })),
            unchanged,
            "record the name app",
        ),
        (unrecorded(adopt_root()), unchanged, "NameReserved"),
        // An unknown issuer, and the operator's own name.
        (unrecorded(service_account), unchanged, "IssuerMissing"),
        (json!({}), is_operators_name, "NameReserved"),
        (
            json!({}),
            not_in_etcd,
            "create the user app; grant the role shop to the user app",
        ),
        // The object gets another user name.
        (renamed("Delete"), unchanged, "delete the user app"),
        (renamed("Retain"), unchanged, "release the name"),
        // The object is being deleted.
        (deleted(json!({})), unchanged, "delete the user app"),
        (deleted(json!({})), not_in_etcd, "RemoveFinalizer"),
        (deleted(json!({})), no_cluster, "RemoveFinalizer"),
        (deleted(json!({})), is_operators_name, "RemoveFinalizer"),
        (deleted(json!({})), etcd_down, "ClusterUnavailable"),
        (deleted(retain()), etcd_down, "RemoveFinalizer"),
        (deleted(retain()), unchanged, "RemoveFinalizer"),
        (deleted(unrecorded(json!({}))), unchanged, "RemoveFinalizer"),
        (deleted(new_object()), unchanged, ""),
    ] {
        let mut observed = state_with_user(user.clone());
        edit(&mut observed);
        assert_eq!(decision_for_user(&observed), expected, "{user}");
    }
}

#[test]
fn deleted_name_is_deleted_again_after_restore() {
    let deleting = |policy: &str| {
        let metadata = json!({ "deletionTimestamp": now().to_string() });
        Some(json!({ "metadata": metadata, "spec": { "deletionPolicy": policy } }))
    };
    let renamed = Some(json!({ "spec": { "username": "b" } }));

    // "recorded": the status lists the name as deleted. "restored": the cluster ID changed. "exists": etcd has the user.
    let recorded = true;
    let unrecorded = false;
    let same_cluster = "0";
    let restored = "1";
    let exists = true;
    let absent = false;
    // The expected result: whether the name is in the status afterwards, and whether the user is deleted again.
    let forget = (false, false);
    let remember = (true, false);
    let delete_again = (true, true);

    for (user, is_recorded, cluster_id, is_in_etcd, expected) in [
        (
            deleting("Delete"),
            unrecorded,
            same_cluster,
            exists,
            remember,
        ),
        (
            deleting("Delete"),
            unrecorded,
            same_cluster,
            absent,
            remember,
        ),
        (deleting("Retain"), recorded, same_cluster, exists, forget),
        (renamed, unrecorded, same_cluster, exists, remember),
        (Some(json!({})), recorded, restored, exists, forget),
        (None, recorded, same_cluster, absent, remember),
        (None, recorded, same_cluster, exists, forget),
        (None, recorded, restored, exists, delete_again),
        (None, recorded, restored, absent, remember),
        (None, unrecorded, restored, exists, forget),
    ] {
        let mut observed = state_with_user(user.clone().unwrap_or(json!({})));
        observed.users.retain(|_| user.is_some());
        store_of(&mut observed).names = Some(AllNames {
            users: is_in_etcd.then(|| "app".to_owned()).into_iter().collect(),
            ..AllNames::default()
        });
        cluster_of(&mut observed).access = Some(AccessStatus {
            cluster_id: Some(cluster_id.into()),
            deleted_users: is_recorded.then(|| "app".to_owned()).into_iter().collect(),
            ..AccessStatus::default()
        });

        let status = status_before_changes(&observed, observed.cluster.as_ref().unwrap());
        cluster_of(&mut observed).access.clone_from(&status);
        let deletions = repeated_deletions(&observed, observed.cluster.as_ref().unwrap());
        let is_remembered = !status.unwrap().deleted_users.is_empty();
        assert_eq!(
            (is_remembered, !deletions.is_empty()),
            expected,
            "{user:?} {is_recorded} {cluster_id} {is_in_etcd}"
        );
    }
}

/// A list that changed in each pass would keep all of these objects from being deleted.
#[test]
fn deleted_names_beyond_limit_stay_stable() {
    let mut observed = state_with_user(json!({}));
    let deleted = |name: String| {
        let metadata = json!({ "name": name, "deletionTimestamp": now().to_string() });
        app_object(json!({ "metadata": metadata, "status": { "name": name } }))
    };
    observed.users = (0..600)
        .map(|number| deleted(format!("u{number}")))
        .collect();
    cluster_of(&mut observed).access = Some(AccessStatus {
        deleted_users: vec!["earlier".into()],
        ..AccessStatus::default()
    });
    let first = status_before_changes(&observed, observed.cluster.as_ref().unwrap());
    cluster_of(&mut observed).access.clone_from(&first);
    assert_eq!(
        status_before_changes(&observed, observed.cluster.as_ref().unwrap()),
        first
    );
    assert_eq!(first.unwrap().deleted_users.len(), 500);
}

#[test]
fn only_one_object_manages_a_name() {
    let other = |created_on_day: &str, recorded: Option<&str>| -> EtcdUser {
        app_object(json!({
            "metadata": { "name": "other", "creationTimestamp": format!("2026-01-{created_on_day}T00:00:00Z") },
            "spec": { "username": "app", "adopt": true, "certificate": {} },
            "status": { "name": recorded },
        }))
    };
    let adopting = || json!({ "spec": { "adopt": true }, "status": { "name": null } });
    let deleted = json!({ "metadata": { "deletionTimestamp": now().to_string() } });

    // The object (created on day 02), a second object for the same name, and the decision for the first.
    for (user, other, expected) in [
        (json!({}), other("01", None), "Applied"),
        (adopting(), other("03", Some("app")), "NameTaken"),
        (adopting(), other("01", None), "NameTaken"),
        (adopting(), other("03", None), "record the name app"),
        // Both have the record, as after a restore of objects with their status.
        (json!({}), other("01", Some("app")), "release the name"),
        (deleted, other("01", Some("app")), "RemoveFinalizer"),
    ] {
        let mut observed = state_with_user(user.clone());
        observed.users.push(other);
        assert_eq!(decision_for_user(&observed), expected, "{user}");
    }
}

#[test]
fn password_is_written_only_when_different() {
    use PasswordCheck::{Differs, Impossible, Matches};
    let set_password = "set the password of the user app";
    let recreate = "delete the user app; create the user app; grant the role shop to the user app";
    let user = |login: Option<&str>, version: &str| {
        json!({
            "spec": { "certificate": null, "password": { "secretRef": { "name": "own" } } },
            "status": { "login": login, "passwordVersion": version },
        })
    };

    // The login and the Secret's version in the status, etcd's check of the password, and the decision.
    for (login, recorded_version, check, expected) in [
        (Some("Password"), "1", Some(Matches), "Applied"),
        (Some("Password"), "2", Some(Differs), set_password),
        (None, "", Some(Impossible), recreate),
        (Some("Password"), "2", None, "Applied"),
        (Some("Password"), "1", None, set_password),
        (Some("Certificate"), "", None, recreate),
    ] {
        let mut observed = state_with_user(user(login, recorded_version));
        let password = ObservedPassword {
            password: Password("sesame".into()),
            version: "2".into(),
            check,
        };
        observed.passwords.insert("app".into(), Ok(password));

        let decision = plan_user(&observed, &observed.users[0]);
        assert_eq!(
            summary(&decision),
            expected,
            "{login:?} {recorded_version} {check:?}"
        );
        assert!(!format!("{decision:?}").contains("sesame"));
        // The version is recorded only once etcd has the password.
        let version = decision.object.status.unwrap().password_version.unwrap();
        assert_eq!(
            version,
            if expected == "Applied" {
                "2"
            } else {
                recorded_version
            }
        );
        cluster_of(&mut observed).names.secure = false;
        assert_eq!(decision_for_user(&observed), "TLSRequired");
    }

    // Without its Secret a user is not created, but an existing one loses roles.
    let mut observed = state_with_user(user(Some("Password"), "1"));
    assert_eq!(decision_for_user(&observed), "SecretMissing");
    observed.users[0].spec.roles.clear();
    assert_eq!(
        decision_for_user(&observed),
        "revoke the role shop from the user app"
    );
    store_of(&mut observed).users.clear();
    assert_eq!(decision_for_user(&observed), "SecretMissing");

    for login in [json!("Password"), Value::Null] {
        let observed = state_with_user(json!({ "status": { "login": login } }));
        assert_eq!(
            decision_for_user(&observed),
            "discard any password of the user app"
        );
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
        let mut observed = state_with_user(json!({ "spec": token, "status": { "login": login } }));
        cluster_of(&mut observed).spec = cluster_with_auth(json!({ "issuers": [issuer] })).spec;
        assert_eq!(decision_for_user(&observed), expected, "{login:?}");
    }
}

#[test]
fn user_certificate_follows_ca_name_and_age() {
    let new_ca = || {
        let ca = issue::authority(Side::Client, now()).unwrap();
        Issuer::read(&ca.certificate, &ca.key).unwrap()
    };
    let ca = new_ca();
    let other_ca = new_ca();
    let secret = |issuer: &Issuer, common_name: &str, owner: &str, trusted: &str| {
        let issued = issue::sign(
            issuer,
            common_name,
            &BTreeSet::new(),
            Use::Client,
            now(),
            LEAF_LIFE,
        );
        Some(ObservedSecret {
            owners: vec![owner.to_owned()],
            certificate: Certificate::read(&issued.unwrap().certificate).pop(),
            trusted: trusted.to_owned(),
            ..ObservedSecret::default()
        })
    };

    let valid = || secret(&ca, "app", "app", "bundle");
    let unchanged: Edit = |_| {};
    let renewal_due: Edit = |observed| observed.now += SignedDuration::from_hours(61 * 24);
    let no_signing_ca: Edit = |observed| cluster_of(observed).signer = None;

    // The Secret that the spec names, the Secret "own" as it is stored, another change, and the decision.
    for (secret_name, stored, edit, expected) in [
        ("own", valid(), unchanged, "Applied"),
        ("own", None, unchanged, "certify own"),
        ("own", None, etcd_down, "certify own"),
        ("own", valid(), renewal_due, "certify own"),
        // Issued by another CA, for another name, or with an older bundle.
        (
            "own",
            secret(&other_ca, "app", "app", "bundle"),
            unchanged,
            "certify own",
        ),
        (
            "own",
            secret(&ca, "before", "app", "bundle"),
            unchanged,
            "certify own",
        ),
        (
            "own",
            secret(&ca, "app", "app", "older"),
            unchanged,
            "certify own",
        ),
        // The Secret belongs to another object.
        (
            "own",
            secret(&ca, "app", "other", "bundle"),
            unchanged,
            "SecretTaken",
        ),
        ("own", None, no_signing_ca, "NoSigningCA"),
        ("db-7-tls", None, unchanged, "SecretTaken"),
        // The spec names another Secret now.
        ("next", valid(), unchanged, "delete own"),
        (
            "next",
            secret(&ca, "app", "other", "bundle"),
            unchanged,
            "certify next",
        ),
    ] {
        let mut observed = state_with_user(json!({
            "spec": { "certificate": { "secretName": secret_name } },
            "status": { "certificateSecret": "own" },
        }));
        cluster_of(&mut observed).signer = Some(Signer {
            issuer: ca.clone(),
            trusted: "bundle".into(),
        });
        observed
            .secrets
            .extend(stored.map(|stored| ("own".into(), stored)));
        edit(&mut observed);
        assert_eq!(
            decision_for_user(&observed),
            expected,
            "{secret_name} {:?}",
            observed.secrets
        );
    }
}

#[test]
fn a_role_gets_exactly_its_permissions() {
    let grant = |key: &str, end: &str, access| {
        let key = key.into();
        let end = end.into();
        (Keys { key, end }, Some(access))
    };
    let read = |keys: Value| {
        let mut permission = json!({ "access": "Read" });
        merge(&mut permission, keys);
        permission
    };
    let key = || read(json!({ "key": "a" }));
    let prefix = || read(json!({ "prefix": "a" }));

    // The permissions in the spec, the key ranges that etcd grants now, and the decision.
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
        let mut observed = state_with_user(json!({}));
        let role: EtcdRole = app_object(json!({ "spec": { "permissions": permissions } }));
        observed.roles.push(role.clone());
        store_of(&mut observed)
            .roles
            .insert("app".into(), Some(granted));
        assert_eq!(
            summary(&plan_role(&observed, &role)),
            expected,
            "{permissions}"
        );
    }
}

/// Whether the planned condition is true, and its reason.
fn condition_of(plan: &SettingsPlan) -> (bool, &'static str) {
    let (holds, cause) = plan.condition.as_ref().unwrap();
    (*holds, cause.reason)
}

#[test]
fn authentication_needs_operator_as_root() {
    let enable_all = "create the user root; create the role root; grant the role root to the user root; enable authentication";
    type Edit = fn(&mut Cluster);
    let unchanged: Edit = |_| {};
    let without_tls: Edit = |cluster| cluster.names.secure = false;
    let during_tls_change: Edit = |cluster| cluster.names.accepts_tls_and_plaintext = true;
    let operator_not_root: Edit = |cluster| cluster.operator = "admin".into();
    let operator_has_root_role: Edit = |cluster| {
        cluster.operator = "admin".into();
        let users = &mut cluster.store.as_mut().unwrap().users;
        users.insert("admin".into(), Some(vec!["root".into()]));
    };
    let on = true;
    let off = false;

    // The spec, etcd's state, another change, the planned changes, and the condition's status and reason.
    for (desired, is_enabled, edit, changes, expected) in [
        (on, off, unchanged, enable_all, (false, "Applying")),
        (
            on,
            off,
            operator_has_root_role,
            enable_all,
            (false, "Applying"),
        ),
        (on, off, operator_not_root, "", (false, "OperatorNotRoot")),
        (on, off, without_tls, "", (false, "TLSRequired")),
        (on, off, during_tls_change, "", (false, "TLSRequired")),
        (on, on, unchanged, "", (true, "AuthenticationEnabled")),
        (
            off,
            on,
            unchanged,
            "disable authentication",
            (false, "Applying"),
        ),
        (off, off, without_tls, "", (true, "AuthenticationOff")),
    ] {
        let mut cluster = cluster_with_auth(json!({ "enabled": desired }));
        cluster.store.as_mut().unwrap().version.enabled = is_enabled;
        edit(&mut cluster);
        let plan = plan_settings(&cluster, &ObservedSettings::default());
        assert_eq!(
            (&*describe_changes(&plan.changes), condition_of(&plan)),
            (changes, expected)
        );
        assert_eq!(plan.step, None);
    }

    let unmanaged = plan_settings(
        &cluster_with_auth(Value::Null),
        &ObservedSettings::default(),
    );
    assert_eq!((unmanaged.changes, unmanaged.condition), (Vec::new(), None));
}

fn with_kubernetes_issuer() -> ObservedSettings {
    let url = "https://kubernetes.test".into();
    let keys = KEYS.into();
    ObservedSettings {
        kubernetes: Some(Ok(KubernetesIssuer { url, keys })),
        ..ObservedSettings::default()
    }
}

/// The ConfigMap that a plan writes, and the issuers in it.
fn written_config_map(plan: &SettingsPlan) -> (ObservedConfigMap, Value) {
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
fn invalid_issuer_is_omitted() {
    for (overrides, expected_message) in [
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
        merge(&mut issuer, overrides);
        let cluster = cluster_with_auth(json!({ "serviceAccounts": {}, "issuers": [issuer] }));
        let plan = plan_settings(&cluster, &with_kubernetes_issuer());
        let expected = json!([{
            "name": "kubernetes", "url": "https://kubernetes.test", "audiences": ["db-client.prod.svc"],
            "jwksFile": "/access/kubernetes.jwks", "userPrefix": "kubernetes:",
        }]);
        assert_eq!(written_config_map(&plan).1, expected);
        assert_eq!(condition_of(&plan), (false, "InvalidIssuer"));
        let message = plan.condition.unwrap().1.message;
        assert!(message.contains(expected_message), "{message}");
    }
}

#[test]
fn issuer_keys_stay_while_members_need_them() {
    let with_issuer = cluster_with_auth(json!({ "serviceAccounts": {} }));
    let without_auth = cluster_with_auth(Value::Null);
    let mut observed = with_kubernetes_issuer();
    let (map, _) = written_config_map(&plan_settings(&with_issuer, &observed));
    observed.kubernetes = Some(Err("forbidden".into()));
    let plan = plan_settings(&with_issuer, &observed);
    assert_eq!(
        (written_config_map(&plan).1, condition_of(&plan)),
        (json!([]), (false, "KeysUnavailable"))
    );
    observed.map = Some(map.clone());
    let plan = plan_settings(&with_issuer, &observed);
    assert_eq!(
        (condition_of(&plan), plan.step),
        ((true, "KeysStale"), None)
    );

    observed.pods = vec![ObservedPod::default()];
    assert_eq!(
        condition_of(&plan_settings(&with_issuer, &observed)),
        (false, "Applying")
    );
    (observed.pods[0].mounts, observed.are_sets_updated) = (true, true);
    let step = plan_settings(&with_issuer, &observed).step;
    assert!(matches!(step, Some(Step::Announce { .. })), "{step:?}");
    // Removed issuers are refused at once, also while restarts are held back.
    assert_eq!(
        written_config_map(&plan_settings(&without_auth, &observed)).1,
        json!([])
    );
    observed.pods.clear();
    let step = plan_settings(&without_auth, &observed).step;
    assert!(matches!(step, Some(Step::DeleteMap(_))), "{step:?}");

    observed.map = Some(ObservedConfigMap::default());
    let plan = plan_settings(&with_issuer, &observed);
    assert_eq!(
        (condition_of(&plan), plan.step),
        ((false, "ConfigMapTaken"), None)
    );
    assert_eq!(plan_settings(&without_auth, &observed).step, None);
}

#[test]
fn invalid_limits_leave_the_previous_ones() {
    let plan = |limits: Value, map: Option<ObservedConfigMap>| {
        let mut cluster = cluster_with_auth(Value::Null);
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
    assert_eq!(condition_of(&valid), (true, "Applied"));
    let (map, _) = written_config_map(&valid);
    let file: Value = serde_json::from_str(&map.files["limits.json"]).unwrap();
    let clients =
        json!([{ "name": "*", "bytesPerSecond": 1 << 20, "leases": 0 }, { "name": "root" }]);
    assert_eq!(file, json!({ "clients": clients, "fairShare": {} }));

    let pattern = plan(json!({ "prefixes": [{ "prefix": "/events/*" }] }), None);
    assert_eq!(condition_of(&pattern), (true, "LimitNeverMatches"));
    assert!(written_config_map(&pattern).0.files["limits.json"].contains("/events/*"));

    for (limits, expected_message) in [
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
        assert_eq!(written_config_map(&first).0.files["limits.json"], "{}\n");
        let later = plan(limits, Some(map.clone()));
        assert_eq!(
            (condition_of(&later), &later.step),
            ((false, "InvalidLimits"), &None)
        );
        let message = later.condition.unwrap().1.message;
        assert!(message.contains(expected_message), "{message}");
    }
}

#[test]
fn unsupported_flag_is_reported_with_its_field() {
    let mut observed = healthy_cluster(3);
    let pod = observed.members.get_mut(&2).unwrap().pod.as_mut().unwrap();
    (pod.ready, pod.running) = (false, false);
    pod.refused = Some(contract::Termination {
        reason: INVALID_FLAGS.into(),
        message: "flag provided but not defined: -cairn-oidc-file".into(),
        exit_code: 2,
    });
    let (observed, _) = plan_until_stable(observed);
    let stalled = observed.status.condition("Stalled").unwrap();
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
