//! `report`: collects a cluster's objects, events and logs into a tar.gz file. It lists no Secrets.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Write,
    path::Path,
};

use anyhow::{Context as _, Result};
use crds::{EtcdBackup, EtcdCluster, EtcdRestore, EtcdRole, EtcdUser};
use flate2::{Compression, write::GzEncoder};
use jiff::Timestamp;
use k8s_openapi::api::{
    apps::v1::{Deployment, StatefulSet},
    core::v1::{ConfigMap, Event, PersistentVolumeClaim, Pod, Service},
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ApiResource, DynamicObject, ListParams, LogParams},
};
use planner::names::{BACKUP_OF_LABEL, CLUSTER};
use serde_json::{Value, json};

use crate::{
    cli::ReportArgs,
    members, platform,
    redact::{OWN_CONTAINERS, Redactor},
    session::{Session, api_error},
    status,
    terminal::{print, print_note},
};

/// The labels that the operator's chart always gives its pods.
pub const OPERATOR_PODS: &str =
    "app.kubernetes.io/part-of=cairn,app.kubernetes.io/component=operator";

/// The contents of a report by file name, not yet redacted.
#[derive(Default)]
struct Contents {
    objects: BTreeMap<String, Vec<Value>>,
    texts: BTreeMap<String, String>,
    /// The failed reads. They do not abort the report, because it is most needed when something is broken.
    errors: Vec<String>,
}

pub async fn run(session: &Session, args: &ReportArgs) -> Result<()> {
    let cluster = session.get_cluster(&args.cluster).await?;
    let now = Timestamp::now();
    let mut collector = Collector {
        session,
        args,
        contents: Contents::default(),
    };
    collector.collect(&cluster, now).await;
    let contents = collector.contents;
    for error in &contents.errors {
        print_note(&format!("warning: {error}"));
    }
    let folder = format!(
        "cairn-report-{}-{}",
        args.cluster,
        now.strftime("%Y%m%d-%H%M%S")
    );
    let archive = pack_archive(&folder, &contents.redact()?, now)?;
    let path = args
        .file
        .clone()
        .unwrap_or_else(|| format!("{folder}.tar.gz").into());
    write_new_file(&path, &archive)
        .with_context(|| format!("could not write {}", path.display()))?;
    print(&format!(
        "Wrote {}. It has no Secrets, and values that may be credentials are hidden. Read it before you share it.",
        path.display()
    ))
}

struct Collector<'a> {
    session: &'a Session,
    args: &'a ReportArgs,
    contents: Contents,
}

