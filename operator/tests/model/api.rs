//! An in-memory API server with the features that the operator uses: resource versions, conflicts, selectors, merge
//! patches, server-side apply and the status subresource. Requests arrive as HTTP, so the operator's own client code is
//! tested.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{Hash, Hasher},
    sync::Arc,
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tower::{BoxError, Service};

use crate::model::world::{CLUSTER_SCOPED, FaultKind, NAMESPACE, World, source::SOURCE};

/// Plural, namespace (empty when there is none), name.
pub type Key = (String, String, String);

/// The plural of Event. The operator never reads events, so they are left out of the state hash.
const EVENTS: &str = "events";

/// Separates the field names in the path of a leaf value of an object. No field name contains it.
const PATH_SEPARATOR: char = '\u{1}';

/// Lists whose entries server-side apply identifies by these key fields, so that entries of other managers are kept.
const KEYED_LISTS: [(&str, &[&str]); 2] = [
    ("/metadata/ownerReferences", &["uid"]),
    ("/spec/ports", &["port", "protocol"]),
];

/// The objects of the in-memory API server. Clones share them, because a scenario keeps one store for each checkpoint.
#[derive(Clone, Default)]
pub struct Store {
    pub objects: BTreeMap<Key, Arc<Value>>,
    /// The current time.
    pub now: String,
    /// A mutating admission rule. It gets the plural of the kind and the object, before each write.
    pub admission: Option<fn(&str, &mut Value)>,
    /// The number of PVCs that a ResourceQuota allows.
    pub pvc_quota: Option<usize>,
    /// The paths of the fields that were set by server-side apply, by object and field manager.
    applied_fields: BTreeMap<(Key, String), BTreeSet<String>>,
    /// The last resource version that was assigned.
    version: u64,
    /// The number of UIDs that were assigned.
    uid_count: u64,
}

/// Hashes everything that affects behaviour. Resource versions and events do not.
impl Hash for Store {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self {
            objects,
            now,
            admission,
            pvc_quota,
            applied_fields,
            version: _,
            uid_count,
        } = self;
        for (key, object) in objects.iter().filter(|((plural, ..), _)| plural != EVENTS) {
            key.hash(state);
            for (name, field) in object.as_object().into_iter().flatten() {
                match field {
                    Value::Object(metadata) if name == "metadata" => {
                        metadata
                            .iter()
                            .filter(|(name, _)| *name != "resourceVersion")
                            .for_each(|entry| entry.hash(state));
                    }
                    _ => (name, field).hash(state),
                }
            }
        }
        (now, admission, pvc_quota, applied_fields, uid_count).hash(state);
    }
}

/// A response of the API server: a status code and a body.
pub type ApiResponse = (u16, Value);

pub fn failure(code: u16, reason: &str, message: &str) -> ApiResponse {
    let body = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "reason": reason, "message": message, "code": code,
    });
    (code, body)
}

