//! Mirrors the objects of the model's API server into one namespace of a real kube-apiserver, with all changes by
//! controllers, kubelets and users.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use e2e::{Kind, Server, k8s::ApiServer};
use futures::executor::block_on;
use http::{Method, Request, request::Parts};
use http_body_util::BodyExt;
use kube::{
    Client, Config,
    client::Body,
    config::{KubeConfigOptions, Kubeconfig},
};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::model::{
    api::{ApiResponse, Key, Store, api_version_and_kind},
    world::NAMESPACE,
};

/// Timeout for kube-apiserver to start on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);
/// The metadata fields that each server generates.
pub const GENERATED_FIELDS: [&str; 6] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "managedFields",
];

/// The length of a real UID.
const UID_LENGTH: usize = 36;

/// A kube-apiserver with the CRDs installed, which all mirrors share.
pub struct RealApiServer {
    /// Runs the requests. If the model's runtime waited for them, its paused clock would jump ahead and fire timeouts.
    runtime: Runtime,
    client: Client,
    api: ApiServer,
    _store: Server,
    _folder: tempfile::TempDir,
}

impl RealApiServer {
    pub fn start() -> Arc<Self> {
        let folder = tempfile::tempdir().unwrap();
        let store = Server::start(Kind::Cairn, folder.path(), &[]);
        // No controller creates service accounts here, so pods must be admitted without one.
        let flags = ["--disable-admission-plugins=ServiceAccount"];
        let directory = folder.path().join("kubernetes");
        let api = ApiServer::start(&directory, &[store.url()], &flags).unwrap();

        let runtime = Runtime::new().unwrap();
        let client = runtime.block_on(async {
            let config = Kubeconfig::read_from(api.kubeconfig()).unwrap();
            let options = KubeConfigOptions::default();
            let config = Config::from_custom_kubeconfig(config, &options).await;
            Client::try_from(config.unwrap()).unwrap()
        });
        let real = Self {
            runtime,
            client,
            api,
            _store: store,
            _folder: folder,
        };

        // Install each CRD, and wait until its kind is served.
        for manifest in crds::manifests::all().unwrap() {
            let crd: Value = serde_saphyr::from_str(&manifest.yaml).unwrap();
            let crds_path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
            real.retry_until_accepted(&Method::POST, crds_path, &crd);
            let plural = crd["spec"]["names"]["plural"].as_str().unwrap();
            real.retry_until_accepted(&Method::GET, &collection_path(plural, ""), &Value::Null);
        }
        Arc::new(real)
    }

