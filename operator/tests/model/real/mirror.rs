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
    api::{ApiResponse, Key, Store, kind},
    world::NAMESPACE,
};

/// Timeout for kube-apiserver to start on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);
/// The metadata fields that each server generates.
pub const OWN: [&str; 6] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "managedFields",
];

/// The length of a real UID.
const UID: usize = 36;

/// A kube-apiserver with the CRDs installed, which all mirrors share.
pub struct Real {
    /// Requests run here, so that the model's clock stays paused meanwhile.
    runtime: Runtime,
    client: Client,
    api: ApiServer,
    _store: Server,
    _folder: tempfile::TempDir,
}

impl Real {
    pub fn start() -> Arc<Self> {
        let folder = tempfile::tempdir().unwrap();
        let store = Server::start(Kind::Cairn, folder.path(), &[]);
        // No controller creates service accounts here, and no node reports volumes.
        let flags = ["--disable-admission-plugins=ServiceAccount"];
        let place = folder.path().join("kubernetes");
        let api = ApiServer::start(&place, &[store.url()], &flags).unwrap();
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
        for manifest in crds::manifests::all().unwrap() {
            let crd: Value = serde_saphyr::from_str(&manifest.yaml).unwrap();
            let kinds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
            real.until(&Method::POST, kinds, &crd);
            let plural = crd["spec"]["names"]["plural"].as_str().unwrap();
            real.until(&Method::GET, &path(plural, ""), &Value::Null);
        }
        Arc::new(real)
    }