/// The API version and the kind of a resource.
pub fn api_version_and_kind(plural: &str) -> (&'static str, &'static str) {
    match plural {
        "etcdclusters" => ("cairn.dev/v1alpha1", "EtcdCluster"),
        "etcdbackups" => ("cairn.dev/v1alpha1", "EtcdBackup"),
        "etcdrestores" => ("cairn.dev/v1alpha1", "EtcdRestore"),
        "etcdusers" => ("cairn.dev/v1alpha1", "EtcdUser"),
        "etcdroles" => ("cairn.dev/v1alpha1", "EtcdRole"),
        "deployments" => ("apps/v1", "Deployment"),
        "statefulsets" => ("apps/v1", "StatefulSet"),
        "persistentvolumeclaims" => ("v1", "PersistentVolumeClaim"),
        "configmaps" => ("v1", "ConfigMap"),
        "secrets" => ("v1", "Secret"),
        "services" => ("v1", "Service"),
        "pods" => ("v1", "Pod"),
        "poddisruptionbudgets" => ("policy/v1", "PodDisruptionBudget"),
        "networkpolicies" => ("networking.k8s.io/v1", "NetworkPolicy"),
        "endpointslices" => ("discovery.k8s.io/v1", "EndpointSlice"),
        "nodes" => ("v1", "Node"),
        "storageclasses" => ("storage.k8s.io/v1", "StorageClass"),
        "events" => ("events.k8s.io/v1", "Event"),
        "leases" => ("coordination.k8s.io/v1", "Lease"),
        "customresourcedefinitions" => ("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
        other => panic!("the operator asks for {other}, which the model does not have"),
    }
}

impl Store {
    fn next_version(&mut self) -> String {
        self.version += 1;
        self.version.to_string()
    }

    /// A value that changes when an object is written or removed.
    pub fn revision(&self) -> (u64, usize) {
        (self.version, self.objects.len())
    }

    pub fn next_uid(&mut self) -> String {
        self.uid_count += 1;
        format!("uid-{}", self.uid_count)
    }

    pub fn get(&self, plural: &str, namespace: &str, name: &str) -> Option<&Arc<Value>> {
        self.objects
            .get(&(plural.to_owned(), namespace.to_owned(), name.to_owned()))
    }

    pub fn pod(&self, name: &str) -> Option<&Arc<Value>> {
        self.get("pods", NAMESPACE, name)
    }

    pub fn pvc(&self, name: &str) -> Option<&Arc<Value>> {
        self.get("persistentvolumeclaims", NAMESPACE, name)
    }

    /// Removes an object at once, without finalizers or a grace period.
    pub fn remove(&mut self, plural: &str, name: &str) {
        self.objects
            .remove(&[plural, NAMESPACE, name].map(str::to_owned).into());
    }

    fn of_kind(&self, plural: &str) -> impl Iterator<Item = (&Key, &Arc<Value>)> {
        let first = (plural.to_owned(), String::new(), String::new());
        self.objects
            .range(first..)
            .take_while(move |((key_plural, ..), _)| key_plural == plural)
    }

    /// All objects of a kind, except those of a migration's source, which `source.rs` runs.
    pub fn list_objects(&self, plural: &str) -> Vec<Arc<Value>> {
        let all = self
            .of_kind(plural)
            .filter(|((.., name), _)| !name.starts_with(SOURCE));
        all.map(|(_, object)| object.clone()).collect()
    }

    /// Stores a new object.
    pub fn create(&mut self, plural: &str, namespace: &str, mut object: Value) -> ApiResponse {
        let Some(name) = object["metadata"]["name"].as_str().map(str::to_owned) else {
            return failure(422, "Invalid", "no name");
        };
        let key = (plural.to_owned(), namespace.to_owned(), name.clone());
        if self.objects.contains_key(&key) {
            return failure(
                409,
                "AlreadyExists",
                &format!("{plural} \"{name}\" already exists"),
            );
        }
        if let Some(refusal) = self.check_admission(plural, &mut object) {
            return refusal;
        }

        if plural == "persistentvolumeclaims"
            && self
                .pvc_quota
                .is_some_and(|quota| self.list_objects(plural).len() >= quota)
        {
            return failure(403, "Forbidden", "exceeded quota: volumes");
        }

        let (api_version, kind) = api_version_and_kind(plural);
        object["apiVersion"] = json!(api_version);
        object["kind"] = json!(kind);
        let metadata = &mut object["metadata"];
        metadata["namespace"] = json!(namespace);
        // Events get a constant UID, so that the UIDs of other objects do not depend on how many events there were.
        let uid = (plural != EVENTS).then(|| self.next_uid());
        metadata["uid"] = json!(uid.as_deref().unwrap_or(EVENTS));
        metadata["generation"] = json!(1);
        metadata["creationTimestamp"] = json!(self.now);
        metadata["resourceVersion"] = json!(self.next_version());

        // Kubernetes assigns the default StorageClass to a PVC without one.
        if plural == "persistentvolumeclaims" && object["spec"]["storageClassName"].is_null() {
            object["spec"]["storageClassName"] = json!("standard");
        }
        if plural == "persistentvolumeclaims" {
            // No volume is provisioned for a StorageClass that does not exist.
            let class = object["spec"]["storageClassName"].as_str();
            if self
                .get("storageclasses", CLUSTER_SCOPED, class.unwrap_or_default())
                .is_none()
            {
                object["status"] = json!({ "phase": "Pending" });
            }
        }

        self.objects.insert(key, Arc::new(object.clone()));
        (201, object)
    }

    /// Runs admission and validation before a write. Returns the error response if the object is invalid.
    fn check_admission(&self, plural: &str, object: &mut Value) -> Option<ApiResponse> {
        if let Some(mutate) = self.admission {
            mutate(plural, object);
        }
        // The real server drops empty lists from built-in kinds, but keeps those of an EtcdCluster.
        if !matches!(plural, "etcdclusters" | "customresourcedefinitions") {
            leave_out_empty_lists(object);
        }

        // Two validations of the real server: one for PodDisruptionBudgets, one for Services.
        let spec = &object["spec"];
        let has_both_limits =
            spec["minAvailable"].is_number() && spec["maxUnavailable"].is_number();
        let port_names: Vec<&str> = spec["ports"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|port| port["name"].as_str())
            .collect();
        let has_duplicate_port =
            port_names.iter().collect::<BTreeSet<_>>().len() < port_names.len();
        let message = if has_both_limits {
            "minAvailable and maxUnavailable cannot be both set"
        } else if has_duplicate_port {
            "spec.ports: Duplicate value"
        } else {
            return None;
        };
        Some(failure(422, "Invalid", message))
    }

    /// Admits and stores an object that a request changed.
    fn write(&mut self, key: &Key, mut object: Value) -> ApiResponse {
        let (plural, ..) = key;
        match self.check_admission(plural, &mut object) {
            Some(refusal) => refusal,
            None => {
                self.put(key, object);
                (200, self.objects[key].as_ref().clone())
            }
        }
    }

    /// Replaces an object, if it changed, and bumps its version.
    pub fn put(&mut self, key: &Key, mut object: Value) {
        let before = self.objects.get(key).cloned().unwrap_or_default();
        // Ignore the resource version in the comparison.
        object["metadata"]["resourceVersion"] = before["metadata"]["resourceVersion"].clone();
        if object == *before {
            return;
        }
        if object["spec"] != before["spec"] {
            let generation = before["metadata"]["generation"]
                .as_i64()
                .unwrap_or_default();
            object["metadata"]["generation"] = json!(generation + 1);
        }
        object["metadata"]["resourceVersion"] = json!(self.next_version());
        self.objects.insert(key.clone(), Arc::new(object));
    }

    /// Changes an object as a user or a controller does.
    pub fn change(
        &mut self,
        plural: &str,
        namespace: &str,
        name: &str,
        change: impl FnOnce(&mut Value),
    ) {
        let key = (plural.to_owned(), namespace.to_owned(), name.to_owned());
        if let Some(object) = self.objects.get(&key) {
            let mut object = object.as_ref().clone();
            change(&mut object);
            self.put(&key, object);
        }
    }

    /// Sets the status of an object, as a controller or kubelet does. Writes only if it changed.
    pub fn set_status(&mut self, plural: &str, name: &str, status: Value) {
        let object = self.get(plural, NAMESPACE, name);
        if object.is_some_and(|object| object["status"] != status) {
            self.change(plural, NAMESPACE, name, |object| object["status"] = status);
        }
    }

    /// Serves a PUT of an object, or of its status subresource. Neither changes the other part.
    fn update(&mut self, key: &Key, body: Value, is_status_update: bool) -> ApiResponse {
        let Some(object) = self.objects.get(key) else {
            return failure(404, "NotFound", "not found");
        };
        if let Some(refusal) = check_preconditions(object, &body["metadata"]) {
            return refusal;
        }
        let mut object = object.as_ref().clone();
        if is_status_update {
            object["status"] = body["status"].clone();
        } else {
            // Keep the fields that the server owns.
            let old = std::mem::replace(&mut object, body);
            for field in ["uid", "generation", "creationTimestamp", "resourceVersion"] {
                object["metadata"][field] = old["metadata"][field].clone();
            }
            let (plural, namespace, _) = key;
            object["metadata"]["namespace"] = json!(namespace);
            if !old["status"].is_null() {
                object["status"] = old["status"].clone();
            }
            let (api_version, kind) = api_version_and_kind(plural);
            object["apiVersion"] = json!(api_version);
            object["kind"] = json!(kind);
        }
        self.write(key, object)
    }

    /// Serves a JSON merge patch.
    fn merge(&mut self, key: &Key, mut patch: Value) -> ApiResponse {
        let Some(object) = self.objects.get(key) else {
            return failure(404, "NotFound", "not found");
        };
        if let Some(refusal) = check_preconditions(object, &patch["metadata"]) {
            return refusal;
        }
        let mut object = object.as_ref().clone();
        let metadata = patch.get_mut("metadata");
        if let Some(metadata) = metadata.and_then(Value::as_object_mut) {
            metadata.remove("uid");
            metadata.remove("resourceVersion");
        }
        merge_patch(&mut object, &patch);
        self.write(key, object)
    }

    /// Server-side apply. Removes the fields that the manager applied before and omits now.
    fn apply(&mut self, key: &Key, mut desired: Value, manager: &str, force: bool) -> ApiResponse {
        let Some(object) = self.objects.get(key) else {
            let (plural, namespace, _) = key;
            let mut applied = desired.clone();
            convert_keyed_lists_to_maps(&mut applied);
            let mut paths = BTreeSet::new();
            collect_leaf_paths(&applied, "", &mut paths);
            self.applied_fields
                .insert((key.clone(), manager.to_owned()), paths);
            return self.create(plural, namespace, desired);
        };
        if let Some(refusal) = check_preconditions(object, &desired["metadata"]) {
            return refusal;
        }

        let mut object = object.as_ref().clone();
        // These two fields are only preconditions, and must not be stored.
        if let Some(metadata) = desired["metadata"].as_object_mut() {
            metadata.remove("uid");
            metadata.remove("resourceVersion");
        }
        convert_keyed_lists_to_maps(&mut object);
        convert_keyed_lists_to_maps(&mut desired);

        // Fields of another manager conflict, unless the request forces them.
        let mut paths = BTreeSet::new();
        collect_leaf_paths(&desired, "", &mut paths);
        let paths_of_others: BTreeSet<String> = self
            .applied_fields
            .iter()
            .filter(|((object_key, other_manager), _)| {
                object_key == key && other_manager != manager
            })
            .flat_map(|(_, paths)| paths.clone())
            .collect();
        if !force && paths.intersection(&paths_of_others).next().is_some() {
            return failure(409, "Conflict", "another manager applied this field");
        }

        // Remove the fields that this manager no longer applies.
        let previous_paths = self
            .applied_fields
            .insert((key.clone(), manager.to_owned()), paths.clone());
        for omitted in previous_paths.unwrap_or_default().difference(&paths) {
            if !paths_of_others.contains(omitted)
                && let Some((parent, field)) = omitted.rsplit_once(PATH_SEPARATOR)
            {
                let pointer = parent.replace(PATH_SEPARATOR, "/");
                if let Some(parent) = object.pointer_mut(&pointer).and_then(Value::as_object_mut) {
                    // Undo the escaping of JSON pointers (RFC 6901).
                    parent.remove(&field.replace("~1", "/").replace("~0", "~"));
                }
            }
        }

        // The selector of a Service is one value.
        if key.0 == "services" && desired["spec"]["selector"].is_object() {
            object["spec"]["selector"] = Value::Null;
        }

        // Merge, and turn the keyed lists back into arrays.
        merge_patch(&mut object, &desired);
        for (list, _) in KEYED_LISTS {
            if let Some(list) = object.pointer_mut(list) {
                let entries = list.as_object().into_iter().flatten();
                *list = entries.map(|(_, entry)| entry.clone()).collect();
            }
        }
        self.write(key, object)
    }

    fn delete(&mut self, key: &Key, options: &Value) -> ApiResponse {
        let Some(object) = self.objects.get(key) else {
            return failure(404, "NotFound", "not found");
        };
        if let Some(refusal) = check_preconditions(object, &options["preconditions"]) {
            return refusal;
        }
        // PVCs and pods are only marked here. A PVC is removed once no pod uses it, and a pod after its grace period.
        let (plural, ..) = key;
        if matches!(plural.as_str(), "persistentvolumeclaims" | "pods") {
            let mut object = object.as_ref().clone();
            if object["metadata"]["deletionTimestamp"].is_null() {
                object["metadata"]["deletionTimestamp"] = json!(self.now);
            }
            self.put(key, object);
            return (200, self.objects[key].as_ref().clone());
        }
        self.objects.remove(key);
        (
            200,
            json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success" }),
        )
    }

    /// Deletes a pod gracefully.
    pub fn delete_pod(&mut self, pod: &str, options: &Value) -> ApiResponse {
        let key = ("pods".to_owned(), NAMESPACE.to_owned(), pod.to_owned());
        self.delete(&key, options)
    }

    /// Serves a GET of a list or an object.
    fn read(&self, path: &str, query: &str) -> (u16, Vec<u8>) {
        let (namespace, rest) = split_path(path);
        let mut body = Vec::new();
        match rest[..] {
            [plural] => {
                let selector = query_parameter(query, "labelSelector");
                self.list(plural, namespace, &selector, &mut body);
            }
            [plural, name] => {
                let key = (plural.to_owned(), namespace.to_owned(), name.to_owned());
                let Some(object) = self.objects.get(&key) else {
                    return encode(&failure(404, "NotFound", "not found"));
                };
                append_cached_json(&key, object, &mut body);
            }
            _ => panic!("the operator reads {path}, which the model does not support"),
        }
        (200, body)
    }

    fn list(&self, plural: &str, namespace: &str, selector: &str, body: &mut Vec<u8>) {
        let required_labels: Vec<(&str, &str)> = selector
            .split(',')
            .filter_map(|term| term.split_once('='))
            .collect();
        let items = self
            .of_kind(plural)
            .filter(|((_, object_namespace, _), object)| {
                let labels = &object["metadata"]["labels"];
                (namespace.is_empty() || object_namespace == namespace)
                    && required_labels
                        .iter()
                        .all(|(key, value)| labels[*key].as_str() == Some(value))
            });
        let (api_version, kind) = api_version_and_kind(plural);
        let version = self.version;
        let head = format!(
            r#"{{"apiVersion":"{api_version}","kind":"{kind}List","metadata":{{"resourceVersion":"{version}"}},"items":["#
        );
        body.extend_from_slice(head.as_bytes());
        for (position, (key, object)) in items.enumerate() {
            if position > 0 {
                body.push(b',');
            }
            append_cached_json(key, object, body);
        }
        body.extend_from_slice(b"]}");
    }
}

/// Appends the JSON of an object. Most objects are read many times between two writes, and encoding them each time
/// would be a third of the model's work.
fn append_cached_json(key: &Key, object: &Arc<Value>, body: &mut Vec<u8>) {
    type Encoded = (Arc<Value>, Vec<u8>);
    thread_local! {
        static ENCODED: RefCell<HashMap<Key, Encoded>> = RefCell::default();
    }
    ENCODED.with_borrow_mut(|encoded| match encoded.get(key) {
        Some((cached_object, json)) if Arc::ptr_eq(cached_object, object) => {
            body.extend_from_slice(json)
        }
        _ => {
            let json = serde_json::to_vec(object.as_ref()).unwrap();
            body.extend_from_slice(&json);
            encoded.insert(key.clone(), (object.clone(), json));
        }
    });
}

/// Returns a conflict if a write names a different UID or resource version.
fn check_preconditions(object: &Value, preconditions: &Value) -> Option<ApiResponse> {
    for field in ["uid", "resourceVersion"] {
        if preconditions[field].is_string() && preconditions[field] != object["metadata"][field] {
            return Some(failure(
                409,
                "Conflict",
                &format!("the {field} does not match"),
            ));
        }
    }
    None
}

fn leave_out_empty_lists(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| field.as_array().is_none_or(|list| !list.is_empty()));
            fields.values_mut().for_each(leave_out_empty_lists);
        }
        Value::Array(items) => items.iter_mut().for_each(leave_out_empty_lists),
        _ => {}
    }
}

