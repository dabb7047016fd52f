//! Reads the settings of an etcd from its StatefulSet, and proposes the EtcdCluster that replaces it.

use anyhow::{Context as _, Result, bail, ensure};
use contract::room::min_disk_bytes;
use crds::{migration::SourceService, quantity};
use k8s_openapi::api::{
    apps::v1::{StatefulSet, StatefulSetSpec},
    core::v1::{Container, KeyToPath, PodSpec, Service},
    networking::v1::NetworkPolicy,
};
use kube::ResourceExt;
use planner::{
    desired::migration::describe_service,
    names::{CLIENT_PORT, MIGRATE_TO},
};
use serde_json::{Value, json};

use super::protection::Pods;
use crate::cli::MigrateArgs;

/// The entries of the Secret with the copied credentials.
pub const PASSWORD_ENTRY: &str = "password";
const JWT_KEY_ENTRY: &str = "jwt-key";
/// The most members that an EtcdCluster has.
const MAX_REPLICAS: i32 = 9;
const GIB: u64 = 1 << 30;
const DEFAULT_QUOTA: u64 = 2 * GIB;
/// etcd's numeric flags that the spec has, with their fields.
const NUMERIC_FLAGS: [(&str, &str); 5] = [
    ("quota-backend-bytes", "quotaBackendBytes"),
    ("max-request-bytes", "maxRequestBytes"),
    ("max-txn-ops", "maxTxnOps"),
    ("heartbeat-interval", "heartbeatInterval"),
    ("election-timeout", "electionTimeout"),
];
/// The other flags that the spec takes over.
const OTHER_FLAGS: [&str; 4] = [
    "auth-token",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "client-cert-auth",
];
/// How the flags begin that the operator has its own values for.
const MEMBER_FLAGS: [&str; 11] = [
    "advertise-",
    "cert-file",
    "data-dir",
    "initial-",
    "key-file",
    "listen-",
    "name",
    "peer-",
    "root-password",
    "trusted-ca-file",
    "wal-dir",
];
/// The labels that Kubernetes adds to each pod of a StatefulSet.
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Where the source has a password or a key.
#[derive(Debug, PartialEq, Eq)]
pub enum Credential {
    Literal(String),
    Entry { secret: String, key: String },
}

pub struct Proposal {
    /// The EtcdCluster, without the fields that have their defaults.
    pub manifest: Value,
    pub services: Vec<SourceService>,
    /// What the Secret of [`credentials_secret`] must have, by entry.
    pub credentials: Vec<(&'static str, Credential)>,
    /// What the user should check.
    pub notes: Vec<String>,
}

pub fn credentials_secret(cluster: &str) -> String {
    format!("{cluster}-migrated-auth")
}

/// The container that runs etcd.
struct Etcd<'a> {
    pod: &'a PodSpec,
    container: &'a Container,
}

impl<'a> Etcd<'a> {
    fn find(pod: &'a PodSpec) -> Option<Self> {
        let mut candidates = pod
            .containers
            .iter()
            .map(|container| Self { pod, container });
        candidates
            .find(|etcd| pod.containers.len() == 1 || etcd.flag("listen-client-urls").is_some())
    }

    /// The value of a flag. It may be an argument, a word of a shell script, or a variable.
    fn flag(&self, name: &str) -> Option<String> {
        let mut words = self.words().peekable();
        let flag = format!("--{name}");
        while let Some(word) = words.next() {
            let value = match word.strip_prefix(&flag) {
                Some("") => Some(
                    words
                        .next_if(|next| !next.starts_with(['-', '\\']))
                        .unwrap_or("true"),
                ),
                rest => rest.and_then(|rest| rest.strip_prefix('=')),
            };
            if let Some(value) = value {
                return Some(value.trim_matches(['"', '\'']).to_owned());
            }
        }
        match self.variable(&format!("ETCD_{}", name.to_uppercase().replace('-', "_")))? {
            Credential::Literal(value) => Some(value),
            Credential::Entry { .. } => None,
        }
    }

    fn words(&self) -> impl Iterator<Item = &str> {
        let container = self.container;
        let arguments = container.command.iter().chain(&container.args).flatten();
        arguments.flat_map(|argument| argument.split_whitespace())
    }