    /// Retries a request until it succeeds or conflicts.
    fn retry_until_accepted(&self, method: &Method, path: &str, body: &Value) {
        let started_at = Instant::now();
        loop {
            let (code, response) = self.send(method, path, JSON, body);
            if code < 300 || code == 409 {
                return;
            }
            let log = self.api.log();
            assert!(
                started_at.elapsed() < STARTUP_TIMEOUT,
                "{path}: {code} {response}\n{log}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn send(&self, method: &Method, path: &str, content_type: &str, body: &Value) -> ApiResponse {
        let body = match body {
            Value::Null => Vec::new(),
            body => body.to_string().into_bytes(),
        };
        let request = Request::builder()
            .method(method.clone())
            .uri(path)
            .header("content-type", content_type)
            .body(Body::from(body));
        let client = self.client.clone();
        let request = request.unwrap();
        let response = self.runtime.spawn(async move {
            let response = match client.send(request).await {
                Ok(response) => response,
                Err(error) => return (503, json!(error.to_string())),
            };
            let code = response.status().as_u16();
            let body = response.into_body().collect().await.unwrap().to_bytes();
            (code, serde_json::from_slice(&body).unwrap_or_default())
        });
        block_on(response).unwrap()
    }
}

/// One real namespace with the objects that a model has in [`NAMESPACE`].
pub struct Mirror {
    server: Arc<RealApiServer>,
    namespace: String,
    /// Maps the UIDs and resource versions of the model's objects to the real ones.
    to_real_ids: BTreeMap<String, String>,
    /// The reverse map.
    to_model_ids: BTreeMap<String, String>,
    /// The model's objects as they were last mirrored.
    mirrored: BTreeMap<Key, Arc<Value>>,
}

impl Mirror {
    /// Starts a server and a mirror that uses the model's own namespace.
    pub fn start() -> Self {
        Self::new(&RealApiServer::start(), NAMESPACE)
    }

    pub fn new(server: &Arc<RealApiServer>, name: &str) -> Self {
        let namespace = json!({ "metadata": { "name": name } });
        server.retry_until_accepted(&Method::POST, "/api/v1/namespaces", &namespace);
        Self {
            server: server.clone(),
            namespace: name.to_owned(),
            to_real_ids: BTreeMap::new(),
            to_model_ids: BTreeMap::new(),
            mirrored: BTreeMap::new(),
        }
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> std::path::PathBuf {
        self.server.api.kubeconfig()
    }

    /// Sends a request, given its path in the model.
    fn send(&self, method: &Method, path: &str, content_type: &str, body: &Value) -> ApiResponse {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let parts: Vec<String> = path
            .split('/')
            .map(|part| self.translate_name(part))
            .collect();
        let path = format!("{}?{query}", parts.join("/"));
        self.server.send(method, &path, content_type, body)
    }

    /// Translates the model's namespace or a node name to the real one. Nodes are cluster-scoped, so they get the
    /// mirror's namespace as a suffix.
    fn translate_name(&self, text: &str) -> String {
        let number = text.strip_prefix("node-");
        match text {
            NAMESPACE => self.namespace.clone(),
            _ if number.is_some_and(|number| number.parse::<u8>().is_ok()) => {
                format!("{text}.{}", self.namespace)
            }
            _ => text.to_owned(),
        }
    }

    /// Translates a real response to the model's names and UIDs.
    pub fn to_model(&self, real: &Value) -> Value {
        let text = real
            .to_string()
            .replace(
                &format!("\"{}\"", self.namespace),
                &format!("\"{NAMESPACE}\""),
            )
            .replace(&format!(".{}\"", self.namespace), "\"");
        // Replace each real UID in the text by the model's.
        let mut translated = String::new();
        let mut rest = text.as_str();
        let mut offset = 0;
        while offset + UID_LENGTH <= rest.len() {
            // A real UID has its first hyphen after eight characters.
            let model_uid = match rest.as_bytes()[offset + 8] {
                b'-' => rest
                    .get(offset..offset + UID_LENGTH)
                    .and_then(|uid| self.to_model_ids.get(uid)),
                _ => None,
            };
            if let Some(uid) = model_uid {
                translated.push_str(&rest[..offset]);
                translated.push_str(uid);
                (rest, offset) = (&rest[offset + UID_LENGTH..], 0);
            } else {
                offset += 1;
            }
        }
        translated.push_str(rest);
        serde_json::from_str(&translated).unwrap()
    }

    /// Translates a model value to the real names and UIDs, including UIDs inside strings.
    pub fn to_real(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => {
                let text = self.translate_name(text);
                // The model's UIDs are "uid-" followed by digits and hyphens.
                let mut parts = text.split("uid-");
                let mut real = parts.next().unwrap_or_default().to_owned();
                for part in parts {
                    let is_uid_byte = |byte: &u8| byte.is_ascii_digit() || *byte == b'-';
                    let max_length = part.bytes().take_while(is_uid_byte).count();
                    // Take the longest prefix that is a known UID.
                    let known = (1..=max_length).rev().find_map(|end| {
                        let uid = self.to_real_ids.get(&format!("uid-{}", &part[..end]))?;
                        Some((uid.as_str(), &part[end..]))
                    });
                    let (uid, rest) = known.unwrap_or(("uid-", part));
                    real.push_str(uid);
                    real.push_str(rest);
                }
                Value::String(real)
            }
            Value::Array(items) => items.iter().map(|item| self.to_real(item)).collect(),
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| {
                    let value = match value.as_str() {
                        // An unknown version becomes "1", which is outdated at the real server.
                        Some(version) if name == "resourceVersion" => {
                            json!(self.to_real_ids.get(version).map_or("1", String::as_str))
                        }
                        _ => self.to_real(value),
                    };
                    (name.clone(), value)
                });
                Value::Object(fields.collect())
            }
            other => other.clone(),
        }
    }

