//! The schema as the API server sees it: the CRD files match the types, defaults are within their own bounds, and the
//! CEL rules accept valid specs and refuse invalid ones.

#![allow(clippy::unwrap_used)]

use std::{fs, path::Path};

use crds::{EtcdCluster, EtcdClusterSpec, EtcdRole, EtcdUser, cluster::OPERATOR_FLAGS, manifests};
use kube::{
    CustomResourceExt,
    core::cel::{validate_cel, validate_cel_update},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

/// In a table of expected errors: the object is valid.
const ACCEPTED: &str = "";

#[test]
fn crd_files_are_up_to_date() {
    for manifest in manifests::all().unwrap() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("yaml")
            .join(manifest.file);
        let on_disk = fs::read_to_string(&path).unwrap_or_default();
        assert!(
            on_disk == manifest.yaml,
            "{} is out of date: cargo run -p crds --bin crdgen",
            path.display()
        );
    }
}

#[test]
fn the_api_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/crds.md");
    let page = fs::read_to_string(path).unwrap();
    assert!(
        page == crds::reference::page(),
        "cargo run -p crds --bin crdgen"
    );
    assert!(page.contains("| `etcd.extraArgs[].name` | string | required |"));
}

/// A cluster from its spec as a user writes it, with the defaults that the types give.
fn cluster(name: &str, spec: Value) -> EtcdCluster {
    let spec: EtcdClusterSpec = serde_json::from_value(spec).unwrap();
    EtcdCluster::new(name, spec)
}

fn refusals(cluster: &EtcdCluster) -> String {
    match validate_cel(cluster) {
        Ok(()) => String::new(),
        Err(errors) => format!("{errors}"),
    }
}

#[test]
fn valid_specs_are_accepted() {
    for (name, spec) in [
        ("db", json!({})),
        ("db", json!({ "replicas": 1 })),
        (
            "a-very-long-name-that-is-just-short-enough",
            json!({ "replicas": 9 }),
        ),
        (
            "db",
            json!({ "storage": { "size": "1.5Gi", "storageClassName": "fast" } }),
        ),
        ("db", json!({ "etcd": { "quotaBackendBytes": "8Gi" } })),
        (
            "db",
            json!({ "etcd": { "extraArgs": [{ "name": "snapshot-count", "value": "1" }] } }),
        ),
        (
            "db",
            json!({ "etcd": { "heartbeatInterval": 200, "electionTimeout": 1000 } }),
        ),
        ("db", json!({ "etcd": { "electionTimeout": 500 } })),
        (
            "db",
            json!({ "networkPolicy": { "clientFrom": [
                { "namespaceSelector": {}, "podSelector": {} },
                { "ipBlock": { "cidr": "10.0.0.0/8" } },
            ] } }),
        ),
    ] {
        assert_eq!(refusals(&cluster(name, spec.clone())), "", "{name} {spec}");
    }
}

#[test]
fn invalid_specs_are_refused() {
    let argument = |name: &str| json!({ "name": name, "value": "x" });
    // The cluster's name, its spec, and a part of the expected error.
    let mut cases = vec![
        ("db", json!({ "replicas": 2 }), "replicas is odd"),
        ("db", json!({ "replicas": 4 }), "replicas is odd"),
        (
            "a-very-long-name-that-is-one-character-too-l",
            json!({}),
            "at most 42 characters",
        ),
        ("1db", json!({}), "starts with a letter"),
        ("my.db", json!({}), "starts with a letter"),
        (
            "db",
            json!({ "maintenanceWindows": [{ "schedule": "0 2 * * 6", "duration": "0h0m" }] }),
            "never opens",
        ),
        (
            "db",
            json!({ "defrag": { "schedule": "* 3 * * 0" } }),
            "Write 0 3 * * *",
        ),
        (
            "db",
            json!({ "tls": { "client": { "extraSANs": ["10.0.0.9", "db.example.com:2379"] } } }),
            "not etcd.example.com:2379",
        ),
        (
            "db",
            json!({ "etcd": { "heartbeatInterval": 201 } }),
            "at least five times heartbeatInterval",
        ),
        (
            "db",
            json!({ "etcd": { "electionTimeout": 499 } }),
            "at least five times heartbeatInterval",
        ),
        (
            "db",
            json!({ "etcd": { "extraArgs": [argument("pre-vote"), argument("pre-vote")] } }),
            "names a flag twice",
        ),
        (
            "db",
            json!({ "etcd": { "extraArgs": [argument("cairn-pod-uid")] } }),
            "may not name a flag that the operator sets",
        ),
        (
            "db",
            json!({ "networkPolicy": { "clientFrom": [{}] } }),
            "a peer has either an ipBlock, or",
        ),
        (
            "db",
            json!({ "networkPolicy": { "egressTo": [{ "podSelector": {}, "ipBlock": { "cidr": "10.0.0.0/8" } }] } }),
            "a peer has either an ipBlock, or",
        ),
    ];

    for flag in OPERATOR_FLAGS {
        cases.push((
            "db",
            json!({ "etcd": { "extraArgs": [argument(flag)] } }),
            "may not name a flag that the operator sets",
        ));
    }

    for (name, spec, message) in cases {
        let refusal = refusals(&cluster(name, spec.clone()));
        assert!(refusal.contains(message), "{name} {spec}: {refusal}");
    }
}

