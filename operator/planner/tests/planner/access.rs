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
    },
    message::{ConditionReason, Reason},
    names::{ACCESS_FINALIZER, Names, Side},
    observed::{
        access::{AllNames, Change, Keys, Password, PasswordCheck, Store, Version},
        pod::INVALID_FLAGS,
    },
    pki::{Certificate, Issuer, LEAF_LIFETIME},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{generate::healthy_cluster, plan_until_stable};

/// The JSON Web Key Set of the Kubernetes issuer.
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
            label_uid: "u".into(),
            identity: "u".into(),
            uses_tls: true,
            accepts_tls_and_plaintext: false,
        },
        spec: serde_json::from_value(json!({ "auth": auth })).unwrap(),
        operator: "root".into(),
        root_password: None,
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

/// Copies the fields of `overrides` into `into`, recursively.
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

/// The user `app` with the role `shop` and a certificate of its own. It needs no action unless `overrides` changes it.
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

fn make_etcd_unavailable(observed: &mut ObservedAccess) {
    cluster_of(observed).store = Err(ConditionReason::new(Reason::ClusterUnavailable, "down"));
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
    // Edits of the observed cluster.
    let unchanged: Edit = |_| {};
    let not_in_etcd: Edit = |observed| store_of(observed).users.clear();
    let no_cluster: Edit = |observed| observed.cluster = None;
    let etcd_down: Edit = make_etcd_unavailable;
    let operator_is_app: Edit = |observed| cluster_of(observed).operator = "app".into();

    // Changes to the EtcdUser. An object manages a name in etcd once it has recorded the name in its status.
    let new_object = || json!({ "metadata": { "finalizers": [] }, "status": { "name": null } });
    let unrecorded = |spec: Value| json!({ "spec": spec, "status": { "name": null } });
    let being_deleted = |mut overrides: Value| {
        let deleting = json!({ "metadata": { "deletionTimestamp": now().to_string() } });
        merge(&mut overrides, deleting);
        overrides
    };
    let retain = || json!({ "spec": { "deletionPolicy": "Retain" } });
    let renamed = |policy: &str| json!({ "spec": { "username": "b", "deletionPolicy": policy } });
    let adopt_root = || json!({ "username": "root", "adopt": true });
    let service_account = json!({ "certificate": null, "serviceAccount": { "name": "a" } });

    // (overrides of the default EtcdUser "app", an edit of its cluster, the planned action or the reason of `Ready`)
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
        (json!({}), operator_is_app, "NameReserved"),
        (
            json!({}),
            not_in_etcd,
            "create the user app; grant the role shop to the user app",
        ),
        // The object gets another user name.
        (renamed("Delete"), unchanged, "delete the user app"),
        (renamed("Retain"), unchanged, "release the name"),
        // The object is being deleted.
        (being_deleted(json!({})), unchanged, "delete the user app"),
        (being_deleted(json!({})), not_in_etcd, "RemoveFinalizer"),
        (being_deleted(json!({})), no_cluster, "RemoveFinalizer"),
        (being_deleted(json!({})), operator_is_app, "RemoveFinalizer"),
        (being_deleted(json!({})), etcd_down, "ClusterUnavailable"),
        (being_deleted(retain()), etcd_down, "RemoveFinalizer"),
        (being_deleted(retain()), unchanged, "RemoveFinalizer"),
        (
            being_deleted(unrecorded(json!({}))),
            unchanged,
            "RemoveFinalizer",
        ),
        // An object without a finalizer needs neither an action nor a condition.
        (being_deleted(new_object()), unchanged, ""),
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

    // Whether the status lists the name as deleted, the cluster ID in the status, and whether etcd has the user.
    let listed = true;
    let unlisted = false;
    let same_id = "0";
    let restored_id = "1";
    let exists = true;
    let absent = false;
    // The expected result: whether the name is in the status afterwards, and whether the user is deleted again.
    let forget = (false, false);
    let remember = (true, false);
    let delete_again = (true, true);

    // (the EtcdUser if it exists, recorded as deleted, the cluster ID in the status, in etcd, the expected result)
    for (user, is_listed_as_deleted, cluster_id, is_in_etcd, expected) in [
        (deleting("Delete"), unlisted, same_id, exists, remember),
        (deleting("Delete"), unlisted, same_id, absent, remember),
        (deleting("Retain"), listed, same_id, exists, forget),
        (renamed, unlisted, same_id, exists, remember),
        (Some(json!({})), listed, restored_id, exists, forget),
        (None, listed, same_id, absent, remember),
        (None, listed, same_id, exists, forget),
        (None, listed, restored_id, exists, delete_again),
        (None, listed, restored_id, absent, remember),
        (None, unlisted, restored_id, exists, forget),
    ] {
        let mut observed = state_with_user(user.clone().unwrap_or(json!({})));
        observed.users.retain(|_| user.is_some());
        store_of(&mut observed).names = Some(AllNames {
            users: is_in_etcd.then(|| "app".to_owned()).into_iter().collect(),
            ..AllNames::default()
        });
        cluster_of(&mut observed).access = Some(AccessStatus {
            cluster_id: Some(cluster_id.into()),
            deleted_users: is_listed_as_deleted
                .then(|| "app".to_owned())
                .into_iter()
                .collect(),
            ..AccessStatus::default()
        });

        let status = status_before_changes(&observed, observed.cluster.as_ref().unwrap());
        cluster_of(&mut observed).access.clone_from(&status);
        let deletions = repeated_deletions(&observed, observed.cluster.as_ref().unwrap());
        let is_remembered = !status.unwrap().deleted_users.is_empty();
        assert_eq!(
            (is_remembered, !deletions.is_empty()),
            expected,
            "{user:?} {is_listed_as_deleted} {cluster_id} {is_in_etcd}"
        );
    }
}