impl Collector<'_> {
    async fn collect(&mut self, cluster: &EtcdCluster, now: Timestamp) {
        let name = cluster.name_any();
        let namespace = cluster.namespace();
        let no_selector = ListParams::default();
        let by_label = |label: &str| ListParams::default().labels(&format!("{label}={name}"));

        let keep_all = |_: &Value| true;
        // Read the cluster again as untyped JSON, because the Rust type would drop the fields of a newer operator.
        let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
        self.add_objects(resource::<EtcdCluster>(), &by_name, keep_all)
            .await;
        for kind in [
            resource::<EtcdBackup>(),
            resource::<EtcdRestore>(),
            resource::<EtcdUser>(),
            resource::<EtcdRole>(),
        ] {
            let belongs_to_cluster = |object: &Value| object["spec"]["cluster"] == name;
            self.add_objects(kind, &no_selector, belongs_to_cluster)
                .await;
        }
        for kind in [
            resource::<Pod>(),
            resource::<StatefulSet>(),
            resource::<Deployment>(),
            resource::<PersistentVolumeClaim>(),
            resource::<Service>(),
            resource::<ConfigMap>(),
            resource::<PodDisruptionBudget>(),
            resource::<NetworkPolicy>(),
        ] {
            self.add_objects(kind, &by_label(CLUSTER), keep_all).await;
        }
        // The PVC of the backup archive has a label of its own.
        let pvc_kind = resource::<PersistentVolumeClaim>();
        self.add_objects(pvc_kind, &by_label(BACKUP_OF_LABEL), keep_all)
            .await;

        // Keep the events about the collected objects, and about members that no longer exist.
        let objects = self.contents.objects.values().flatten();
        let names: BTreeSet<String> = objects
            .map(|object| string_at(object, "/metadata/name"))
            .collect();
        let is_relevant_event = |event: &Value| {
            let subject = string_at(event, "/involvedObject/name");
            names.contains(&subject) || is_member_or_pod_name(&name, &subject)
        };
        self.add_objects(resource::<Event>(), &no_selector, is_relevant_event)
            .await;

        let operator_namespace = self.args.operator_namespace.as_deref();
        let params = ListParams::default().labels(OPERATOR_PODS);
        let operator_pods = self
            .list(&resource::<Pod>(), operator_namespace, &params)
            .await;
        if operator_pods.is_empty() {
            let message =
                "found no pod of the operator: name its namespace with --operator-namespace";
            self.contents.errors.push(message.to_owned());
        }
        if !self.args.no_logs {
            let pods = self.contents.objects.get("pods.yaml").cloned();
            for pod in pods.iter().flatten().chain(&operator_pods) {
                self.add_logs(pod).await;
            }
        }
        self.contents
            .objects
            .insert("operator-pods.yaml".to_owned(), operator_pods);

        let live_statuses = members::query(self.session, cluster).await;
        let kubernetes_version = self.session.client.apiserver_version().await;
        let summary = format!(
            "time: {now}\nplugin: {}\nKubernetes: {}\nnamespace: {}\n\n{}",
            env!("CARGO_PKG_VERSION"),
            kubernetes_version.map_or_else(|_| "unknown".to_owned(), |info| info.git_version),
            namespace.unwrap_or_default(),
            status::render(cluster, &live_statuses, now)
        );
        self.contents.texts.insert("status.txt".to_owned(), summary);
    }

    /// Lists objects in the cluster's namespace, and adds those that `keep` accepts to the file of their kind.
    async fn add_objects(
        &mut self,
        kind: ApiResource,
        params: &ListParams,
        keep: impl Fn(&Value) -> bool,
    ) {
        let session = self.session;
        let objects = self.list(&kind, Some(&session.namespace), params).await;
        let file = self.contents.objects.entry(format!("{}.yaml", kind.plural));
        file.or_default().extend(objects.into_iter().filter(keep));
    }

    /// Lists objects in one namespace, or in all for `None`. A failure is recorded, and gives an empty list.
    async fn list(
        &mut self,
        kind: &ApiResource,
        namespace: Option<&str>,
        params: &ListParams,
    ) -> Vec<Value> {
        let client = self.session.client.clone();
        let api: Api<DynamicObject> = match namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, kind),
            None => Api::all_with(client, kind),
        };
        match api.list(params).await {
            Ok(list) => list.items.iter().map(|object| json!(object)).collect(),
            Err(error) => {
                self.add_error(&format!("list {}", kind.plural), error);
                Vec::new()
            }
        }
    }

    async fn add_logs(&mut self, pod: &Value) {
        let namespace = string_at(pod, "/metadata/namespace");
        let name = string_at(pod, "/metadata/name");
        let api: Api<Pod> = Api::namespaced(self.session.client.clone(), &namespace);
        let containers = pod["status"]["containerStatuses"].as_array();
        for container in containers.into_iter().flatten() {
            let container_name = string_at(container, "/name");
            if !OWN_CONTAINERS.contains(&container_name.as_str()) {
                continue;
            }
            let has_restarted = container["restartCount"].as_i64() > Some(0);

            // (whether it is the log of the previous run, suffix of the file)
            let mut logs = vec![(false, "log")];
            if has_restarted {
                logs.push((true, "previous.log"));
            }
            for (previous, suffix) in logs {
                let params = LogParams {
                    container: Some(container_name.clone()),
                    tail_lines: Some(self.args.tail),
                    previous,
                    ..LogParams::default()
                };
                match api.logs(&name, &params).await {
                    Ok(log) => {
                        self.contents
                            .texts
                            .insert(format!("logs/{name}.{suffix}"), log);
                    }
                    Err(error) => self.add_error(&format!("read the log of {name}"), error),
                }
            }
        }
    }

    fn add_error(&mut self, action: &str, error: kube::Error) {
        let error = api_error(action, error);
        self.contents.errors.push(crate::text::error_chain(&error));
    }
}