    /// Records that a model object corresponds to this real one. First marks a real PVC as bound, if the model's is.
    pub fn record_counterpart(&mut self, key: &Key, model: &Arc<Value>, real: &Value) {
        let phase = model["status"]["phase"].as_str();
        let (plural, ..) = key;
        let should_be_bound =
            plural == "persistentvolumeclaims" && !matches!(phase, Some("Pending" | "Lost"));
        let patched_pvc = (should_be_bound && real["status"]["phase"] != "Bound").then(|| {
            // No controller binds PVCs here, and only bound PVCs can be expanded.
            let path = format!("{}/status", object_path(key));
            let patch = json!({ "status": { "phase": "Bound" } });
            let (_, bound_pvc) = self.send(&Method::PATCH, &path, MERGE_PATCH, &patch);
            bound_pvc
        });
        let real = patched_pvc.as_ref().unwrap_or(real);
        for field in ["uid", "resourceVersion"] {
            let [model, real] = [model, real].map(|object| object["metadata"][field].as_str());
            if let (Some(model), Some(real)) = (model, real) {
                self.to_real_ids.insert(model.to_owned(), real.to_owned());
                self.to_model_ids.insert(real.to_owned(), model.to_owned());
            }
        }
        self.mirrored.insert(key.clone(), model.clone());
    }

    /// Applies the model's changes to the real objects.
    pub fn sync_from(&mut self, store: &Store) {
        let is_removed = |key: &Key, object: &Value| {
            let current = store.objects.get(key);
            current.is_none_or(|current| current["metadata"]["uid"] != object["metadata"]["uid"])
        };
        let removed = self
            .mirrored
            .iter()
            .filter(|(key, object)| is_removed(key, object));
        for key in removed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
        // Copy in creation order, which the numbers in the UIDs give, so that an object exists before others refer to
        // it.
        let mut objects: Vec<(&Key, &Arc<Value>)> = store.objects.iter().collect();
        objects.sort_by_key(|(key, object)| {
            let uid = object["metadata"]["uid"]
                .as_str()
                .unwrap_or_else(|| panic!("{key:?} has no UID: {object}"));
            uid.split('-')
                .filter_map(|part| part.parse::<u64>().ok())
                .collect::<Vec<_>>()
        });
        for (key, object) in objects {
            if self.mirrored.get(key) != Some(object) {
                self.copy_to_real_server(key, object);
            }
        }
    }

    /// Deletes the real object at once, regardless of finalizers and grace periods.
    fn remove(&mut self, key: &Key) {
        self.mirrored.remove(key);
        // Other mirrors still use the shared StorageClasses.
        let (plural, ..) = key;
        if plural == STORAGE_CLASSES {
            return;
        }
        let path = object_path(key);
        let no_finalizers = json!({ "metadata": { "finalizers": null } });
        self.send(&Method::PATCH, &path, MERGE_PATCH, &no_finalizers);
        let immediately = json!({ "gracePeriodSeconds": 0 });
        let (code, response) = self.send(&Method::DELETE, &path, JSON, &immediately);
        assert!(code < 300 || code == 404, "{path}: {response}");
    }

    /// Makes the real object equal to the model's.
    fn copy_to_real_server(&mut self, key: &Key, object: &Arc<Value>) {
        let (plural, namespace, name) = key;
        let collection = collection_path(plural, namespace);
        let object_url = object_path(key);
        let expect_success = |(code, response): ApiResponse, verb: &str| {
            assert!(code < 300, "{verb} {object_url}: {response}");
            response
        };

        // Translate the last mirrored version and the current one. Drop generated fields, and split off the status.
        let [(old_object, old_status), (new_object, new_status)] =
            [self.mirrored.get(key), Some(object)].map(|object| {
                let mut object = object
                    .map(|object| object.as_ref().clone())
                    .unwrap_or_default();
                if let Some(metadata) = object["metadata"].as_object_mut() {
                    metadata.retain(|field, _| !GENERATED_FIELDS.contains(&field.as_str()));
                }
                let mut status = object["status"].take();
                // The model's pod addresses are not valid IP addresses.
                let address = status["podIP"].as_str().map(str::parse::<IpAddr>);
                if let (Some(status), Some(Err(_))) = (status.as_object_mut(), address) {
                    status.remove("podIP");
                }
                (self.to_real(&object), self.to_real(&status))
            });

        // Create or patch the object. Then patch its status, and delete it if the model's is terminating.
        let mut real = if self.mirrored.contains_key(key) {
            let mut patch = merge_patch_between(&old_object, &new_object);
            let spec = patch.get_mut("spec").and_then(Value::as_object_mut);
            if let Some(node) = spec.and_then(|spec| spec.remove("nodeName")) {
                // As the scheduler does: only a binding can assign a node to an existing pod.
                let node = json!({ "kind": "Node", "name": node });
                let binding = json!({ "metadata": { "name": name }, "target": node });
                let path = format!("{object_url}/binding");
                expect_success(self.send(&Method::POST, &path, JSON, &binding), "POST");
            }
            expect_success(
                self.send(&Method::PATCH, &object_url, MERGE_PATCH, &patch),
                "PATCH",
            )
        } else {
            match self.send(&Method::POST, &collection, JSON, &new_object) {
                // Another mirror has already created the shared StorageClass.
                (409, _) if plural == STORAGE_CLASSES => expect_success(
                    self.send(&Method::GET, &object_url, JSON, &Value::Null),
                    "GET",
                ),
                response => expect_success(response, "POST"),
            }
        };

        if old_status != new_status {
            let patch = json!({ "status": merge_patch_between(&old_status, &new_status) });
            let path = format!("{object_url}/status");
            real = expect_success(
                self.send(&Method::PATCH, &path, MERGE_PATCH, &patch),
                "PATCH",
            );
        }

        let is_terminating = |object: &Value| object["metadata"]["deletionTimestamp"].is_string();
        if is_terminating(object) && !is_terminating(&real) {
            expect_success(self.add_finalizer(&object_url), "PATCH");
            expect_success(
                self.send(&Method::DELETE, &object_url, JSON, &Value::Null),
                "DELETE",
            );
            real = self.send(&Method::GET, &object_url, JSON, &Value::Null).1;
        }
        self.record_counterpart(key, object, &real);
    }