/// The status lists at most 500 deleted names. If more objects are being deleted, the list must still be stable.
/// Otherwise the operator would rewrite it in each pass, and never get to delete the objects.
#[test]
fn deleted_names_beyond_limit_stay_stable() {
    let mut observed = state_with_user(json!({}));
    let deleted_user = |name: String| {
        let metadata = json!({ "name": name, "deletionTimestamp": now().to_string() });
        app_object(json!({ "metadata": metadata, "status": { "name": name } }))
    };
    observed.users = (0..600)
        .map(|number| deleted_user(format!("u{number}")))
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
    let rival = |created_on_day: &str, name_in_status: Option<&str>| -> EtcdUser {
        app_object(json!({
            "metadata": { "name": "other", "creationTimestamp": format!("2026-01-{created_on_day}T00:00:00Z") },
            "spec": { "username": "app", "adopt": true, "certificate": {} },
            "status": { "name": name_in_status },
        }))
    };
    let adopting = || json!({ "spec": { "adopt": true }, "status": { "name": null } });
    let deleted = json!({ "metadata": { "deletionTimestamp": now().to_string() } });

    // The object (created on day 02), a second object for the same name, and the decision for the first.
    for (user, rival_user, expected) in [
        (json!({}), rival("01", None), "Applied"),
        (adopting(), rival("03", Some("app")), "NameTaken"),
        (adopting(), rival("01", None), "NameTaken"),
        (adopting(), rival("03", None), "record the name app"),
        // Both objects have the name in their status, as after a restore of objects. The younger one gives way.
        (json!({}), rival("01", Some("app")), "release the name"),
        (deleted, rival("01", Some("app")), "RemoveFinalizer"),
    ] {
        let mut observed = state_with_user(user.clone());
        observed.users.push(rival_user);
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

    // (the login in the status, the Secret's version in the status, etcd's check of the password, the decision). The
    // Secret's current version is "2".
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
        // The password must not appear in debug output.
        assert!(!format!("{decision:?}").contains("sesame"));
        // The version is recorded only once etcd has the password.
        let version = decision.object.status.unwrap().password_version.unwrap();
        let expected_version = if expected == "Applied" {
            "2"
        } else {
            recorded_version
        };
        assert_eq!(version, expected_version);

        // A password needs TLS.
        cluster_of(&mut observed).names.uses_tls = false;
        assert_eq!(decision_for_user(&observed), "TLSRequired");
    }

    // While the password Secret is missing, a user is not created. Roles that leave the spec are still revoked.
    let mut observed = state_with_user(user(Some("Password"), "1"));
    assert_eq!(decision_for_user(&observed), "SecretMissing");
    observed.users[0].spec.roles.clear();
    assert_eq!(
        decision_for_user(&observed),
        "revoke the role shop from the user app"
    );
    store_of(&mut observed).users.clear();
    assert_eq!(decision_for_user(&observed), "SecretMissing");

    // A user with a certificate loses its password if it had one, or if its earlier login is unknown.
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
    // The issuer's prefix "a" and the claim "pp" form the user name "app".
    let token =
        json!({ "certificate": null, "roles": [], "token": { "issuer": "id", "claim": "pp" } });
    let issuer =
        json!({ "name": "id", "url": "https://id.test", "audiences": ["b"], "userPrefix": "a" });
    // (the earlier login in the status, the decision). A user that may have a password is recreated without one.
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

fn extra_keys(observed: &mut ObservedAccess) {
    let keys = json!({ "ca": "a", "cert": "tls.crt", "key": "tls.key" });
    let login = observed.users[0].spec.certificate.as_mut().unwrap();
    login.extra_keys = serde_json::from_value(keys).unwrap();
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
            LEAF_LIFETIME,
        );
        Some(ObservedSecret {
            is_orphan: false,
            owners: vec![owner.to_owned()],
            certificate: Certificate::read(&issued.unwrap().certificate).pop(),
            trusted: trusted.to_owned(),
            ..ObservedSecret::default()
        })
    };

    let valid = || secret(&ca, "app", "app", "bundle");
    let unchanged: Edit = |_| {};
    // A certificate is due for renewal after 60 of its 90 days.
    let renewal_due: Edit = |observed| observed.now += SignedDuration::from_hours(61 * 24);
    let no_signing_ca: Edit = |observed| cluster_of(observed).signer = None;

    // (the Secret that the spec names, the stored Secret "own", an edit of the observed state, the decision)
    for (secret_name, stored, edit, expected) in [
        ("own", valid(), unchanged, "Applied"),
        ("own", None, unchanged, "certify own"),
        ("own", valid(), extra_keys, "certify own"),
        (
            "own",
            valid().map(|secret| ObservedSecret {
                copies: [("a".into(), "ca.crt")].into(),
                ..secret
            }),
            extra_keys,
            "Applied",
        ),
        ("own", None, make_etcd_unavailable, "certify own"),
        ("own", valid(), renewal_due, "certify own"),
        // The stored certificate is from another CA, is for another name, or has an older CA bundle. The arguments of
        // `secret` are the CA, the common name, the owner and the bundle.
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
        // This name is reserved for the certificates of a member.
        ("db-7-tls", None, unchanged, "SecretTaken"),
        // The spec names another Secret. The old one is deleted first, unless it belongs to another object.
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

    // (the permissions in the spec, the key ranges that etcd grants, the decision). As in etcd, a range with the end ""
    // is a single key, and one with the end "\0" has no upper bound.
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
        // Read and write permissions on the same key are merged.
        (
            json!([key(), { "key": "a", "access": "Write" }]),
            vec![grant("a", "", Access::Read)],
            "grant ReadWrite on the key a to the role app",
        ),
        // etcd grants the single key "a" where the spec has the prefix "a".
        (
            json!([prefix()]),
            vec![grant("a", "", Access::Read)],
            "grant Read on the keys from a to b to the role app; revoke the key a from the role app",
        ),
        // etcd grants more access to the key than the spec has.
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
    (*holds, cause.reason.name())
}

