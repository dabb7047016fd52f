//! The flags and volumes with which a member follows a running etcd, and that etcd's Services after the cut-over.

use std::collections::BTreeMap;

use crds::migration::SourceService;
use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use serde_json::{Value, json};

use crate::{
    common::{SYNC_OPTIONS, add_options},
    desired::{Desired, SpecError, parse_object, pods::SECRET_MODE},
    names::{CLIENT_PORT, CLUSTER, LOST_ADDRESS, MIGRATE_TO, Names, SERVING_LABEL},
};

/// The name of a pod's volume with the credentials for the source, which is mounted at the root under this name.
const SOURCE_VOLUME: &str = "source";

/// The name of the members' port for clients.
const CLIENT_PORT_NAME: &str = "client";

/// Annotations that keep Helm, Argo CD and Flux from deleting a Service when its chart is switched off.
const KEEP_ANNOTATIONS: [(&str, &str); 3] = [
    ("helm.sh/resource-policy", "keep"),
    (SYNC_OPTIONS, "Prune=false,Delete=false"),
    ("kustomize.toolkit.fluxcd.io/prune", "disabled"),
];

/// The selector of a moved Service. It has no UID, so it stays right if another EtcdCluster adopts the PVCs. A headless
/// one selects no pod: without any selector, Kubernetes would leave the addresses of the old pods in place.
pub fn moved_selector(names: &Names, is_headless: bool) -> BTreeMap<String, String> {
    let cluster = names.cluster.clone();
    if is_headless {
        return BTreeMap::from([(MIGRATE_TO.to_owned() + "-no-pod", cluster)]);
    }
    BTreeMap::from([
        (CLUSTER.to_owned(), cluster),
        (SERVING_LABEL.to_owned(), "true".to_owned()),
    ])
}

/// Describes a Service of the source; `None` if none of its ports is recognized as that for clients.
pub fn describe_service(service: &Service) -> Option<SourceService> {
    let spec = service.spec.as_ref()?;
    let ports = spec.ports.as_deref()?;
    let is_for_clients = |port: &&ServicePort| {
        port.port == CLIENT_PORT
            || port.target_port == Some(IntOrString::Int(CLIENT_PORT))
            || port
                .name
                .as_ref()
                .is_some_and(|name| name.contains(CLIENT_PORT_NAME))
    };
    let port = ports.iter().find(is_for_clients)?;
    let is_external = spec.type_.as_deref() == Some("LoadBalancer") || spec.external_ips.is_some();
    Some(SourceService {
        name: service.name_any(),
        headless: spec.cluster_ip.as_deref() == Some("None"),
        cluster_ip: spec.cluster_ip.clone(),
        port: port.port,
        node_port: port
            .node_port
            .filter(|_| spec.type_.as_deref() == Some("NodePort")),
        external: is_external.then_some(true),
    })
}

/// The merge patch that makes a Service of the source lead to the cluster; `None` if it does already.
pub fn move_patch(names: &Names, service: &Service, recorded: &SourceService) -> Option<Value> {
    let spec = service.spec.clone().unwrap_or_default();
    let current_selector = spec.selector.unwrap_or_default();
    let current_ports = spec.ports.unwrap_or_default();
    let selector = moved_selector(names, recorded.headless);
    let mut ports = current_ports.clone();
    for port in ports.iter_mut().filter(|port| port.port == recorded.port) {
        let name = IntOrString::String(CLIENT_PORT_NAME.to_owned());
        if !recorded.headless && port.target_port != Some(IntOrString::Int(CLIENT_PORT)) {
            port.target_port = Some(name);
        }
    }
    let is_watched = service.labels().get(MIGRATE_TO) == Some(&names.cluster);
    if is_watched && current_selector == selector && current_ports == ports {
        return None;
    }

    // A merge patch removes the keys that are null.
    let mut selector_patch: BTreeMap<String, Option<String>> = current_selector
        .into_keys()
        .map(|key| (key, None))
        .collect();
    selector_patch.extend(selector.into_iter().map(|(key, value)| (key, Some(value))));
    let is_new = |(key, _): &(&str, &str)| !service.annotations().contains_key(*key);
    let mut annotations: BTreeMap<_, _> = KEEP_ANNOTATIONS.into_iter().filter(is_new).collect();
    let options = add_options(
        service.annotations().get(SYNC_OPTIONS),
        &["Prune=false", "Delete=false"],
    );
    annotations.insert(SYNC_OPTIONS, &options);
    Some(json!({
        "metadata": {
            "resourceVersion": service.resource_version(),
            "labels": { MIGRATE_TO: names.cluster },
            "annotations": annotations,
        },
        "spec": { "selector": selector_patch, "ports": ports },
    }))
}