/// Values that users type and that would mean something else: 2 bytes, half a byte, 500 CPUs, an image with two tags.
#[test]
fn misleading_values_are_refused_with_a_correction() {
    let sizes: [fn(&str) -> Value; 4] = [
        |size| json!({ "storage": { "size": size } }),
        |size| json!({ "etcd": { "quotaBackendBytes": size } }),
        |size| json!({ "defrag": { "rule": { "freeSpaceAbove": size } } }),
        |size| json!({ "defrag": { "rule": { "quotaUsageAbove": 80, "minReclaim": size } } }),
    ];
    for spec in sizes {
        for invalid in ["0", "2", "8000", "1023Ki", "-8Gi", "8GB", "8g", "800m", ""] {
            let refusal = refusals(&cluster("db", spec(invalid)));
            assert!(
                refusal.contains("Write 8Gi, not 8"),
                "{}: {refusal}",
                spec(invalid)
            );
        }
        for valid in ["1Mi", "1048576", "8589934592", "1.5Gi", "8G", "8e9"] {
            assert_eq!(refusals(&cluster("db", spec(valid))), "", "{}", spec(valid));
        }
    }

    let resources = |part: &str, name: &str, amount: &str| {
        let resources = json!({ part: { name: amount } });
        refusals(&cluster("db", json!({ "pod": { "resources": resources } })))
    };
    for part in ["requests", "limits"] {
        for (name, amount, expected_error) in [
            ("memory", "512", "Write 512Mi"),
            ("memory", "512m", "Write 512Mi"),
            ("ephemeral-storage", "2", "Write 512Mi"),
            ("cpu", "500", "Write 500m"),
        ] {
            let refusal = resources(part, name, amount);
            assert!(
                refusal.contains(expected_error) && refusal.contains(part),
                "{refusal}"
            );
        }
        for (name, amount) in [
            ("memory", "512Mi"),
            ("memory", "4294967296"),
            ("ephemeral-storage", "1Gi"),
            ("cpu", "500m"),
            ("cpu", "64"),
            ("hugepages-2Mi", "0"),
        ] {
            assert_eq!(resources(part, name, amount), "", "{part} {name} {amount}");
        }
    }

    let image = |repository: &str| {
        let spec = json!({ "image": { "repository": repository } });
        refusals(&cluster("db", spec))
    };
    let digest = format!("registry.example/cairn@sha256:{}", "0".repeat(64));
    for invalid in ["cairn:0.1.0", "registry.example:5000/cairn:0.1.0", &digest] {
        assert!(
            image(invalid).contains("spec.version is the tag"),
            "{invalid}"
        );
    }
    for valid in ["cairn", "registry.example:5000/a/cairn"] {
        assert_eq!(image(valid), "", "{valid}");
    }
}