#[test]
fn authentication_needs_operator_as_root() {
    let enable_all = "create the user root; create the role root; grant the role root to the user root; enable authentication";
    type Edit = fn(&mut Cluster);
    let unchanged: Edit = |_| {};
    let without_tls: Edit = |cluster| cluster.names.uses_tls = false;
    let during_tls_change: Edit = |cluster| cluster.names.accepts_tls_and_plaintext = true;
    let operator_not_root: Edit = |cluster| cluster.operator = "admin".into();
    let operator_has_root_role: Edit = |cluster| {
        cluster.operator = "admin".into();
        let users = &mut cluster.store.as_mut().unwrap().users;
        users.insert("admin".into(), Some(vec!["root".into()]));
    };
    let without_password: Edit = |cluster| {
        cluster.names.uses_tls = false;
        let secret = serde_json::from_value(json!({ "name": "root" })).unwrap();
        cluster.spec.auth.as_mut().unwrap().root_password_secret_ref = secret;
    };
    let with_password: Edit = |cluster| {
        cluster.names.uses_tls = false;
        cluster.root_password = Some(Password("sesame".into()));
    };
    let on = true;
    let off = false;

    // (`spec.auth.enabled`, whether it is enabled in etcd, another change, the planned changes, the condition's status
    // and reason)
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
        (on, off, without_password, "", (false, "SecretMissing")),
        (on, off, with_password, enable_all, (false, "Applying")),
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

    // Without `spec.auth`, the operator changes and reports nothing.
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

/// The ConfigMap that a plan writes.
fn written_config_map(plan: &SettingsPlan) -> ObservedConfigMap {
    let Some(Step::WriteConfigMap { files, .. }) = &plan.step else {
        panic!("{plan:?}");
    };
    ObservedConfigMap {
        is_own: true,
        files: files.clone(),
        ..ObservedConfigMap::default()
    }
}

/// The issuers in the ConfigMap that a plan writes.
fn written_issuers(plan: &SettingsPlan) -> Value {
    let map = written_config_map(plan);
    let file: Value = serde_json::from_str(&map.files["issuers.json"]).unwrap();
    file["issuers"].clone()
}

/// The message of the planned condition.
fn message_of(plan: &SettingsPlan) -> &str {
    let (_, cause) = plan.condition.as_ref().unwrap();
    &cause.message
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
        // Only the valid Kubernetes issuer is written.
        let expected = json!([{
            "name": "kubernetes", "url": "https://kubernetes.test", "audiences": ["db-client.prod.svc"],
            "jwksFile": "/access/kubernetes.jwks", "userPrefix": "kubernetes:",
        }]);
        assert_eq!(written_issuers(&plan), expected);
        assert_eq!(condition_of(&plan), (false, "InvalidIssuer"));
        let message = message_of(&plan);
        assert!(message.contains(expected_message), "{message}");
    }
}