/// Turns each of the [`KEYED_LISTS`] into an object whose field names are the keys of the entries.
fn convert_keyed_lists_to_maps(object: &mut Value) {
    for (pointer, key_fields) in KEYED_LISTS {
        let list = object.pointer_mut(pointer);
        let Some(list) = list.filter(|list| list.is_array()) else {
            continue;
        };
        let keyed_entries = list
            .as_array()
            .cloned()
            .unwrap_or_default()
            .into_iter()
            .map(|entry| {
                let key = key_fields.iter().map(|field| entry[*field].to_string());
                (key.collect::<Vec<_>>().join("/"), entry)
            });
        *list = keyed_entries.collect();
    }
}

/// Applies a JSON merge patch (RFC 7386).
pub fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in patch {
        match value {
            Value::Null => {
                target.as_object_mut().unwrap().remove(key);
            }
            value => merge_patch(&mut target[key], value),
        }
    }
}

/// Adds the path of each leaf of `value` to `paths`. Field names are escaped as in JSON pointers (RFC 6901).
fn collect_leaf_paths(value: &Value, path: &str, paths: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, field) in fields {
                let key = key.replace('~', "~0").replace('/', "~1");
                collect_leaf_paths(field, &format!("{path}{PATH_SEPARATOR}{key}"), paths);
            }
        }
        _ => {
            paths.insert(path.to_owned());
        }
    }
}