#[test]
fn conflicting_or_incomplete_fields_are_refused() {
    let secret = json!({ "name": "own" });
    let three_secrets = json!({ "serverSecretRef": secret, "trustedCASecretRef": secret, "operatorClientSecretRef": secret });
    let mut both_forms = three_secrets.clone();
    both_forms["secretRef"] = json!({ "server": "a", "trustedCA": "a", "operatorClient": "a" });
    let flag = json!([{ "name": "auto-compaction-retention", "value": "1h" }]);
    let client = |client: Value| json!({ "services": { "client": client } });

    for (spec, expected_error) in [
        (json!({ "tls": { "client": three_secrets } }), ACCEPTED),
        (
            json!({ "tls": { "client": { "serverSecretRef": secret } } }),
            "set all of",
        ),
        (
            json!({ "tls": { "client": both_forms } }),
            "remove secretRef",
        ),
        (
            json!({ "update": { "canary": { "soak": "10m" } } }),
            ACCEPTED,
        ),
        (
            json!({ "update": { "canary": { "soak": "10m", "soakSeconds": 5 } } }),
            "remove soakSeconds",
        ),
        (json!({ "etcd": { "extraArgs": flag } }), ACCEPTED),
        (
            json!({ "etcd": { "autoCompaction": { "revisions": 1000 } } }),
            ACCEPTED,
        ),
        (
            json!({ "etcd": { "autoCompaction": {} } }),
            "either retention",
        ),
        (
            json!({ "etcd": { "autoCompaction": { "retention": "0s" } } }),
            "turns auto-compaction off",
        ),
        (
            json!({ "etcd": { "autoCompaction": { "retention": "1h" }, "extraArgs": flag } }),
            "remove them from extraArgs",
        ),
        (
            client(json!({ "type": "LoadBalancer", "loadBalancerClass": "a" })),
            ACCEPTED,
        ),
        (
            client(json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"] })),
            "need type: LoadBalancer",
        ),
        (
            client(json!({ "externalTrafficPolicy": "Local" })),
            "LoadBalancer or NodePort",
        ),
        (
            json!({ "commonLabels": { "example.com/team": "a" } }),
            ACCEPTED,
        ),
        (
            json!({ "commonLabels": { "my team": "a" } }),
            "a key is a name",
        ),
        (
            json!({ "commonAnnotations": { "a/b/c": "a" } }),
            "a key is a name",
        ),
    ] {
        assert_rules(&cluster("db", spec), expected_error);
    }
}

#[test]
fn newer_field_forms_equal_older_ones() {
    let spec = |spec: Value| cluster("db", spec).spec;
    let soak = |canary: Value| {
        spec(json!({ "update": { "canary": canary } }))
            .update
            .canary
            .soak_time()
    };
    assert_eq!(
        soak(json!({ "soak": "10m" })),
        soak(json!({ "soakSeconds": 600 }))
    );

    let retention_seconds = |time: &str| {
        let storage = spec(json!({ "storage": { "retain": { "onReplace": time } } })).storage;
        storage
            .retain
            .time_after_replace()
            .map(|time| time.as_secs())
    };
    assert_eq!(
        ["Delete", "0s", "1h", "Retain"].map(retention_seconds),
        [Some(0), Some(0), Some(3600), None]
    );

    let secrets = |client: Value| {
        spec(json!({ "tls": { "client": client } }))
            .tls
            .client
            .secrets()
            .unwrap()
    };
    assert_eq!(
        secrets(json!({ "secretRef": { "server": "a", "trustedCA": "b", "operatorClient": "c" } })),
        secrets(json!({
            "serverSecretRef": { "name": "a" }, "trustedCASecretRef": { "name": "b" }, "operatorClientSecretRef": { "name": "c" },
        }))
    );
}

/// `kubectl apply` stores a copy of the object in an annotation.
#[test]
fn the_crd_fits_into_an_annotation() {
    let bytes = serde_json::to_vec(&EtcdCluster::crd()).unwrap().len();
    assert!(bytes < 256 << 10, "{bytes}");
}

#[test]
fn mistakes_in_backups_are_refused() {
    let restores = json!({ "bootstrap": { "onExistingBackup": "Restore" } });
    assert!(refusals(&cluster("db", restores)).contains("set backup"));

    let proxied = |url: &str| json!({ "s3": { "bucket": "b", "serviceAccountName": "a", "proxy": { "url": url } } });
    let bucket = |name: &str, endpoint: &str| json!({ "s3": { "bucket": name, "endpoint": endpoint, "serviceAccountName": "a" } });
    for (backup, expected_error) in [
        (json!({ "volume": { "size": "8Gi" } }), ACCEPTED),
        (bucket("b", "https://s3.example.com"), ACCEPTED),
        (json!({}), "either s3 or volume"),
        (json!({ "volume": { "size": "20" } }), "Write 8Gi"),
        (
            json!({ "volume": { "size": "8Gi", "claimName": "a" } }),
            "only claimName",
        ),
        (
            json!({ "volume": { "claimName": "a" }, "keep": { "within": "0s" } }),
            "at least 1m",
        ),
        (json!({ "s3": { "bucket": "b" } }), "credentialsSecretRef"),
        (bucket("s3://b/c", "http://a"), "only the name"),
        (bucket("b", "minio:9000"), "is a URL"),
        (proxied("http://proxy.example.com:3128"), ACCEPTED),
        (proxied("proxy.example.com:3128"), "has a scheme"),
    ] {
        assert_rules(&cluster("db", json!({ "backup": backup })), expected_error);
    }

    for (to, expected_error) in [
        (json!({}), ACCEPTED),
        (json!({ "time": "2026-12-24T19:00:00.5+01:00" }), ACCEPTED),
        (Value::Null, "either to or backup"),
        (json!({ "time": "2026-12-24T18:00:00" }), "a zone"),
        (json!({ "revision": 1, "index": 1 }), "only one"),
    ] {
        let spec = serde_json::from_value(json!({ "cluster": "db", "to": to })).unwrap();
        assert_rules(&crds::EtcdRestore::new("undo", spec), expected_error);
    }
}

/// The API server keeps a null where a field may be one, and would not put the default there.
#[test]
fn fields_with_a_default_are_never_null() {
    fn find_nullable_defaults(schema: &Value, path: &str, found: &mut Vec<String>) {
        if schema.get("default").is_some() && schema["nullable"] == true {
            found.push(path.to_owned());
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            find_nullable_defaults(field, &format!("{path}.{name}"), found);
        }
        for inner in ["items", "additionalProperties"] {
            if schema[inner].is_object() {
                find_nullable_defaults(&schema[inner], &format!("{path}[]"), found);
            }
        }
    }
    let crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    let mut found = Vec::new();
    let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    find_nullable_defaults(schema, "", &mut found);
    assert_eq!(found, Vec::<String>::new());
}

#[test]
fn updates_follow_the_transition_rules() {
    let old = json!({ "storage": { "size": "8Gi", "storageClassName": "fast" } });
    for (new, message) in [
        (
            json!({ "storage": { "size": "16Gi", "storageClassName": "fast" } }),
            None,
        ),
        (
            json!({ "replicas": 5, "storage": { "size": "8192Mi", "storageClassName": "fast" } }),
            None,
        ),
        // Members are replaced for these.
        (
            json!({ "storage": { "size": "4Gi", "storageClassName": "slow" } }),
            None,
        ),
        (json!({ "storage": { "size": "8Gi" } }), None),
        (
            json!({ "replicas": 2, "storage": { "size": "8Gi", "storageClassName": "fast" } }),
            Some("replicas is odd"),
        ),
    ] {
        let result = validate_cel_update(&cluster("db", new.clone()), &cluster("db", old.clone()));
        let refusal = result.map_or_else(|errors| errors.to_string(), |()| String::new());
        match message {
            Some(message) => assert!(refusal.contains(message), "{new}: {refusal}"),
            None => assert_eq!(refusal, "", "{new}"),
        }
    }
}

/// Otherwise the API server would refuse the objects that the operator creates from these fields.
#[test]
fn labels_and_cidrs_are_validated() {
    let crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    let spec = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    let block = "items/properties/ipBlock/properties";
    for field in [
        "pod/properties/labels/additionalProperties".to_owned(),
        "services/properties/client/properties/labels/additionalProperties".to_owned(),
        format!("networkPolicy/properties/clientFrom/{block}/cidr"),
        format!("networkPolicy/properties/metricsFrom/{block}/cidr"),
        format!("networkPolicy/properties/egressTo/{block}/except/items"),
    ] {
        let schema = crd.pointer(&format!("{spec}/{field}"));
        assert!(schema.unwrap()["pattern"].is_string(), "{field}");
    }
}

/// The API server refuses a CRD whose defaults break its own bounds.
#[test]
fn defaults_keep_within_bounds() {
    let crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    let mut checked = 0;
    check_defaults(schema, None, "", &mut checked);
    assert!(checked > 5, "only {checked} defaults were looked at");
}

/// Checks the default of a field, and the value that it inherits from the default of a parent. Then checks its children.
fn check_defaults(schema: &Value, inherited: Option<&Value>, path: &str, checked: &mut u32) {
    let defaults = [schema.get("default"), inherited];
    for default in defaults.into_iter().flatten() {
        *checked += 1;
        if let Some(number) = default.as_f64() {
            let minimum = schema["minimum"].as_f64().unwrap_or(f64::MIN);
            let maximum = schema["maximum"].as_f64().unwrap_or(f64::MAX);
            assert!(
                (minimum..=maximum).contains(&number),
                "{path}: the default {number} is out of bounds"
            );
        }
        if let Some(allowed) = schema["enum"].as_array() {
            assert!(
                allowed.contains(default),
                "{path}: the default {default} is none of {allowed:?}"
            );
        }
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let inherited = schema
            .get("default")
            .and_then(|default| default.get(name))
            .or_else(|| inherited.and_then(|inherited| inherited.get(name)));
        check_defaults(field, inherited, &format!("{path}.{name}"), checked);
    }
}

#[test]
fn crd_has_scale_subresource_and_columns() {
    let crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    let version = &crd["spec"]["versions"][0];
    assert_eq!(
        version["subresources"]["scale"]["specReplicasPath"],
        ".spec.replicas"
    );
    assert_eq!(
        version["subresources"]["scale"]["labelSelectorPath"],
        ".status.selector"
    );
    let columns = version["additionalPrinterColumns"].as_array().unwrap();
    let names: Vec<&str> = columns
        .iter()
        .filter_map(|column| column["name"].as_str())
        .collect();
    assert_eq!(
        names,
        [
            "Ready", "Status", "Leader", "Version", "DB Size", "Backup", "Age", "Message"
        ]
    );
}

/// Asserts that the CEL rules refuse an object with an error that contains this text, or that it is [`ACCEPTED`].
fn assert_rules<K: CustomResourceExt + Serialize>(object: &K, expected_error: &str) {
    let refusal = validate_cel(object).map_or_else(|errors| errors.to_string(), |()| String::new());
    let is_expected =
        refusal.contains(expected_error) && refusal.is_empty() == expected_error.is_empty();
    assert!(is_expected, "{}: {refusal}", json!(object));
}

#[test]
fn authentication_needs_tls_and_distinct_issuers() {
    let issuer = |name: &str, host: &str| json!({ "name": name, "url": format!("https://{host}"), "audiences": ["a"] });
    let issuers = |issuers: Value| json!({ "auth": { "issuers": issuers } });
    let issuer_with = |fields: [(&str, &str); 2]| {
        let mut issuer = issuer("a", "a");
        for (field, value) in fields {
            issuer[field] = json!(value);
        }
        issuers(json!([issuer]))
    };
    let url = "https://b";

    for (spec, expected_error) in [
        (json!({ "auth": { "serviceAccounts": {} } }), ACCEPTED),
        (
            json!({ "auth": { "enabled": false }, "tls": { "enabled": false } }),
            ACCEPTED,
        ),
        (
            json!({ "auth": {}, "tls": { "enabled": false } }),
            "needs TLS",
        ),
        (
            issuers(json!([issuer("a", "a"), issuer("b", "b")])),
            ACCEPTED,
        ),
        (
            issuers(json!([issuer("a", "a"), issuer("a", "b")])),
            "same name",
        ),
        (
            issuers(json!([issuer("a", "a"), issuer("b", "a")])),
            "same url",
        ),
        (issuers(json!([issuer("kubernetes", "a")])), "reserved"),
        (
            issuer_with([("jwksURL", url), ("certificateAuthority", "a")]),
            ACCEPTED,
        ),
        (
            issuer_with([("jwksURL", url), ("discoveryURL", url)]),
            "only one of",
        ),
        (
            issuer_with([("jwks", "{}"), ("certificateAuthority", "a")]),
            "nothing is fetched",
        ),
    ] {
        assert_rules(&cluster("db", spec), expected_error);
    }
}

fn spec_in<T: DeserializeOwned>(cluster: &str, mut spec: Value) -> T {
    spec["cluster"] = json!(cluster);
    serde_json::from_value(spec).unwrap()
}

#[test]
fn user_needs_one_login_and_no_root() {
    let password = json!({ "secretRef": { "name": "a" } });
    let account = json!({ "name": "a" });
    let long_name = "a".repeat(65);

    for (name, spec, expected_error) in [
        (
            "app",
            json!({ "password": password, "roles": ["root"] }),
            ACCEPTED,
        ),
        (
            "app",
            json!({ "token": { "issuer": "a", "claim": "b" } }),
            ACCEPTED,
        ),
        ("root", json!({ "serviceAccount": account }), ACCEPTED),
        (
            "root",
            json!({ "certificate": {}, "username": "admin" }),
            ACCEPTED,
        ),
        (&long_name, json!({ "password": password }), ACCEPTED),
        ("app", json!({}), "exactly one of"),
        (
            "app",
            json!({ "password": password, "certificate": {} }),
            "exactly one of",
        ),
        (
            "app",
            json!({ "serviceAccount": account, "username": "b" }),
            "remove username",
        ),
        (
            "root",
            json!({ "password": password }),
            "belongs to the operator",
        ),
        (
            "app",
            json!({ "certificate": {}, "username": "root" }),
            "belongs to the operator",
        ),
        (&long_name, json!({ "certificate": {} }), "at most 64"),
    ] {
        assert_rules(&EtcdUser::new(name, spec_in("db", spec)), expected_error);
    }

    let user = |cluster| EtcdUser::new("app", spec_in(cluster, json!({ "certificate": {} })));
    assert!(validate_cel_update(&user("db"), &user("db")).is_ok());
    assert!(validate_cel_update(&user("other"), &user("db")).is_err());
}

#[test]
fn permission_needs_exactly_one_key_form() {
    let range = |start: &str, end: &str| json!({ "range": { "start": start, "end": end } });
    for (name, mut permission, expected_error) in [
        ("app", json!({ "prefix": "" }), ACCEPTED),
        ("app", range("a", "b"), ACCEPTED),
        ("app", json!({ "range": { "start": "a" } }), ACCEPTED),
        ("app", range("a", "a"), "after its start"),
        ("app", json!({}), "exactly one of"),
        (
            "app",
            json!({ "key": "a", "prefix": "a" }),
            "exactly one of",
        ),
        ("root", json!({ "key": "a" }), "built in"),
    ] {
        permission["access"] = json!("Read");
        let spec = spec_in("db", json!({ "permissions": [permission] }));
        assert_rules(&EtcdRole::new(name, spec), expected_error);
    }
    let role = |cluster| EtcdRole::new("app", spec_in(cluster, json!({})));
    assert!(validate_cel_update(&role("other"), &role("db")).is_err());
}

#[test]
fn incomplete_limits_and_audit_are_refused() {
    let client = |rule: Value| json!({ "clientLimits": { "clients": [rule] } });
    for (spec, expected_error) in [
        (
            client(json!({ "name": "a", "storedBytes": "1Mi", "keyPrefix": "/a" })),
            ACCEPTED,
        ),
        (
            client(json!({ "name": "a", "storedBytes": "1Mi" })),
            "belong together",
        ),
        (client(json!({ "name": "a", "burst": 1 })), "burst needs"),
        (
            json!({ "clientLimits": { "prefixes": [{ "prefix": "", "burst": 1 }] } }),
            "burst needs",
        ),
        (json!({ "audit": {} }), ACCEPTED),
        (json!({ "audit": { "stdout": false } }), "needs an output"),
    ] {
        assert_rules(&cluster("db", spec), expected_error);
    }
}