    /// Adds a finalizer. Otherwise a deleted pod without a node would be removed at once, while the model still has it.
    fn add_finalizer(&self, path: &str) -> ApiResponse {
        let with_finalizer = json!({ "metadata": { "finalizers": ["cairn.dev/model"] } });
        self.send(&Method::PATCH, path, MERGE_PATCH, &with_finalizer)
    }

    /// Before the operator deletes a pod, adds a finalizer, so that the real pod exists as long as the model's does.
    pub fn keep_deleted_pod(&mut self, key: &Key) {
        if let Some(pod) = self.mirrored.get(key).filter(|_| key.0 == "pods").cloned() {
            let (code, with_finalizer) = self.add_finalizer(&object_path(key));
            if code < 300 {
                // Adding the finalizer changed the real pod's resource version.
                self.record_counterpart(key, &pod, &with_finalizer);
            }
        }
    }

    /// Forwards a request of the operator.
    pub fn forward(&self, head: &Parts, body: &Value) -> ApiResponse {
        let content_type = head.headers.get("content-type");
        let content_type = content_type.map_or(JSON, |content_type| content_type.to_str().unwrap());
        self.send(
            &head.method,
            &head.uri.to_string(),
            content_type,
            &self.to_real(body),
        )
    }

    /// Applies the scenario's admission rule, which the real server does not have, to an object that was just written.
    pub fn apply_admission(&self, key: &Key, rule: fn(&str, &mut Value), written: Value) -> Value {
        let mut mutated = written.clone();
        let (plural, ..) = key;
        rule(plural, &mut mutated);
        if mutated == written {
            return written;
        }
        let path = object_path(key);
        let patch = merge_patch_between(&written, &mutated);
        let (code, response) = self.send(&Method::PATCH, &path, MERGE_PATCH, &patch);
        assert!(code < 300, "PATCH {path}: {response}");
        response
    }
}

const JSON: &str = "application/json";
const MERGE_PATCH: &str = "application/merge-patch+json";
/// StorageClasses are the same in all models and never change, so all mirrors share them.
const STORAGE_CLASSES: &str = "storageclasses";

/// The API path of a kind.
fn collection_path(plural: &str, namespace: &str) -> String {
    let (group_version, _) = api_version_and_kind(plural);
    let root = if group_version.contains('/') {
        "apis"
    } else {
        "api"
    };
    match namespace {
        "" => format!("/{root}/{group_version}/{plural}"),
        namespace => format!("/{root}/{group_version}/namespaces/{namespace}/{plural}"),
    }
}

/// The API path of an object.
fn object_path(key: &Key) -> String {
    let (plural, namespace, name) = key;
    format!("{}/{name}", collection_path(plural, namespace))
}

/// The merge patch from `before` to `after`.
fn merge_patch_between(before: &Value, after: &Value) -> Value {
    let (Value::Object(before), Value::Object(after)) = (before, after) else {
        return after.clone();
    };
    let removed = before
        .keys()
        .filter(|name| !after.contains_key(*name))
        .map(|name| (name.clone(), Value::Null));
    let changed = after.iter().filter_map(|(name, value)| {
        let before = before.get(name).unwrap_or(&Value::Null);
        (before != value).then(|| (name.clone(), merge_patch_between(before, value)))
    });
    Value::Object(removed.chain(changed).collect())
}