    /// The names of flags and variables that the spec does not get. Their values may be secret.
    fn other_settings(&self) -> Vec<&str> {
        let flags = self.words().filter_map(|word| word.split('=').next());
        let variables = self
            .container
            .env
            .iter()
            .flatten()
            .map(|variable| variable.name.as_str());
        let is_left = |name: &str| {
            let flag = name.to_lowercase().replace('_', "-");
            let has_field = OTHER_FLAGS.contains(&flag.as_str())
                || NUMERIC_FLAGS.iter().any(|(known, _)| *known == flag);
            let is_taken = has_field && self.flag(&flag).is_some();
            !flag.is_empty()
                && !is_taken
                && !MEMBER_FLAGS.iter().any(|start| flag.starts_with(start))
        };
        let words = flags.chain(variables);
        words
            .filter(|word| {
                word.strip_prefix("--")
                    .or(word.strip_prefix("ETCD_"))
                    .is_some_and(is_left)
            })
            .collect()
    }

    fn variable(&self, name: &str) -> Option<Credential> {
        let mut variables = self.container.env.iter().flatten();
        let variable = variables.rfind(|variable| variable.name == name)?;
        match variable
            .value_from
            .as_ref()
            .and_then(|from| from.secret_key_ref.clone())
        {
            Some(entry) => Some(Credential::Entry {
                secret: entry.name,
                key: entry.key,
            }),
            None => variable
                .value
                .clone()
                .filter(|value| !value.is_empty())
                .map(Credential::Literal),
        }
    }

    /// The entry of a Secret that is mounted at this path.
    fn file(&self, path: &str) -> Option<Credential> {
        let mounts = self.container.volume_mounts.iter().flatten();
        let mounts = mounts.filter_map(|mount| {
            let rest = std::path::Path::new(path)
                .strip_prefix(&mount.mount_path)
                .ok()?;
            Some((mount, rest.to_str()?))
        });
        let (mount, rest) = mounts.min_by_key(|(_, rest)| rest.len())?;
        let file = [mount.sub_path.as_deref().unwrap_or_default(), rest].join("/");
        let file = file.trim_matches('/');
        let volume = self
            .pod
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == mount.name)?;

