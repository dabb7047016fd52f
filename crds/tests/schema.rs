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
use sha2::{Digest, Sha256};

/// In a table of expected errors: the object is valid.
const ACCEPTED: &str = "";

/// Each value of `SCHEMA`, with the digest of its CRDs. No program writes this list: only append to it.
const GENERATIONS: &[(u32, &str)] = &[(20, "5b7ac41047e593d4"), (21, "fc7da5511336bcf9")];

/// The digest of all that the CRDs make the API server store, default and refuse.
fn schema_digest() -> String {
    let mut digest = Sha256::new();
    for manifest in manifests::all().unwrap() {
        let mut crd: Value = serde_saphyr::from_str(&manifest.yaml).unwrap();
        remove_descriptions(&mut crd);
        digest.update(crd["spec"].to_string());
    }
    format!("{:x}", digest.finalize())[..16].to_owned()
}

fn remove_descriptions(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            // The schema of a field with this name is an object, and stays.
            fields.retain(|key, value| key != "description" || !value.is_string());
            fields.values_mut().for_each(remove_descriptions);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_descriptions),
        _ => {}
    }
}

#[test]
fn changed_schema_has_a_higher_generation() {
    let &(last, recorded) = GENERATIONS.last().unwrap();
    let digest = schema_digest();
    assert!(
        digest == recorded,
        "The CRDs have changed. An operator must refuse the former ones, which would drop its new fields. Set SCHEMA \
         to {next} in crds/src/manifests.rs, append ({next}, \"{digest}\") to GENERATIONS in crds/tests/schema.rs, \
         and run `make generate`",
        next = last + 1
    );
    assert_eq!(
        manifests::SCHEMA,
        last,
        "SCHEMA in crds/src/manifests.rs must be the last of GENERATIONS"
    );
    assert!(
        GENERATIONS.is_sorted_by(|earlier, later| earlier.0 < later.0),
        "each of GENERATIONS needs a higher number"
    );
}

#[test]
fn crd_files_are_up_to_date() {
    for manifest in manifests::all().unwrap() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("yaml")
            .join(manifest.file);
        let on_disk = fs::read_to_string(&path).unwrap_or_default();
        assert!(
            on_disk == manifest.yaml,
            "{} is out of date: make generate",
            path.display()
        );
    }
}

#[test]
fn the_api_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/crds.md");
    let page = fs::read_to_string(path).unwrap();
    assert!(page == crds::reference::page(), "make generate");
    assert!(page.contains("| `etcd.extraArgs[].name` | string | required |"));
}

/// A cluster from its spec as a user writes it, with the defaults that the types give.
fn cluster(name: &str, spec: Value) -> EtcdCluster {
    let spec: EtcdClusterSpec = serde_json::from_value(spec).unwrap();
    EtcdCluster::new(name, spec)
}

/// The errors of the CEL rules for a cluster; [`ACCEPTED`] if there are none.
fn cel_errors(cluster: &EtcdCluster) -> String {
    match validate_cel(cluster) {
        Ok(()) => String::new(),
        Err(errors) => format!("{errors}"),
    }
}

#[test]
fn valid_specs_are_accepted() {
    // (name of the cluster, spec)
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
        assert_eq!(
            cel_errors(&cluster(name, spec.clone())),
            ACCEPTED,
            "{name} {spec}"
        );
    }
}

#[test]
fn invalid_specs_are_refused() {
    let extra_arg = |name: &str| json!({ "name": name, "value": "x" });
    // (name of the cluster, spec, part of the expected error). An error states the rule that the spec breaks.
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
        // The default electionTimeout is 1000, and the default heartbeatInterval is 100.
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
            json!({ "etcd": { "extraArgs": [extra_arg("pre-vote"), extra_arg("pre-vote")] } }),
            "names a flag twice",
        ),
        (
            "db",
            json!({ "etcd": { "extraArgs": [extra_arg("cairn-pod-uid")] } }),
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
            json!({ "etcd": { "extraArgs": [extra_arg(flag)] } }),
            "may not name a flag that the operator sets",
        ));
    }

    for (name, spec, expected_error) in cases {
        let refusal = cel_errors(&cluster(name, spec.clone()));
        assert!(refusal.contains(expected_error), "{name} {spec}: {refusal}");
    }
}