fn resource<K: Resource<DynamicType = ()>>() -> ApiResource {
    ApiResource::erase::<K>(&())
}

/// The string at a JSON pointer, or an empty string.
fn string_at(object: &Value, pointer: &str) -> String {
    let value = object.pointer(pointer).and_then(Value::as_str);
    value.unwrap_or_default().to_owned()
}

/// Whether a name has the form of a member (`CLUSTER-3`) or of its pod (`CLUSTER-3-0`), even if that no longer exists.
fn is_member_or_pod_name(cluster: &str, name: &str) -> bool {
    let suffix = name
        .strip_prefix(cluster)
        .and_then(|rest| rest.strip_prefix('-'));
    suffix.is_some_and(|suffix| {
        suffix
            .strip_suffix("-0")
            .unwrap_or(suffix)
            .parse::<u32>()
            .is_ok()
    })
}

impl Contents {
    /// Hides credentials, and returns the text of each file by its name.
    fn redact(mut self) -> Result<BTreeMap<String, String>> {
        let mut redactor = Redactor::default();
        // Collect the hidden values of all objects first, because one object's message may quote another's value.
        for object in self.objects.values_mut().flatten() {
            redactor.hide_fields(object);
        }
        if !self.errors.is_empty() {
            let errors = self.errors.join("\n") + "\n";
            self.texts.insert("errors.txt".to_owned(), errors);
        }
        let mut files = BTreeMap::new();
        for (name, objects) in self.objects {
            let mut objects = Value::Array(objects);
            redactor.scrub_strings(&mut objects);
            files.insert(name, serde_saphyr::to_string(&objects)?);
        }
        for (name, text) in self.texts {
            files.insert(name, redactor.scrub(&text));
        }
        Ok(files)
    }
}

fn pack_archive(folder: &str, files: &BTreeMap<String, String>, now: Timestamp) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().unsigned_abs());
        archive.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
    }
    Ok(archive.into_inner()?.finish()?)
}

/// Creates a file that only its owner can read. It never overwrites an existing file, and leaves no partial one.
fn write_new_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = platform::create_private_file(path)?;
    file.write_all(bytes).inspect_err(|_| {
        let _ = fs::remove_file(path);
    })
}

#[cfg(test)]
mod tests {
    use std::io::read_to_string;

    use flate2::read::GzDecoder;

    use super::*;
    use crate::fixtures::now;

    #[test]
    fn the_archive_has_the_redacted_files() {
        // The password "hunter2" appears in an object, in a log and in an error.
        let cluster =
            json!({ "extraArgs": [{ "name": "discovery-password", "value": "hunter2" }] });
        let contents = Contents {
            objects: [("etcdclusters.yaml".to_owned(), vec![cluster])].into(),
            texts: [("logs/db-0-0.log".to_owned(), "got hunter2".to_owned())].into(),
            errors: vec!["hunter2 is invalid".to_owned()],
        };
        let bytes = pack_archive("report", &contents.redact().unwrap(), now()).unwrap();
        let mut archive = tar::Archive::new(GzDecoder::new(bytes.as_slice()));
        let mut paths = Vec::new();
        for entry in archive.entries().unwrap() {
            let entry = entry.unwrap();
            paths.push(entry.path().unwrap().display().to_string());
            let text = read_to_string(entry).unwrap();
            assert!(
                text.contains("REDACTED") && !text.contains("hunter2"),
                "{text}"
            );
        }
        let expected = [
            "report/errors.txt",
            "report/etcdclusters.yaml",
            "report/logs/db-0-0.log",
        ];
        assert_eq!(paths, expected);
    }

    #[test]
    fn an_existing_file_is_kept() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(write_new_file(file.path(), b"new").is_err());
        assert_eq!(fs::read(file.path()).unwrap(), b"");
    }

    #[test]
    fn events_of_other_clusters_are_omitted() {
        assert!(is_member_or_pod_name("db", "db-3") && is_member_or_pod_name("db", "db-10-0"));
        assert!(!is_member_or_pod_name("db", "db-two-0") && !is_member_or_pod_name("db", "db2-0"));
    }
}