/// An RBAC permission: API group, resource, verb.
pub type Permission = (String, String, String);

/// The RBAC permission that a request needs.
pub fn required_permission(method: &http::Method, path: &str) -> Permission {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    // A path begins with `/api/VERSION` for the core group, and with `/apis/GROUP/VERSION` for the others.
    let (group, rest) = match parts[0] {
        "api" => ("", &parts[2..]),
        _ => (parts[1], &parts[3..]),
    };
    let rest = match rest {
        ["namespaces", _, rest @ ..] => rest,
        other => other,
    };
    let verb = match (method.as_str(), rest.len()) {
        // The path ends with the plural, and names no object.
        ("GET", 1) => "list",
        ("GET", _) => "get",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        _ => "delete",
    };
    let resource = match rest {
        [resource, _, subresource] => format!("{resource}/{subresource}"),
        [resource, ..] => (*resource).to_owned(),
        [] => panic!("{path}"),
    };
    (group.to_owned(), resource, verb.to_owned())
}

/// The API server as the operator's client sees it.
#[derive(Clone)]
pub struct ModelApi(pub Arc<Mutex<World>>);

impl Service<Request<Body>> for ModelApi {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let world = self.0.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let body: Value = if body.is_empty() {
                Value::Null
            } else {
                serde_json::from_slice(&body)?
            };
            let path = head.uri.path().to_owned();
            // Every service account may read the OIDC discovery documents, so they need no rule in the chart.
            if let Some(document) = issuer_document(&path) {
                return Ok(Response::new(Body::from(document.to_string().into_bytes())));
            }