    /// Retries a request until it succeeds or conflicts.
    fn until(&self, method: &Method, path: &str, body: &Value) {
        let began = Instant::now();
        loop {
            let (code, said) = self.ask(method, path, JSON, body);
            if code < 300 || code == 409 {
                return;
            }
            let log = self.api.log();
            assert!(began.elapsed() < LIMIT, "{path}: {code} {said}\n{log}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn ask(&self, method: &Method, path: &str, media: &str, body: &Value) -> ApiResponse {
        let body = match body {
            Value::Null => Vec::new(),
            body => body.to_string().into_bytes(),
        };
        let request = Request::builder().method(method.clone()).uri(path);
        let request = request.header("content-type", media).body(Body::from(body));
        let (client, request) = (self.client.clone(), request.unwrap());
        let answer = self.runtime.spawn(async move {
            let answer = match client.send(request).await {
                Ok(answer) => answer,
                Err(error) => return (503, json!(error.to_string())),
            };
            let code = answer.status().as_u16();
            let body = answer.into_body().collect().await.unwrap().to_bytes();
            (code, serde_json::from_slice(&body).unwrap_or_default())
        });
        block_on(answer).unwrap()
    }
}

/// One real namespace with the objects that a model has in [`NAMESPACE`].
pub struct Mirror {
    server: Arc<Real>,
    space: String,
    /// Maps the UIDs and resource versions of the model's objects to the real ones.
    names: BTreeMap<String, String>,
    /// The reverse map.
    uids: BTreeMap<String, String>,
    /// The model's objects as they were last mirrored.
    shown: BTreeMap<Key, Arc<Value>>,
}

impl Mirror {
    /// Starts a server and a mirror that uses the model's own namespace.
    pub fn start() -> Self {
        Self::new(&Real::start(), NAMESPACE)
    }

    pub fn new(server: &Arc<Real>, space: &str) -> Self {
        let namespace = json!({ "metadata": { "name": space } });
        server.until(&Method::POST, "/api/v1/namespaces", &namespace);
        Self {
            server: server.clone(),
            space: space.to_owned(),
            names: BTreeMap::new(),
            uids: BTreeMap::new(),
            shown: BTreeMap::new(),
        }
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> std::path::PathBuf {
        self.server.api.kubeconfig()
    }

    /// Sends a request, given its path in the model.
    fn ask(&self, method: &Method, path: &str, media: &str, body: &Value) -> ApiResponse {
        let (path, query) = path.split_once('?').unwrap_or((path, ""));
        let parts: Vec<String> = path
            .split('/')
            .map(|part| self.translate_name(part))
            .collect();
        let path = format!("{}?{query}", parts.join("/"));
        self.server.ask(method, &path, media, body)
    }

    /// Translates the model's namespace and node names, which differ in each mirror.
    fn translate_name(&self, text: &str) -> String {
        let number = text.strip_prefix("node-");
        match text {
            NAMESPACE => self.space.clone(),
            _ if number.is_some_and(|number| number.parse::<u8>().is_ok()) => {
                format!("{text}.{}", self.space)
            }
            _ => text.to_owned(),
        }
    }

    /// Translates a real response to the model's names and UIDs.
    pub fn to_model(&self, real: &Value) -> Value {
        let text = real.to_string();
        let text = text.replace(&format!("\"{}\"", self.space), &format!("\"{NAMESPACE}\""));
        let text = text.replace(&format!(".{}\"", self.space), "\"");
        let (mut translated, mut rest, mut at) = (String::new(), text.as_str(), 0);
        while at + UID <= rest.len() {
            let known = match rest.as_bytes()[at + 8] {
                b'-' => rest.get(at..at + UID).and_then(|uid| self.uids.get(uid)),
                _ => None,
            };
            if let Some(uid) = known {
                translated.push_str(&rest[..at]);
                translated.push_str(uid);
                (rest, at) = (&rest[at + UID..], 0);
            } else {
                at += 1;
            }
        }
        translated.push_str(rest);
        serde_json::from_str(&translated).unwrap()
    }

    /// Translates a model value to the real names and UIDs, including UIDs inside strings.
    pub fn real(&self, value: &Value) -> Value {
        match value {
            Value::String(text) => {
                let text = self.translate_name(text);
                let mut parts = text.split("uid-");
                let mut real = parts.next().unwrap_or_default().to_owned();
                for part in parts {
                    let number = |byte: &u8| byte.is_ascii_digit() || *byte == b'-';
                    let most = part.bytes().take_while(number).count();
                    let known = (1..=most).rev().find_map(|end| {
                        let uid = self.names.get(&format!("uid-{}", &part[..end]))?;
                        Some((uid.as_str(), &part[end..]))
                    });
                    let (uid, rest) = known.unwrap_or(("uid-", part));
                    real.push_str(uid);
                    real.push_str(rest);
                }
                Value::String(real)
            }
            Value::Array(items) => items.iter().map(|item| self.real(item)).collect(),
            Value::Object(fields) => {
                let fields = fields.iter().map(|(name, value)| {
                    let version = value.as_str().filter(|_| name == "resourceVersion");
                    let version = version.map(|version| self.names.get(version).cloned());
                    let value = match version {
                        Some(version) => json!(version.unwrap_or("1".to_owned())),
                        None => self.real(value),
                    };
                    (name.clone(), value)
                });
                Value::Object(fields.collect())
            }
            other => other.clone(),
        }
    }

    /// Records that a model object corresponds to this real one.
    pub fn learn(&mut self, key: &Key, model: &Arc<Value>, real: &Value) {
        let phase = model["status"]["phase"].as_str();
        let comes = key.0 == "persistentvolumeclaims" && !matches!(phase, Some("Pending" | "Lost"));
        let bound = (comes && real["status"]["phase"] != "Bound").then(|| {
            // No controller binds PVCs here, and only bound PVCs can be expanded.
            let path = format!("{}/status", object_path(key));
            let bound = json!({ "status": { "phase": "Bound" } });
            self.ask(&Method::PATCH, &path, MERGE, &bound).1
        });
        let real = bound.as_ref().unwrap_or(real);
        for field in ["uid", "resourceVersion"] {
            let [model, real] = [model, real].map(|object| object["metadata"][field].as_str());
            if let (Some(model), Some(real)) = (model, real) {
                self.names.insert(model.to_owned(), real.to_owned());
                self.uids.insert(real.to_owned(), model.to_owned());
            }
        }
        self.shown.insert(key.clone(), model.clone());
    }

    /// Applies the model's changes to the real objects.
    pub fn follow(&mut self, store: &Store) {
        let other = |key: &Key, object: &Value| {
            let now = store.objects.get(key);
            now.is_none_or(|now| now["metadata"]["uid"] != object["metadata"]["uid"])
        };
        let gone = self.shown.iter().filter(|(key, object)| other(key, object));
        for key in gone.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
        // Copy in creation order, so that an object exists before others refer to it.
        let mut objects: Vec<(&Key, &Arc<Value>)> = store.objects.iter().collect();
        objects.sort_by_key(|(key, object)| {
            let uid = object["metadata"]["uid"].as_str();
            let uid = uid.unwrap_or_else(|| panic!("{key:?} has no UID: {object}"));
            let numbers = uid.split('-').filter_map(|part| part.parse::<u64>().ok());
            numbers.collect::<Vec<_>>()
        });
        for (key, object) in objects {
            if self.shown.get(key) != Some(object) {
                self.copy(key, object);
            }
        }
    }

    fn remove(&mut self, key: &Key) {
        self.shown.remove(key);
        if key.0 == CLASSES {
            return;
        }
        let path = object_path(key);
        let free = json!({ "metadata": { "finalizers": null } });
        self.ask(&Method::PATCH, &path, MERGE, &free);
        let now = json!({ "gracePeriodSeconds": 0 });
        let (code, said) = self.ask(&Method::DELETE, &path, JSON, &now);
        assert!(code < 300 || code == 404, "{path}: {said}");
    }

    fn copy(&mut self, key: &Key, object: &Arc<Value>) {
        let (plural, namespace, name) = key;
        let (all, one) = (path(plural, namespace), object_path(key));
        let good = |(code, said): ApiResponse, what: &str| {
            assert!(code < 300, "{what} {one}: {said}");
            said
        };
        let [before, after] = [self.shown.get(key), Some(object)].map(|object| {
            let mut object = object.map(|object| object.as_ref().clone());
            let object = object.get_or_insert_default();
            if let Some(metadata) = object["metadata"].as_object_mut() {
                metadata.retain(|field, _| !OWN.contains(&field.as_str()));
            }
            let mut status = object["status"].take();
            // The model's pod addresses are not valid IP addresses.
            let address = status["podIP"].as_str().map(str::parse::<IpAddr>);
            if let (Some(status), Some(Err(_))) = (status.as_object_mut(), address) {
                status.remove("podIP");
            }
            (self.real(object), self.real(&status))
        });
        let mut real = if self.shown.contains_key(key) {
            let mut patch = changed(&before.0, &after.0);
            let spec = patch.get_mut("spec").and_then(Value::as_object_mut);
            if let Some(node) = spec.and_then(|spec| spec.remove("nodeName")) {
                // As the scheduler does: only a binding can assign a node to an existing pod.
                let node = json!({ "kind": "Node", "name": node });
                let bound = json!({ "metadata": { "name": name }, "target": node });
                let path = format!("{one}/binding");
                good(self.ask(&Method::POST, &path, JSON, &bound), "POST");
            }
            good(self.ask(&Method::PATCH, &one, MERGE, &patch), "PATCH")
        } else {
            match self.ask(&Method::POST, &all, JSON, &after.0) {
                (409, _) if plural == CLASSES => {
                    good(self.ask(&Method::GET, &one, JSON, &Value::Null), "GET")
                }
                answer => good(answer, "POST"),
            }
        };
        if before.1 != after.1 {
            let patch = json!({ "status": changed(&before.1, &after.1) });
            let path = format!("{one}/status");
            real = good(self.ask(&Method::PATCH, &path, MERGE, &patch), "PATCH");
        }
        let ends = |object: &Value| object["metadata"]["deletionTimestamp"].is_string();
        if ends(object) && !ends(&real) {
            good(self.hold(&one), "PATCH");
            good(
                self.ask(&Method::DELETE, &one, JSON, &Value::Null),
                "DELETE",
            );
            real = self.ask(&Method::GET, &one, JSON, &Value::Null).1;
        }
        self.learn(key, object, &real);
    }

    /// Adds a finalizer. Otherwise a deleted pod without a node would be removed at once, while the model still has it.
    fn hold(&self, path: &str) -> ApiResponse {
        let held = json!({ "metadata": { "finalizers": ["cairn.dev/model"] } });
        self.ask(&Method::PATCH, path, MERGE, &held)
    }

    /// Keeps a pod that the operator deletes for as long as the model has it.
    pub fn keep(&mut self, key: &Key) {
        if let Some(pod) = self.shown.get(key).filter(|_| key.0 == "pods").cloned() {
            let (code, held) = self.hold(&object_path(key));
            if code < 300 {
                // It has a new resource version now.
                self.learn(key, &pod, &held);
            }
        }
    }

    /// Forwards a request of the operator.
    pub fn serve(&self, head: &Parts, body: &Value) -> ApiResponse {
        let media = head.headers.get("content-type");
        let media = media.map_or(JSON, |media| media.to_str().unwrap());
        self.ask(&head.method, &head.uri.to_string(), media, &self.real(body))
    }

    /// Applies the scenario's admission rule, which the real server does not have, to an object that was just written.
    pub fn amend(&self, key: &Key, rule: fn(&str, &mut Value), written: Value) -> Value {
        let mut ruled = written.clone();
        rule(&key.0, &mut ruled);
        if ruled == written {
            return written;
        }
        let path = object_path(key);
        let patch = changed(&written, &ruled);
        let (code, said) = self.ask(&Method::PATCH, &path, MERGE, &patch);
        assert!(code < 300, "PATCH {path}: {said}");
        said
    }
}

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
/// StorageClasses are the same in all models and never change, so all mirrors share them.
const CLASSES: &str = "storageclasses";

/// The API path of a kind.
fn path(plural: &str, namespace: &str) -> String {
    let (version, _) = kind(plural);
    let group = if version.contains('/') { "apis" } else { "api" };
    match namespace {
        "" => format!("/{group}/{version}/{plural}"),
        namespace => format!("/{group}/{version}/namespaces/{namespace}/{plural}"),
    }
}

/// The API path of an object.
fn object_path(key: &Key) -> String {
    format!("{}/{}", path(&key.0, &key.1), key.2)
}

/// The merge patch from `before` to `after`.
fn changed(before: &Value, after: &Value) -> Value {
    let (Value::Object(before), Value::Object(after)) = (before, after) else {
        return after.clone();
    };
    let gone = before.keys().filter(|name| !after.contains_key(*name));
    let gone = gone.map(|name| (name.clone(), Value::Null));
    let new = after.iter().filter_map(|(name, value)| {
        let before = before.get(name).unwrap_or(&Value::Null);
        (before != value).then(|| (name.clone(), changed(before, value)))
    });
    Value::Object(gone.chain(new).collect())
}