        let entry = |secret: &String, items: &Option<Vec<KeyToPath>>| {
            let key = match items {
                Some(items) => &items.iter().find(|item| item.path == file)?.key,
                None => file,
            };
            Some(Credential::Entry {
                secret: secret.clone(),
                key: key.to_owned(),
            })
        };
        if let Some(secret) = &volume.secret {
            return entry(secret.secret_name.as_ref()?, &secret.items);
        }
        let sources = volume.projected.as_ref()?.sources.iter().flatten();
        sources
            .filter_map(|source| source.secret.as_ref())
            .find_map(|secret| entry(&secret.name, &secret.items))
    }

    fn uses_tls(&self) -> bool {
        match self.flag("listen-client-urls") {
            Some(urls) => urls.contains("https://"),
            None => self.flag("cert-file").is_some(),
        }
    }

    fn client_port(&self) -> i32 {
        let scheme = if self.uses_tls() { "https" } else { "http" };
        let listen_urls = self.flag("listen-client-urls").unwrap_or_default();
        let port = listen_urls
            .split(',')
            .filter(|url| url.starts_with(scheme))
            .find_map(|url| url.rsplit(':').next()?.parse().ok());
        port.unwrap_or(CLIENT_PORT)
    }

    /// The client URL of each pod. Their names end as those that members advertise, which their certificates have.
    fn endpoints(&self, set: &StatefulSet, spec: &StatefulSetSpec) -> Result<Vec<String>> {
        let service = spec
            .service_name
            .as_ref()
            .context("the StatefulSet has no serviceName, so its pods have no names")?;
        let scheme = if self.uses_tls() { "https" } else { "http" };
        let port = self.client_port();
        let advertised = self.flag("advertise-client-urls").unwrap_or_default();
        let domain = advertised
            .split_once(".svc.")
            .and_then(|(_, rest)| rest.split(':').next());
        let domain = domain
            .filter(|domain| !domain.contains('$'))
            .map(|domain| format!(".{domain}"));

        let suffix = format!(
            "{service}.{}.svc{}:{port}",
            set.namespace().unwrap_or_default(),
            domain.unwrap_or_default()
        );
        let first = spec
            .ordinals
            .as_ref()
            .and_then(|ordinals| ordinals.start)
            .unwrap_or_default();
        let ordinals = first..first.saturating_add(spec.replicas.unwrap_or(1));
        Ok(ordinals
            .map(|ordinal| format!("{scheme}://{}-{ordinal}.{suffix}", set.name_any()))
            .collect())
    }

    /// `spec.etcd`.
    fn settings(&self, notes: &mut Vec<String>) -> Value {
        let mut settings = json!({});
        for (flag, field) in NUMERIC_FLAGS {
            match self.flag(flag).map(|text| text.parse::<i64>()) {
                None | Some(Ok(0)) => {}
                Some(Ok(number)) if field == "quotaBackendBytes" && number > 0 => {
                    settings[field] = json!(number.to_string());
                }
                Some(Ok(number)) if number > 0 => settings[field] = json!(number),
                Some(_) => notes.push(format!(
                    "--{flag} is no positive number: set spec.etcd.{field} yourself"
                )),
            }
        }
        if let Some(retention) = self
            .flag("auto-compaction-retention")
            .filter(|retention| retention != "0")
        {
            let is_by_revision = self
                .flag("auto-compaction-mode")
                .is_some_and(|mode| mode == "revision");
            settings["autoCompaction"] = match retention.parse::<i64>() {
                Ok(revisions) if is_by_revision => json!({ "revisions": revisions }),
                Ok(hours) => json!({ "retention": format!("{hours}h") }),
                Err(_) => json!({ "retention": retention }),
            };
        }

        let others = self.other_settings();
        if !others.is_empty() {
            notes.push(format!(
                "these settings are not taken over: {}. Set those that you need in spec.etcd",
                others.join(", ")
            ));
        }

        // Bitnami's image reads a file in this folder without a flag.
        let mut mounts = self.container.volume_mounts.iter().flatten();
        let has_config_file = self.flag("config-file").is_some()
            || mounts.any(|mount| mount.mount_path.contains("/etcd/conf"));
        if has_config_file
            || self
                .container
                .env_from
                .as_ref()
                .is_some_and(|from| !from.is_empty())
        {
            notes.push(
                "settings in a configuration file or in envFrom were not read: compare spec.etcd"
                    .to_owned(),
            );
        }
        settings
    }

    /// `spec.auth`, and the credentials that it names. `None` if the source is not known to have authentication.
    fn auth(
        &self,
        args: &MigrateArgs,
        credentials: &mut Vec<(&str, Credential)>,
    ) -> Result<Option<Value>> {
        let entry =
            |key: &str| json!({ "name": credentials_secret(&args.target.cluster), "key": key });
        let given = args
            .password_secret
            .clone()
            .map(|secret| Credential::Entry {
                secret,
                key: PASSWORD_ENTRY.to_owned(),
            });
        let in_file = || self.file(&self.flag("root-password-file")?);
        let Some(password) = given
            .or_else(|| self.variable("ETCD_ROOT_PASSWORD"))
            .or_else(in_file)
        else {
            return Ok(None);
        };
        credentials.push((PASSWORD_ENTRY, password));
        let mut auth = json!({ "rootPasswordSecretRef": entry(PASSWORD_ENTRY) });

        let token = self.flag("auth-token").unwrap_or_default();
        let option = |name: &str| {
            token
                .split(',')
                .find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
        };
        if let Some(path) = option("priv-key") {
            let key = self
                .file(path)
                .with_context(|| format!("the key for JWTs, {path}, is in no mounted Secret"))?;
            credentials.push((JWT_KEY_ENTRY, key));
            auth["jwt"] = json!({ "keySecretRef": entry(JWT_KEY_ENTRY), "signMethod": option("sign-method") });
            if let Some(ttl) = option("ttl") {
                auth["jwt"]["ttl"] = json!(ttl);
            }
        }
        Ok(Some(auth))
    }

    /// Sets `spec.tls`, and the follower's certificates.
    fn add_tls(&self, args: &MigrateArgs, spec: &mut Value) -> Result<()> {
        let (server, client) = match (self.uses_tls(), &args.server_secret, &args.client_secret) {
            (false, None, _) => {
                spec["tls"] = json!({ "enabled": false });
                return Ok(());
            }
            (true, Some(server), Some(client)) => {
                (json!({ "name": server }), json!({ "name": client }))
            }
            (false, ..) => {
                bail!("the source has no TLS: remove --server-secret and --client-secret")
            }
            (true, ..) => bail!(
                "the source has TLS, and its clients trust its CA. Issue two certificates from that CA:\n  \
                 --server-secret: ca.crt, tls.crt and tls.key, for the names of the source's certificate, and for \
                 *.{0}-peer.NAMESPACE.svc and {0}-client.NAMESPACE.svc\n  \
                 --client-secret: tls.crt and tls.key, with the common name root",
                args.target.cluster
            ),
        };
        spec["tls"] = json!({ "enabled": true, "client": {
            "serverSecretRef": server, "trustedCASecretRef": server, "operatorClientSecretRef": client,
        } });
        // In etcd, either flag makes certificates mandatory.
        let is_on = |value: String| value.parse() == Ok(true);
        if !self.flag("client-cert-auth").is_some_and(is_on)
            && self.flag("trusted-ca-file").is_none()
        {
            spec["tls"]["client"]["certificatesOptional"] = json!(true);
        }
        spec["bootstrap"]["migrate"]["caSecretRef"] = server;
        spec["bootstrap"]["migrate"]["clientSecretRef"] = client;
        Ok(())
    }
}