            let is_write = head.method != Method::GET;
            let description = format!("{} {path}", head.method);
            let fault_kind = {
                let mut world = world.lock();
                let permission = required_permission(&head.method, &path);
                let is_forbidden = world.refused_permissions.contains(&permission);
                world.used_permissions.insert(permission);
                let fault_kind = world.count_call_and_get_fault(is_write, &description);
                if is_forbidden {
                    FaultKind::Refuse(403)
                } else {
                    fault_kind
                }
            };

            let serve = || {
                let query = head.uri.query().unwrap_or_default();
                if !is_write {
                    return world.lock().store.read(&path, query);
                }
                let content_type = head
                    .headers
                    .get("content-type")
                    .and_then(|content_type| content_type.to_str().ok());
                let mut world = world.lock();
                world.check_deletion(&head.method, &path);
                if world.is_refused(&head.method, &path, &body) {
                    return encode(&failure(
                        403,
                        "Forbidden",
                        "exceeded quota, or no such label",
                    ));
                }
                let evicted_pod_path = path.strip_suffix("/eviction");
                let response = match evicted_pod_path.and_then(|path| path.rsplit('/').next()) {
                    Some(pod) => world.evict_for_operator(pod, &body),
                    None => route_write(
                        &mut world.store,
                        &head.method,
                        &path,
                        query,
                        content_type.unwrap_or_default(),
                        body,
                    ),
                };
                let (status_code, stored_object) = &response;
                if *status_code < 300 && query_parameter(query, "dryRun").is_empty() {
                    world.log_write(&description, stored_object);
                }
                encode(&response)
            };