#[test]
fn issuer_keys_stay_while_members_need_them() {
    let with_issuer = cluster_with_auth(json!({ "serviceAccounts": {} }));
    let without_auth = cluster_with_auth(Value::Null);
    let mut observed = with_kubernetes_issuer();
    let map = written_config_map(&plan_settings(&with_issuer, &observed));

    // The keys of Kubernetes cannot be read, and no ConfigMap has earlier ones: the issuer is omitted.
    observed.kubernetes = Some(Err("forbidden".into()));
    let plan = plan_settings(&with_issuer, &observed);
    assert_eq!(
        (written_issuers(&plan), condition_of(&plan)),
        (json!([]), (false, "KeysUnavailable"))
    );

    // A ConfigMap with earlier keys keeps them.
    observed.map = Some(map.clone());
    let plan = plan_settings(&with_issuer, &observed);
    assert_eq!(
        (condition_of(&plan), plan.step),
        ((true, "KeysStale"), None)
    );

    // The settings are not applied while a pod does not mount the ConfigMap. Once it does, they are announced to it.
    observed.pods = vec![ObservedPod::default()];
    assert_eq!(
        condition_of(&plan_settings(&with_issuer, &observed)),
        (false, "Applying")
    );
    observed.pods[0].mounts = true;
    observed.are_stateful_sets_updated = true;
    let step = plan_settings(&with_issuer, &observed).step;
    assert!(matches!(step, Some(Step::Announce { .. })), "{step:?}");
    // Removed issuers are refused at once, also while restarts are held back.
    assert_eq!(
        written_issuers(&plan_settings(&without_auth, &observed)),
        json!([])
    );
    // The ConfigMap is deleted when no pod mounts it.
    observed.pods.clear();
    let step = plan_settings(&without_auth, &observed).step;
    assert!(matches!(step, Some(Step::DeleteConfigMap(_))), "{step:?}");

    // A ConfigMap that belongs to another object is neither written nor deleted.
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

    // Valid limits are written with their quantities in bytes.
    let clients =
        json!([{ "name": "*", "bytesPerSecond": "1Mi", "leases": 0 }, { "name": "root" }]);
    let valid = plan(json!({ "clients": clients, "fairShare": {} }), None);
    assert_eq!(condition_of(&valid), (true, "Applied"));
    let map = written_config_map(&valid);
    let file: Value = serde_json::from_str(&map.files["limits.json"]).unwrap();
    let clients =
        json!([{ "name": "*", "bytesPerSecond": 1 << 20, "leases": 0 }, { "name": "root" }]);
    assert_eq!(file, json!({ "clients": clients, "fairShare": {} }));

    // A prefix that looks like a pattern is written, and the condition warns about it.
    let pattern = plan(json!({ "prefixes": [{ "prefix": "/events/*" }] }), None);
    assert_eq!(condition_of(&pattern), (true, "LimitNeverMatches"));
    assert!(written_config_map(&pattern).files["limits.json"].contains("/events/*"));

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
        // Without previous limits, none are written. Previous limits are left as they are.
        let first = plan(limits.clone(), None);
        assert_eq!(written_config_map(&first).files["limits.json"], "{}\n");
        let later = plan(limits, Some(map.clone()));
        assert_eq!(
            (condition_of(&later), &later.step),
            ((false, "InvalidLimits"), &None)
        );
        let message = message_of(&later);
        assert!(message.contains(expected_message), "{message}");
    }
}

#[test]
fn refused_flag_is_reported_with_its_field() {
    let mut observed = healthy_cluster(3);
    let pod = observed.members.get_mut(&2).unwrap().pod.as_mut().unwrap();
    pod.ready = false;
    pod.running = false;
    pod.start_refusal = Some(contract::Termination {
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
    planner::access::settings::plan_settings(cluster, observed, |file| {
        limiter::Rules::parse(file.as_bytes())
            .ok()?
            .find_unmatchable()
    })
}