/// `spec.storage`: the source's class, and its size unless the quota needs more.
fn storage(spec: &StatefulSetSpec, quota: Option<String>) -> Value {
    let claims = spec
        .volume_claim_templates
        .iter()
        .flatten()
        .filter_map(|claim| claim.spec.as_ref());
    let claims = claims.filter_map(|claim| {
        Some((
            claim,
            claim
                .resources
                .as_ref()?
                .requests
                .as_ref()?
                .get("storage")?,
        ))
    });
    let quota = quota
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(0)
        .max(DEFAULT_QUOTA);
    let needed_gib = min_disk_bytes(quota).div_ceil(GIB);
    let mut storage = json!({ "size": format!("{needed_gib}Gi") });
    if let Some((claim, size)) = claims.max_by_key(|(_, size)| quantity::bytes(size)) {
        if quantity::bytes(size) > Some(needed_gib.saturating_mul(GIB)) {
            storage["size"] = json!(size);
        }
        if let Some(class) = claim
            .storage_class_name
            .as_ref()
            .filter(|class| !class.is_empty())
        {
            storage["storageClassName"] = json!(class);
        }
    }
    storage
}

/// The Services that lead clients to the pods.
fn find_services(
    set_name: &str,
    spec: &StatefulSetSpec,
    services: &[Service],
) -> Vec<SourceService> {
    let labels = spec
        .template
        .metadata
        .clone()
        .and_then(|metadata| metadata.labels)
        .unwrap_or_default();
    let selects_pods = |service: &&Service| {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        selector.is_some_and(|selector| {
            !selector.is_empty()
                && selector.iter().all(|(key, value)| match key.as_str() {
                    POD_NAME => value
                        .rsplit_once('-')
                        .is_some_and(|(set, _)| set == set_name),
                    POD_INDEX => selector.len() > 1,
                    _ => labels.get(key) == Some(value),
                })
        })
    };
    services
        .iter()
        .filter(selects_pods)
        .filter_map(describe_service)
        .collect()
}