            // A call that hangs, or whose operator is killed, never completes.
            let (code, body) = match fault_kind {
                FaultKind::None => serve(),
                FaultKind::Refuse(code) => {
                    let reason = match code {
                        403 => "Forbidden",
                        409 => "Conflict",
                        429 => "TooManyRequests",
                        _ => "InternalError",
                    };
                    encode(&failure(code, reason, "injected"))
                }
                FaultKind::Hang => return futures::future::pending().await,
                FaultKind::LoseResponse => {
                    serve();
                    return Err("the connection broke".into());
                }
                FaultKind::KillOperatorBefore => {
                    world.lock().kill_operator();
                    return futures::future::pending().await;
                }
                FaultKind::KillOperatorAfter => {
                    serve();
                    world.lock().kill_operator();
                    return futures::future::pending().await;
                }
            };

            let response = Response::builder()
                .status(code)
                .header("content-type", "application/json");
            Ok(response.body(Body::from(body))?)
        }
        .boxed()
    }
}

impl World {
    /// Whether the scenario's rule refuses a change, as an admission policy does.
    pub fn is_refused(&self, method: &Method, path: &str, body: &Value) -> bool {
        let (_, resource, _) = required_permission(method, path);
        method != Method::GET
            && self
                .refusal_predicate
                .is_some_and(|refuses| refuses(&resource, body))
    }
}