/// The EndpointSlice that gives each name of the source's pods an address of the client Service. That address does not
/// change when members do, so the names need no operator.
pub fn pod_names(
    names: &Names,
    service: &Service,
    pod_names: &[String],
    address: &str,
) -> Result<EndpointSlice, SpecError> {
    let endpoint = |name: &String| json!({ "hostname": name, "addresses": [address], "conditions": { "ready": true } });
    parse_object(
        "the EndpointSlice",
        json!({
            "metadata": {
                "name": pod_names_slice(&service.name_any()),
                // It must not outlive the Service, because it would join a later one of that name.
                "ownerReferences": [{ "apiVersion": "v1", "kind": "Service", "name": service.name_any(), "uid": service.uid().unwrap_or_default() }],
                "namespace": names.namespace,
                "labels": {
                    "kubernetes.io/service-name": service.name_any(),
                    "endpointslice.kubernetes.io/managed-by": "cairn-operator",
                    MIGRATE_TO: names.cluster,
                },
            },
            "addressType": if address.contains(':') { "IPv6" } else { "IPv4" },
            "endpoints": pod_names.iter().map(endpoint).collect::<Value>(),
            "ports": [{ "name": CLIENT_PORT_NAME, "port": CLIENT_PORT }],
        }),
    )
}

impl Desired<'_> {
    /// A moved Service that was deleted. Like the original, it does not belong to the cluster.
    pub fn recreated_service(&self, recorded: &SourceService) -> Result<Service, SpecError> {
        let port = json!({ "name": CLIENT_PORT_NAME, "port": recorded.port, "targetPort": CLIENT_PORT, "nodePort": recorded.node_port });
        // A new load balancer would have another address, and could be public without the chart's settings.
        let annotations = recorded.external.map(|_| json!({ LOST_ADDRESS: "true" }));
        parse_object(
            "the Service",
            json!({
                "metadata": { "name": recorded.name, "labels": { MIGRATE_TO: self.names.cluster }, "annotations": annotations },
                "spec": {
                    "type": recorded.node_port.map(|_| "NodePort"),
                    "clusterIP": recorded.headless.then_some("None").or(recorded.cluster_ip.as_deref()),
                    "selector": moved_selector(self.names, recorded.headless),
                    "ports": [port],
                },
            }),
        )
    }

    /// The credentials for the source, as (flag, Secret, entry).
    fn source_files(&self) -> Vec<(&'static str, &str, &str)> {
        let Some(migrate) = self.spec.migrate() else {
            return Vec::new();
        };
        let mut files = Vec::new();
        if let Some(secret) = &migrate.ca_secret_ref {
            files.push(("cacert", secret.name.as_str(), "ca.crt"));
        }
        if let Some(secret) = &migrate.client_secret_ref {
            files.push(("cert", &secret.name, "tls.crt"));
            files.push(("key", &secret.name, "tls.key"));
        }
        if let Some(password) = self.spec.root_password() {
            files.push(("password-file", &password.name, &password.key));
        }
        files
    }

    /// The server's flags for the source. A member that joins or has data ignores them.
    pub(super) fn follow_flags(&self) -> Vec<String> {
        let endpoints = self
            .spec
            .migrate()
            .map(|migrate| migrate.endpoints.join(","));
        let files = self.source_files().into_iter();
        let files =
            files.map(|(flag, ..)| format!("--cairn-follow-{flag}=/{SOURCE_VOLUME}/{flag}"));
        let source = endpoints.map(|endpoints| format!("--cairn-follow={endpoints}"));
        source.into_iter().chain(files).collect()
    }

    /// The volume with those credentials. Their Secrets are optional, because they may go with the source.
    pub(super) fn source_volume(&self) -> Option<Value> {
        let source = |(flag, secret, key)| json!({ "secret": { "name": secret, "optional": true, "items": [{ "key": key, "path": flag }] } });
        let sources: Vec<Value> = self.source_files().into_iter().map(source).collect();
        let projected = json!({ "defaultMode": SECRET_MODE, "sources": sources });
        (!sources.is_empty()).then(|| json!({ "name": SOURCE_VOLUME, "projected": projected }))
    }
}

/// The name of the EndpointSlice that keeps the names of the source's pods in a headless Service.
pub fn pod_names_slice(service: &str) -> String {
    format!("{service}-cairn")
}