/// # Errors
/// The StatefulSet cannot be migrated with these arguments.
pub fn propose(
    args: &MigrateArgs,
    set: &StatefulSet,
    services: &[Service],
    policies: &[NetworkPolicy],
) -> Result<Proposal> {
    let name = &args.target.cluster;
    let set_name = set.name_any();
    ensure!(
        *name != set_name,
        "the objects of an EtcdCluster named {name} would have the names of the source's. Choose another name"
    );
    if let Some(other) = set.labels().get(MIGRATE_TO).filter(|other| *other != name) {
        bail!(
            "{set_name} is being migrated to {other}. If that was given up, remove its label {MIGRATE_TO}"
        );
    }
    let set_spec = set.spec.as_ref().context("the StatefulSet has no spec")?;
    let replicas = set_spec.replicas.unwrap_or(1);
    ensure!(replicas > 0, "the StatefulSet {set_name} has no pods");
    let pod = set_spec.template.spec.as_ref();
    let etcd = pod
        .and_then(Etcd::find)
        .context("no container of the StatefulSet has --listen-client-urls")?;

    let (mut notes, mut credentials) = (Vec::new(), Vec::new());
    let services = find_services(&set_name, set_spec, services);
    let service_names: Vec<&String> = services.iter().map(|service| &service.name).collect();
    let mut spec = json!({
        // The next odd number.
        "replicas": (replicas | 1).min(MAX_REPLICAS),
        "etcd": etcd.settings(&mut notes),
        "storage": storage(set_spec, etcd.flag("quota-backend-bytes")),
        "bootstrap": { "migrate": {
            "endpoints": etcd.endpoints(set, set_spec)?, "statefulSet": set_name, "services": service_names,
        } },
    });
    etcd.add_tls(args, &mut spec)?;
    if let Some(auth) = etcd.auth(args, &mut credentials)? {
        spec["auth"] = auth;
    } else if etcd
        .flag("auth-token")
        .is_some_and(|token| token != "simple")
    {
        notes.push("--auth-token is not taken over without the password of root".to_owned());
    }
    let pods = Pods {
        spec: etcd.pod,
        container: etcd.container,
        labels: set_spec
            .template
            .metadata
            .clone()
            .and_then(|metadata| metadata.labels)
            .unwrap_or_default(),
        client_port: etcd.client_port(),
        successor: name,
    };
    spec["pod"] = pods.settings();
    if let Some(clients) = pods.allowed_clients(policies, &mut notes) {
        spec["networkPolicy"]["clientFrom"] = clients;
    }
    if let Some(class) = spec["storage"]["storageClassName"].as_str() {
        notes.push(format!("if the StorageClass {class} comes with the source's chart, as Mayastor's does, keep it or set another one"));
    }
    let annotations = set_spec
        .template
        .metadata
        .iter()
        .flat_map(|metadata| metadata.annotations.iter().flatten());
    let keys: Vec<&str> = annotations
        .map(|(key, _)| key.as_str())
        .filter(|key| !key.starts_with("checksum/"))
        .collect();
    if !keys.is_empty() {
        notes.push(format!("these annotations are not taken over: {}. Set those that you need in spec.pod.annotations", keys.join(", ")));
    }
    notes.push("snapshots of the source's chart end with it: set spec.backup".to_owned());

    let manifest = json!({
        "apiVersion": format!("{}/{}", crds::GROUP, crds::VERSION),
        "kind": "EtcdCluster",
        "metadata": { "name": name, "namespace": set.namespace() },
        "spec": spec,
    });
    Ok(Proposal {
        manifest,
        services,
        credentials,
        notes,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;
    use crate::{cli::Command, fixtures::parse};

    fn propose_for(flags: &str, container: Value, volumes: Value) -> Result<Proposal> {
        let Command::Migrate(args) = parse(&format!("migrate {flags} --from sts/etcd"))
            .unwrap()
            .command
        else {
            panic!("another command");
        };
        let set = from_value(json!({
            "metadata": { "name": "etcd", "namespace": "prod" },
            "spec": { "replicas": 2, "serviceName": "pods", "selector": {}, "template": {
                "metadata": { "labels": { "app": "etcd" }, "annotations": { "mesh/inject": "false" } },
                "spec": { "containers": [{ "name": "sidecar" }, container], "volumes": volumes },
            } },
        }));
        let service = |name: &str, selector: Value, port: i32| {
            let spec = json!({ "selector": selector, "ports": [{ "port": port }] });
            from_value(json!({ "metadata": { "name": name }, "spec": spec })).unwrap()
        };
        let services = [
            service("etcd", json!({ "app": "etcd" }), 2379),
            service("metrics", json!({ "app": "etcd" }), 9090),
            service("other", json!({ "app": "x" }), 2379),
            service("first", json!({ POD_NAME: "etcd-0" }), 2379),
            service("events", json!({ POD_NAME: "etcd-events-0" }), 2379),
        ];
        propose(&args, &set.unwrap(), &services, &[])
    }

    #[test]
    fn variables_and_mounted_secrets_are_read() {
        let env = [
            ("ETCD_LISTEN_CLIENT_URLS", "http://0.0.0.0:2379"),
            (
                "ETCD_ADVERTISE_CLIENT_URLS",
                "http://$(POD).pods.prod.svc.example.org:2379",
            ),
            ("ETCD_ROOT_PASSWORD_FILE", "/secrets/root"),
            (
                "ETCD_AUTH_TOKEN",
                "jwt,priv-key=/secrets/token/jwt.pem,sign-method=RS256,ttl=10m",
            ),
            ("ETCD_AUTO_COMPACTION_MODE", "revision"),
            ("ETCD_AUTO_COMPACTION_RETENTION", "1000"),
            ("ETCD_QUOTA_BACKEND_BYTES", "4294967296"),
        ];
        let container = json!({
            "name": "etcd",
            "env": env.map(|(name, value)| json!({ "name": name, "value": value })),
            "volumeMounts": [{ "name": "a", "mountPath": "/secrets/" }, { "name": "b", "mountPath": "/secrets/token" }],
        });
        let volumes = json!([
            { "name": "a", "projected": { "sources": [{ "secret": { "name": "users" } }] } },
            { "name": "b", "secret": { "secretName": "token", "items": [{ "key": "pem", "path": "jwt.pem" }] } },
        ]);
        let proposal = propose_for("db", container, volumes).unwrap();

        let entry = |secret: &str, key: &str| Credential::Entry {
            secret: secret.to_owned(),
            key: key.to_owned(),
        };
        assert_eq!(
            proposal.credentials,
            [
                ("password", entry("users", "root")),
                ("jwt-key", entry("token", "pem"))
            ]
        );
        let spec = &proposal.manifest["spec"];
        assert_eq!(spec["replicas"], 3);
        assert_eq!(spec["storage"]["size"], "17Gi");
        assert_eq!(
            spec["etcd"],
            json!({ "quotaBackendBytes": "4294967296", "autoCompaction": { "revisions": 1000 } })
        );
        assert_eq!(spec["auth"]["jwt"]["ttl"], "10m");
        let migrate = &spec["bootstrap"]["migrate"];
        assert_eq!(
            migrate["endpoints"][1],
            "http://etcd-1.pods.prod.svc.example.org:2379"
        );
        assert_eq!(migrate["services"], json!(["etcd", "first"]));
    }

    #[test]
    fn settings_that_stay_behind_are_named() {
        let container = json!({
            "name": "etcd",
            "args": ["--listen-client-urls=http://0.0.0.0:2379", "--max-txn-ops=500", "--client-crl-file=/crl", "--auth-token=jwt"],
            "env": [{ "name": "ETCD_QUOTA_BACKEND_BYTES", "valueFrom": { "configMapKeyRef": { "name": "a", "key": "b" } } }],
        });
        let notes = propose_for("db", container, json!([]))
            .unwrap()
            .notes
            .join("\n");
        for named in [
            ": --client-crl-file, ETCD_QUOTA_BACKEND_BYTES.",
            ": mesh/inject.",
            "--auth-token is not taken over",
        ] {
            assert!(notes.contains(named), "{notes}");
        }
    }

    #[test]
    fn flags_of_a_script_are_read() {
        let propose = |flags: &str, etcd_flags: &str| {
            let script = format!(
                "exec etcd --listen-client-urls 'https://0.0.0.0:4001' \\\n {etcd_flags} --name a"
            );
            propose_for(
                flags,
                json!({ "name": "etcd", "command": ["sh", "-c", script] }),
                json!([]),
            )
        };
        let error = propose("db", "").err().unwrap().to_string();
        assert!(error.contains("*.db-peer.NAMESPACE.svc"), "{error}");

        let secrets = "db --server-secret=s --client-secret=c";
        for (etcd_flags, is_optional) in [("", json!(true)), ("--client-cert-auth", Value::Null)] {
            let spec = &propose(secrets, etcd_flags).unwrap().manifest["spec"];
            assert_eq!(spec["tls"]["client"]["certificatesOptional"], is_optional);
            assert_eq!(
                spec["bootstrap"]["migrate"]["endpoints"][0],
                "https://etcd-0.pods.prod.svc:4001"
            );
        }
        assert!(propose(&secrets.replace("db", "etcd"), "").is_err());
    }
}