/// What the API server publishes about the issuer of ServiceAccount tokens.
fn issuer_document(path: &str) -> Option<Value> {
    match path {
        "/.well-known/openid-configuration" => Some(json!({ "issuer": "https://kubernetes.test" })),
        "/openid/v1/jwks" => Some(json!({ "keys": [{ "kty": "RSA", "kid": "first" }] })),
        _ => None,
    }
}

fn encode((code, body): &ApiResponse) -> (u16, Vec<u8>) {
    (*code, serde_json::to_vec(body).unwrap())
}

/// Splits a path into its namespace and the rest: plural, name, subresource.
fn split_path(path: &str) -> (&str, Vec<&str>) {
    let mut parts = path.split('/').filter(|part| !part.is_empty());
    // The path begins with `/api/VERSION` or with `/apis/GROUP/VERSION`.
    let group_version_parts = if parts.next() == Some("api") { 1 } else { 2 };
    let rest: Vec<&str> = parts.skip(group_version_parts).collect();
    match rest[..] {
        ["namespaces", namespace, ref rest @ ..] => (namespace, rest.to_vec()),
        _ => ("", rest),
    }
}

/// The decoded value of a query parameter, or "" if it is missing. The operator's queries escape only `=`, `/` and `,`.
fn query_parameter(query: &str, name: &str) -> String {
    let value = query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .into_iter()
        .find(|(key, _)| *key == name);
    let value = value
        .map(|(_, value)| value)
        .unwrap_or_default()
        .replace("%3D", "=")
        .replace("%2F", "/");
    value.replace("%2C", ",")
}

/// Passes a mutating request to the method of the store that serves it.
fn route_write(
    store: &mut Store,
    method: &Method,
    path: &str,
    query: &str,
    content_type: &str,
    body: Value,
) -> ApiResponse {
    let (namespace, rest) = split_path(path);
    let store = if query_parameter(query, "dryRun").is_empty() {
        store
    } else {
        &mut store.clone()
    };
    let key = |name: &str| (rest[0].to_owned(), namespace.to_owned(), name.to_owned());
    match (method, &rest[..]) {
        (&Method::POST, [plural]) => store.create(plural, namespace, body),
        (&Method::PUT, [_, name] | [_, name, "status"]) => {
            let is_status_update = rest.len() == 3;
            store.update(&key(name), body, is_status_update)
        }
        (&Method::PATCH, [_, name]) if content_type.contains("apply-patch") => store.apply(
            &key(name),
            body,
            &query_parameter(query, "fieldManager"),
            query_parameter(query, "force") == "true",
        ),
        (&Method::PATCH, [_, name]) if content_type.contains("merge-patch") => {
            store.merge(&key(name), body)
        }
        (&Method::DELETE, [_, name]) => store.delete(&key(name), &body),
        _ => {
            panic!(
                "the operator does {method} {path} ({content_type}), which the model does not support"
            )
        }
    }
}