/// Some values do not mean what a user intends: a size of `2` is 2 bytes, memory of `512m` is half a byte, and a CPU of
/// `500` is 500 cores. They are refused, like an image with two tags, and the error must show the correct form.
#[test]
fn misleading_values_are_refused_with_a_correction() {
    let specs_with_size: [fn(&str) -> Value; 4] = [
        |size| json!({ "storage": { "size": size } }),
        |size| json!({ "etcd": { "quotaBackendBytes": size } }),
        |size| json!({ "defrag": { "rule": { "freeSpaceAbove": size } } }),
        |size| json!({ "defrag": { "rule": { "quotaUsageAbove": 80, "minReclaim": size } } }),
    ];
    for spec_with_size in specs_with_size {
        // A size must be a valid quantity of at least 1Mi.
        for invalid in ["0", "2", "8000", "1023Ki", "-8Gi", "8GB", "8g", "800m", ""] {
            let refusal = cel_errors(&cluster("db", spec_with_size(invalid)));
            assert!(
                refusal.contains("Write 8Gi, not 8"),
                "{}: {refusal}",
                spec_with_size(invalid)
            );
        }
        for valid in ["1Mi", "1048576", "8589934592", "1.5Gi", "8G", "8e9"] {
            assert_eq!(
                cel_errors(&cluster("db", spec_with_size(valid))),
                ACCEPTED,
                "{}",
                spec_with_size(valid)
            );
        }
    }

    let resource_errors = |requests_or_limits: &str, name: &str, amount: &str| {
        let resources = json!({ requests_or_limits: { name: amount } });
        cel_errors(&cluster("db", json!({ "pod": { "resources": resources } })))
    };
    for requests_or_limits in ["requests", "limits"] {
        for (name, amount, expected_error) in [
            ("memory", "512", "Write 512Mi"),
            ("memory", "512m", "Write 512Mi"),
            ("ephemeral-storage", "2", "Write 512Mi"),
            ("cpu", "500", "Write 500m"),
        ] {
            let refusal = resource_errors(requests_or_limits, name, amount);
            assert!(
                refusal.contains(expected_error) && refusal.contains(requests_or_limits),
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
            assert_eq!(
                resource_errors(requests_or_limits, name, amount),
                ACCEPTED,
                "{requests_or_limits} {name} {amount}"
            );
        }
    }

    let repository_errors = |repository: &str| {
        let spec = json!({ "image": { "repository": repository } });
        cel_errors(&cluster("db", spec))
    };
    let digest = format!("registry.example/cairn@sha256:{}", "0".repeat(64));
    for invalid in ["cairn:0.1.0", "registry.example:5000/cairn:0.1.0", &digest] {
        assert!(
            repository_errors(invalid).contains("spec.version is the tag"),
            "{invalid}"
        );
    }
    for valid in ["cairn", "registry.example:5000/a/cairn"] {
        assert_eq!(repository_errors(valid), ACCEPTED, "{valid}");
    }
}

#[test]
fn conflicting_or_incomplete_fields_are_refused() {
    let secret = json!({ "name": "own" });
    let three_secrets = json!({ "serverSecretRef": secret, "trustedCASecretRef": secret, "operatorClientSecretRef": secret });
    let mut both_forms = three_secrets.clone();
    both_forms["secretRef"] = json!({ "server": "a", "trustedCA": "a", "operatorClient": "a" });
    let compaction_args = json!([{ "name": "auto-compaction-retention", "value": "1h" }]);
    let client_service = |client: Value| json!({ "services": { "client": client } });

    // (spec, part of the expected error)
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
        (
            json!({ "etcd": { "extraArgs": compaction_args } }),
            ACCEPTED,
        ),
        (
            json!({ "etcd": { "autoCompaction": { "revisions": 1000 } } }),
            ACCEPTED,
        ),
        (
            json!({ "etcd": { "autoCompaction": {} } }),
            "either retention",
        ),
        // (spec, part of the expected error)
        (
            json!({ "etcd": { "autoCompaction": { "retention": "0s" } } }),
            "turns auto-compaction off",
        ),
        (
            json!({ "etcd": { "autoCompaction": { "retention": "1h" }, "extraArgs": compaction_args } }),
            "remove them from extraArgs",
        ),
        (
            client_service(json!({ "type": "LoadBalancer", "loadBalancerClass": "a" })),
            ACCEPTED,
        ),
        (
            client_service(json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"] })),
            "need type: LoadBalancer",
        ),
        (
            client_service(json!({ "externalTrafficPolicy": "Local" })),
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
        assert_cel_verdict(&cluster("db", spec), expected_error);
    }
}

#[test]
fn newer_field_forms_equal_older_ones() {
    let spec = |spec: Value| cluster("db", spec).spec;
    let soak_time = |canary: Value| {
        spec(json!({ "update": { "canary": canary } }))
            .update
            .canary
            .soak_time()
    };
    assert_eq!(
        soak_time(json!({ "soak": "10m" })),
        soak_time(json!({ "soakSeconds": 600 }))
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
    assert!(cel_errors(&cluster("db", restores)).contains("set backup"));

    let proxied_bucket = |url: &str| json!({ "s3": { "bucket": "b", "serviceAccountName": "a", "proxy": { "url": url } } });
    let azure = |account: &str, endpoint: &str| json!({ "azure": { "account": account, "container": "c", "endpoint": endpoint, "serviceAccountName": "a" } });
    let bucket = |name: &str, endpoint: &str| json!({ "s3": { "bucket": name, "endpoint": endpoint, "serviceAccountName": "a" } });
    // (`spec.backup` of a cluster, part of the expected error)
    for (backup, expected_error) in [
        (json!({ "volume": { "size": "8Gi" } }), ACCEPTED),
        (bucket("b", "https://s3.example.com"), ACCEPTED),
        (json!({}), "exactly one of"),
        (
            json!({ "s3": { "bucket": "b", "ambientCredentials": true } }),
            ACCEPTED,
        ),
        (
            json!({ "s3": { "bucket": "b", "ambientCredentials": false } }),
            "credentialsSecretRef",
        ),
        (
            json!({ "gcs": { "bucket": "b", "serviceAccountName": "a" } }),
            ACCEPTED,
        ),
        (json!({ "gcs": { "bucket": "b" } }), "credentialsSecretRef"),
        (
            json!({ "gcs": { "bucket": "gs://b", "serviceAccountName": "a" } }),
            "only the name",
        ),
        (
            json!({ "gcs": { "bucket": "b", "serviceAccountName": "a" }, "volume": { "size": "1Gi" } }),
            "exactly one of",
        ),
        (azure("a", "https://a.example.com"), ACCEPTED),
        (
            azure("a.blob.core.windows.net", "https://a"),
            "only the name",
        ),
        (azure("a", "https://a/?sig=secret"), "without a query"),
        (json!({ "volume": { "size": "20" } }), "Write 8Gi"),
        (
            json!({ "volume": { "size": "8Gi", "claimName": "a" } }),
            "only claimName",
        ),
        (
            json!({ "volume": { "claimName": "a" }, "keep": { "within": "0s" } }),
            "at least 1m",
        ),
        (
            json!({ "volume": { "claimName": "a" }, "keep": { "within": "14d" } }),
            ACCEPTED,
        ),
        (json!({ "s3": { "bucket": "b" } }), "credentialsSecretRef"),
        (bucket("s3://b/c", "http://a"), "only the name"),
        (bucket("b", "minio:9000"), "is a URL"),
        (proxied_bucket("http://proxy.example.com:3128"), ACCEPTED),
        (proxied_bucket("proxy.example.com:3128"), "has a scheme"),
    ] {
        assert_cel_verdict(&cluster("db", json!({ "backup": backup })), expected_error);
    }

    // (`spec.to` of an EtcdRestore, part of the expected error)
    for (to, expected_error) in [
        (json!({}), ACCEPTED),
        (json!({ "time": "2026-12-24T19:00:00.5+01:00" }), ACCEPTED),
        (Value::Null, "either to or backup"),
        (json!({ "time": "2026-12-24T18:00:00" }), "a zone"),
        (json!({ "revision": 1, "index": 1 }), "only one"),
    ] {
        let spec = serde_json::from_value(json!({ "cluster": "db", "to": to })).unwrap();
        assert_cel_verdict(&crds::EtcdRestore::new("undo", spec), expected_error);
    }
}

#[test]
fn undo_has_a_moment_or_a_saved_plan() {
    for (mut undo, expected_error) in [
        (json!({ "to": { "revision": 1 } }), ACCEPTED),
        (json!({ "revert": "a" }), ACCEPTED),
        (json!({}), "set to.time"),
        (
            json!({ "revert": "a", "resume": "a" }),
            "either resume or revert",
        ),
        (
            json!({ "revert": "a", "to": { "revision": 1 } }),
            "set only prefix",
        ),
        (
            json!({ "resume": "a", "onlyMissing": true }),
            "set only prefix",
        ),
    ] {
        undo["prefix"] = json!("a/");
        let spec = serde_json::from_value(json!({ "cluster": "db", "undo": undo })).unwrap();
        assert_cel_verdict(&crds::EtcdRestore::new("undo", spec), expected_error);
    }
}

/// A nullable field must not have a default, because the API server would keep an explicit null instead of applying it.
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
    // (new spec, part of the expected error or `None` if the update is accepted)
    for (new, expected_error) in [
        (
            json!({ "storage": { "size": "16Gi", "storageClassName": "fast" } }),
            None,
        ),
        (
            json!({ "replicas": 5, "storage": { "size": "8192Mi", "storageClassName": "fast" } }),
            None,
        ),
        // A smaller size or another StorageClass is accepted: the operator replaces the members.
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
        match expected_error {
            Some(expected_error) => assert!(refusal.contains(expected_error), "{new}: {refusal}"),
            None => assert_eq!(refusal, "", "{new}"),
        }
    }
}

/// The CRD must validate labels and CIDRs. Otherwise the API server would accept the EtcdCluster, but refuse the
/// objects that the operator creates from it.
#[test]
fn labels_and_cidrs_are_validated() {
    let crd = serde_json::to_value(EtcdCluster::crd()).unwrap();
    let spec_path = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties";
    let ip_block_path = "items/properties/ipBlock/properties";
    for field in [
        "pod/properties/labels/additionalProperties".to_owned(),
        "services/properties/client/properties/labels/additionalProperties".to_owned(),
        format!("networkPolicy/properties/clientFrom/{ip_block_path}/cidr"),
        format!("networkPolicy/properties/metricsFrom/{ip_block_path}/cidr"),
        format!("networkPolicy/properties/egressTo/{ip_block_path}/except/items"),
    ] {
        let schema = crd.pointer(&format!("{spec_path}/{field}"));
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
    // Guard against a traversal that finds no defaults and so checks nothing.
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

/// Asserts that the CEL rules refuse `object` with an error that contains `expected_error`. If that is [`ACCEPTED`],
/// asserts that they accept the object.
fn assert_cel_verdict<K: CustomResourceExt + Serialize>(object: &K, expected_error: &str) {
    let refusal = validate_cel(object).map_or_else(|errors| errors.to_string(), |()| String::new());
    let is_expected = if expected_error == ACCEPTED {
        refusal.is_empty()
    } else {
        refusal.contains(expected_error)
    };
    assert!(is_expected, "{}: {refusal}", json!(object));
}

#[test]
fn authentication_needs_tls_and_distinct_issuers() {
    let issuer = |name: &str, host: &str| json!({ "name": name, "url": format!("https://{host}"), "audiences": ["a"] });
    let spec_with_issuers = |issuers: Value| json!({ "auth": { "issuers": issuers } });
    let spec_with_issuer_fields = |fields: [(&str, &str); 2]| {
        let mut issuer = issuer("a", "a");
        for (field, value) in fields {
            issuer[field] = json!(value);
        }
        spec_with_issuers(json!([issuer]))
    };
    let url = "https://b";

    // (spec, part of the expected error). The arguments of `issuer` are the issuer's name and its host.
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
            spec_with_issuers(json!([issuer("a", "a"), issuer("b", "b")])),
            ACCEPTED,
        ),
        (
            spec_with_issuers(json!([issuer("a", "a"), issuer("a", "b")])),
            "same name",
        ),
        (
            spec_with_issuers(json!([issuer("a", "a"), issuer("b", "a")])),
            "same url",
        ),
        (
            spec_with_issuers(json!([issuer("kubernetes", "a")])),
            "reserved",
        ),
        (
            spec_with_issuer_fields([("jwksURL", url), ("certificateAuthority", "a")]),
            ACCEPTED,
        ),
        (
            spec_with_issuer_fields([("jwksURL", url), ("discoveryURL", url)]),
            "only one of",
        ),
        (
            spec_with_issuer_fields([("jwks", "{}"), ("certificateAuthority", "a")]),
            "nothing is fetched",
        ),
    ] {
        assert_cel_verdict(&cluster("db", spec), expected_error);
    }
}

/// Parses the spec of an EtcdUser or EtcdRole that belongs to this cluster.
fn spec_for_cluster<T: DeserializeOwned>(cluster: &str, mut spec: Value) -> T {
    spec["cluster"] = json!(cluster);
    serde_json::from_value(spec).unwrap()
}

#[test]
fn user_needs_one_login_and_no_root() {
    let password = json!({ "secretRef": { "name": "a" } });
    let service_account = json!({ "name": "a" });
    // One character more than the common name of a certificate may have.
    let long_name = "a".repeat(65);

    // (name of the EtcdUser, spec, part of the expected error)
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
        // The object may be called root if the user in etcd gets another name.
        (
            "root",
            json!({ "serviceAccount": service_account }),
            ACCEPTED,
        ),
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
            json!({ "serviceAccount": service_account, "username": "b" }),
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
        assert_cel_verdict(
            &EtcdUser::new(name, spec_for_cluster("db", spec)),
            expected_error,
        );
    }

    // The cluster of an EtcdUser cannot be changed.
    let user = |cluster| {
        EtcdUser::new(
            "app",
            spec_for_cluster(cluster, json!({ "certificate": {} })),
        )
    };
    assert!(validate_cel_update(&user("db"), &user("db")).is_ok());
    assert!(validate_cel_update(&user("other"), &user("db")).is_err());
}

#[test]
fn permission_needs_exactly_one_key_form() {
    let range = |start: &str, end: &str| json!({ "range": { "start": start, "end": end } });
    // (name of the EtcdRole, permission, part of the expected error)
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
        let spec = spec_for_cluster("db", json!({ "permissions": [permission] }));
        assert_cel_verdict(&EtcdRole::new(name, spec), expected_error);
    }
    // The cluster of an EtcdRole cannot be changed.
    let role = |cluster| EtcdRole::new("app", spec_for_cluster(cluster, json!({})));
    assert!(validate_cel_update(&role("other"), &role("db")).is_err());
}

#[test]
fn incomplete_limits_and_audit_are_refused() {
    let spec_with_client_limit = |rule: Value| json!({ "clientLimits": { "clients": [rule] } });
    for (spec, expected_error) in [
        (
            spec_with_client_limit(json!({ "name": "a", "storedBytes": "1Mi", "keyPrefix": "/a" })),
            ACCEPTED,
        ),
        (
            spec_with_client_limit(json!({ "name": "a", "storedBytes": "1Mi" })),
            "belong together",
        ),
        (
            spec_with_client_limit(json!({ "name": "a", "burst": 1 })),
            "burst needs",
        ),
        (
            json!({ "clientLimits": { "prefixes": [{ "prefix": "", "burst": 1 }] } }),
            "burst needs",
        ),
        (json!({ "audit": {} }), ACCEPTED),
        (json!({ "audit": { "stdout": false } }), "needs an output"),
    ] {
        assert_cel_verdict(&cluster("db", spec), expected_error);
    }
}
