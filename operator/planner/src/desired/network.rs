//! Builds the NetworkPolicies of members and backup pods.

use std::collections::BTreeSet;

use http::Uri;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer};
use serde_json::{Value, json};

use crate::{
    archive::bootstrap_source,
    bucket::Bucket,
    desired::{Desired, SpecError, compare::annotate_desired_hash, parse_object, to_json},
    names::{
        ARCHIVER_COMPONENT, CLIENT_PORT, CLUSTER_UID, COMPONENT, METRICS_PORT, PEER_PORT,
        TASK_COMPONENT,
    },
};

/// DNS ports. OpenShift's DNS servers listen on the second one.
const DNS_PORTS: [i32; 2] = [53, 5353];
const HTTP_PORT: i32 = 80;
const HTTPS_PORT: i32 = 443;
/// Where clouds hand out credentials: the metadata services, and the agent of EKS Pod Identity.
const CREDENTIAL_NETWORKS: [&str; 3] = ["169.254.169.252/30", "169.254.170.23/32", "fd00:ec2::/32"];
/// Their ports. GKE redirects to the second one before a policy sees the connection.
const CREDENTIAL_PORTS: [i32; 2] = [HTTP_PORT, 988];

fn tcp_ports(ports: &[i32]) -> Value {
    ports
        .iter()
        .map(|port| json!({ "protocol": "TCP", "port": port }))
        .collect()
}

/// The egress rule that allows DNS queries to any address.
fn dns_rule() -> Value {
    let dns = DNS_PORTS.iter().flat_map(|port| {
        ["UDP", "TCP"].map(|protocol| json!({ "protocol": protocol, "port": port }))
    });
    json!({ "ports": dns.collect::<Vec<Value>>() })
}

/// The egress rules for a bucket, its proxy and its credentials.
fn bucket_rules(bucket: &Bucket) -> Vec<Value> {
    let mut egress = Vec::new();
    let url: Option<Uri> = bucket.endpoint.as_ref().and_then(|url| url.parse().ok());
    let port = url.map(|url| url.port_u16().map_or(HTTP_PORT, i32::from));
    // HTTPS is also needed for the token service of a web identity.
    let mut ports: Vec<i32> = port.into_iter().chain([HTTPS_PORT]).collect();
    let proxy: Option<Uri> = bucket
        .proxy
        .as_ref()
        .and_then(|proxy| proxy.url.parse().ok());
    ports.extend(proxy.map(|url| url.port_u16().map_or(HTTP_PORT, i32::from)));
    egress.push(json!({ "ports": tcp_ports(&ports) }));
    if bucket.may_ask_node() {
        let networks = CREDENTIAL_NETWORKS.map(|network| json!({ "ipBlock": { "cidr": network } }));
        egress.push(json!({ "to": networks, "ports": tcp_ports(&CREDENTIAL_PORTS) }));
    }
    egress
}

impl Desired<'_> {
    /// Selects the operator's pods.
    fn operator_peer(&self) -> Value {
        // The operator's chart sets these labels on its pods regardless of its values.
        json!({
            "namespaceSelector": {
                "matchLabels": { "kubernetes.io/metadata.name": self.settings.namespace },
            },
            "podSelector": { "matchLabels": {
                "app.kubernetes.io/part-of": "cairn",
                "app.kubernetes.io/component": "operator",
            } },
        })
    }

    /// Selects the backup and restore pods.
    fn backup_selector(&self) -> Value {
        json!({
            "matchLabels": { CLUSTER_UID: self.names.label_uid },
            "matchExpressions": [
                { "key": COMPONENT, "operator": "In", "values": [ARCHIVER_COMPONENT, TASK_COMPONENT] },
            ],
        })
    }

    /// The NetworkPolicy of backup and restore pods. A policy cannot name a host, so it allows the ports of the store
    /// and its proxy at any address.
    pub fn backup_policy(&self) -> Result<NetworkPolicy, SpecError> {
        let spec = self.spec;
        let backup_bucket = spec.backup.as_ref().and_then(Bucket::of_backup);
        let source_bucket = bootstrap_source(spec).and_then(Bucket::of_source);

        let members = json!({ "podSelector": { "matchLabels": self.names.pod_selector() } });
        let mut egress = vec![
            json!({ "to": [members], "ports": tcp_ports(&[CLIENT_PORT]) }),
            dns_rule(),
        ];
        egress.extend(
            backup_bucket
                .iter()
                .chain(&source_bucket)
                .flat_map(bucket_rules),
        );
        if !spec.network_policy.egress_to.is_empty() {
            egress.push(json!({ "to": to_json(&spec.network_policy.egress_to) }));
        }

        // Without `metricsFrom`, pods of all namespaces may scrape metrics.
        let scrapers: Vec<Value> = match &spec.network_policy.metrics_from[..] {
            [] => vec![json!({ "namespaceSelector": {} })],
            peers => peers
                .iter()
                .map(to_json)
                .chain([self.operator_peer()])
                .collect(),
        };

        let mut policy = json!({
            "metadata": self.metadata(self.names.archiver(), &self.names.labels()),
            "spec": {
                "podSelector": self.backup_selector(),
                "policyTypes": ["Ingress", "Egress"],
                "ingress": [{ "from": scrapers, "ports": tcp_ports(&[METRICS_PORT]) }],
                "egress": egress,
            },
        });
        annotate_desired_hash(&mut policy);
        parse_object("the NetworkPolicy of backups", policy)
    }

    /// The ports that members connect to outside the cluster: those of the OIDC issuers whose keys they fetch, that of
    /// the audit collector, and those of the etcd that they replace and of the other site.
    fn external_ports(&self) -> Vec<i32> {
        let issuers = self.spec.auth.iter().flat_map(|auth| &auth.issuers);
        let ports = issuers
            .filter(|issuer| issuer.jwks.is_none())
            .flat_map(|issuer| {
                let url: Option<Uri> = issuer
                    .jwks_url
                    .as_ref()
                    .or(issuer.discovery_url.as_ref())
                    .unwrap_or(&issuer.url)
                    .parse()
                    .ok();
                let port = url
                    .and_then(|url| url.port_u16())
                    .map_or(HTTPS_PORT, i32::from);
                // A discovery document may name a key set on another host, which usually has the default HTTPS port.
                [Some(port), issuer.jwks_url.is_none().then_some(HTTPS_PORT)]
            });
        let collector = self.spec.audit.as_ref().and_then(|audit| {
            let url: Uri = audit.otlp_endpoint.as_ref()?.parse().ok()?;
            url.port_u16().map(i32::from)
        });
        let source_urls = self
            .spec
            .migrate()
            .into_iter()
            .flat_map(|migrate| &migrate.endpoints)
            .chain(
                self.spec
                    .replication
                    .iter()
                    .flat_map(|replication| &replication.source.endpoints),
            );
        let source =
            source_urls.filter_map(|url| url.parse::<Uri>().ok()?.port_u16().map(i32::from));
        Vec::from_iter(
            ports
                .flatten()
                .chain(collector)
                .chain(source)
                .collect::<BTreeSet<i32>>(),
        )
    }

    /// The members' NetworkPolicy. It always allows traffic from other members and from the operator.
    pub fn network_policy(&self) -> Result<NetworkPolicy, SpecError> {
        let settings = &self.spec.network_policy;
        let selector = json!({ "matchLabels": self.names.pod_selector() });
        let members = json!({ "podSelector": selector });
        let operator = self.operator_peer();
        let with_members_and_operator = |peers: &[NetworkPolicyPeer]| -> Vec<Value> {
            peers
                .iter()
                .map(to_json)
                .chain([members.clone(), operator.clone()])
                .collect()
        };

        // Without `clientFrom`, the rule has no `from` and so admits every source.
        let mut client_rule = json!({ "ports": tcp_ports(&[CLIENT_PORT]) });
        if !settings.client_from.is_empty() {
            let backup_pods = self
                .spec
                .backup
                .as_ref()
                .map(|_| json!({ "podSelector": self.backup_selector() }));
            client_rule["from"] = with_members_and_operator(&settings.client_from)
                .into_iter()
                .chain(backup_pods)
                .collect();
        }
        let scrapers = if settings.metrics_from.is_empty() {
            vec![json!({ "namespaceSelector": {} })]
        } else {
            with_members_and_operator(&settings.metrics_from)
        };

        let mut egress = vec![
            json!({ "to": [members], "ports": tcp_ports(&[CLIENT_PORT, PEER_PORT]) }),
            dns_rule(),
        ];
        // A policy cannot name a host, so it allows these ports at any address.
        let external_ports = self.external_ports();
        if !external_ports.is_empty() {
            egress.push(json!({ "ports": tcp_ports(&external_ports) }));
        }
        egress.extend(
            Bucket::of_other_site(self.spec)
                .iter()
                .flat_map(bucket_rules),
        );
        if !settings.egress_to.is_empty() {
            egress.push(json!({ "to": to_json(&settings.egress_to) }));
        }

        let mut policy = json!({
            "metadata": self.metadata(self.names.network_policy(), &self.names.labels()),
            "spec": {
                "podSelector": selector,
                "policyTypes": ["Ingress", "Egress"],
                "ingress": [
                    { "from": with_members_and_operator(&[]), "ports": tcp_ports(&[PEER_PORT]) },
                    client_rule,
                    { "from": scrapers, "ports": tcp_ports(&[METRICS_PORT]) },
                ],
                "egress": egress,
            },
        });
        annotate_desired_hash(&mut policy);
        parse_object("the NetworkPolicy", policy)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crds::EtcdClusterSpec;
    use k8s_openapi::apimachinery::pkg::{
        apis::meta::v1::LabelSelector, util::intstr::IntOrString,
    };

    use super::{
        super::{
            has_desired_fields,
            tests::{with_default_spec, with_spec},
        },
        *,
    };

    /// A pod's namespace and labels.
    type Pod = (&'static str, BTreeMap<String, String>);

    fn selects(selector: &LabelSelector, labels: &BTreeMap<String, String>) -> bool {
        selector
            .match_labels
            .iter()
            .flatten()
            .all(|(key, value)| labels.get(key) == Some(value))
    }

    /// Whether a peer of a policy in the namespace `prod` selects this pod.
    fn peer_selects_pod(peer: &NetworkPolicyPeer, (namespace, labels): &Pod) -> bool {
        let namespace_label = (
            "kubernetes.io/metadata.name".to_owned(),
            (*namespace).to_owned(),
        );
        let matches_namespace = match &peer.namespace_selector {
            Some(selector) => selects(selector, &BTreeMap::from([namespace_label])),
            None => *namespace == "prod",
        };
        let pod = peer.pod_selector.as_ref();
        matches_namespace
            && pod.is_none_or(|selector| selects(selector, labels))
            && peer.ip_block.is_none()
    }

    /// Whether a pod, or a client outside of Kubernetes (`None`), reaches a port of a member.
    fn is_ingress_allowed(spec: fn(&mut EtcdClusterSpec), source: Option<&Pod>, port: i32) -> bool {
        let policy = with_spec(spec, |desired| desired.network_policy().unwrap());
        let rules = policy.spec.unwrap().ingress.unwrap();
        rules.iter().any(|rule| {
            let mut ports = rule.ports.iter().flatten();
            let has_port = ports.any(|allowed| allowed.port == Some(IntOrString::Int(port)));
            let from = rule.from.as_deref().unwrap_or_default();
            let is_allowed_peer =
                |peer| source.is_some_and(|source| peer_selects_pod(peer, source));
            has_port && (from.is_empty() || from.iter().any(is_allowed_peer))
        })
    }

    #[test]
    fn each_port_admits_only_its_clients() {
        let labels = |labels: &[(&str, &str)]| -> BTreeMap<String, String> {
            labels
                .iter()
                .map(|(key, value)| (key.to_string(), value.to_string()))
                .collect()
        };
        let member: Pod = (
            "prod",
            with_default_spec(|desired| desired.names.member_labels(1)),
        );
        let operator: Pod = (
            "cairn-system",
            labels(&[
                ("app.kubernetes.io/part-of", "cairn"),
                ("app.kubernetes.io/component", "operator"),
                ("app.kubernetes.io/name", "renamed"),
            ]),
        );
        let shop: Pod = ("shop", labels(&[("app", "shop")]));
        let prometheus: Pod = ("monitoring", labels(&[("app", "prometheus")]));

        let default_spec: fn(&mut EtcdClusterSpec) = |_| {};
        let restricted: fn(&mut EtcdClusterSpec) = |spec| {
            let pods_of_app = |label: &str| NetworkPolicyPeer {
                namespace_selector: Some(LabelSelector::default()),
                pod_selector: Some(LabelSelector {
                    match_labels: Some(BTreeMap::from([("app".to_owned(), label.to_owned())])),
                    match_expressions: None,
                }),
                ip_block: None,
            };
            spec.network_policy.client_from = vec![pods_of_app("shop")];
            spec.network_policy.metrics_from = vec![pods_of_app("prometheus")];
        };

        let client = CLIENT_PORT;
        let peer = PEER_PORT;
        let metrics = METRICS_PORT;
        // (spec, source pod or `None` for a client outside Kubernetes, the ports that the source reaches)
        for (spec, source, ports) in [
            (default_spec, Some(&member), vec![client, peer, metrics]),
            (default_spec, Some(&operator), vec![client, peer, metrics]),
            (default_spec, Some(&shop), vec![client, metrics]),
            (default_spec, None, vec![client]),
            (restricted, Some(&member), vec![client, peer, metrics]),
            (restricted, Some(&operator), vec![client, peer, metrics]),
            (restricted, Some(&shop), vec![client]),
            (restricted, Some(&prometheus), vec![metrics]),
            (restricted, None, vec![]),
        ] {
            for port in [client, peer, metrics] {
                let reaches = is_ingress_allowed(spec, source, port);
                assert_eq!(reaches, ports.contains(&port), "{source:?} and port {port}");
            }
        }
    }

    #[test]
    fn egress_allows_peers_and_dns() {
        let policy = with_default_spec(|desired| desired.network_policy().unwrap());
        let spec = policy.spec.unwrap();
        assert_eq!(spec.policy_types.unwrap(), ["Ingress", "Egress"]);
        let egress = spec.egress.unwrap();
        // The first rule is for other members, the second for DNS.
        assert_eq!(egress.len(), 2);
        let member = with_default_spec(|desired| desired.names.member_labels(1));
        let to = egress[0].to.as_ref().unwrap();
        assert!(peer_selects_pod(&to[0], &("prod", member.clone())));
        assert!(selects(&spec.pod_selector.unwrap(), &member));
        // DNS is allowed to any address.
        assert!(egress[1].to.is_none());
        // `egressTo` adds a third rule.
        let set_egress_to: fn(&mut EtcdClusterSpec) =
            |spec| spec.network_policy.egress_to = vec![NetworkPolicyPeer::default()];
        let extended_policy = with_spec(set_egress_to, |desired| desired.network_policy().unwrap());
        assert_eq!(extended_policy.spec.unwrap().egress.unwrap().len(), 3);
    }

    #[test]
    fn members_reach_only_the_issuers_whose_keys_they_fetch() {
        let url = "https://id.example:8443/realm";
        // (fields of the issuer, allowed ports). Discovery adds 443, because it may name a key set on another host.
        for (mut issuer, ports) in [
            (json!({}), vec![443, 8443]),
            (
                json!({ "discoveryURL": "https://dex.auth.svc:5556/a" }),
                vec![443, 5556],
            ),
            (
                json!({ "jwksURL": "https://keys.example:9443" }),
                vec![9443],
            ),
            (json!({ "jwks": "{}" }), vec![]),
        ] {
            issuer["name"] = json!("id");
            issuer["url"] = json!(url);
            issuer["audiences"] = json!(["a"]);
            let auth = json!({ "serviceAccounts": {}, "issuers": [issuer] });
            let auth = serde_json::from_value(auth).unwrap();
            let policy = with_spec(|spec| spec.auth = auth, |desired| desired.network_policy());
            let egress = to_json(&policy.unwrap())["spec"]["egress"].clone();
            let expected = (!ports.is_empty()).then(|| json!({ "ports": tcp_ports(&ports) }));
            // The rule for external ports follows those for members and DNS.
            assert_eq!(egress.get(2), expected.as_ref());
        }
        let audit = serde_json::from_value(json!({ "otlpEndpoint": "http://a:4317" })).unwrap();
        assert_eq!(
            with_spec(
                |spec| spec.audit = audit,
                |desired| desired.external_ports()
            ),
            [4317]
        );
    }

    #[test]
    fn omitted_empty_fields_are_no_drift() {
        let configure: fn(&mut EtcdClusterSpec) = |spec| {
            let peer = json!({
                "podSelector": { "matchExpressions":
                    [{ "key": "tier", "operator": "Exists", "values": [] }] },
                "namespaceSelector": { "matchExpressions": [] },
            });
            let block = json!({ "ipBlock": { "cidr": "10.0.0.0/8", "except": [] } });
            spec.network_policy.client_from = [peer, block]
                .map(|peer| serde_json::from_value(peer).unwrap())
                .into();
        };
        let desired = with_spec(configure, |desired| desired.network_policy().unwrap());

        // Remove the empty lists, as the API server does when it stores the policy. Ingress rule 1 is for clients.
        let mut stored = to_json(&desired);
        let from = &mut stored["spec"]["ingress"][1]["from"];
        for (peer, field) in [
            ("/0/podSelector/matchExpressions/0", "values"),
            ("/0/namespaceSelector", "matchExpressions"),
            ("/1/ipBlock", "except"),
        ] {
            let fields = from.pointer_mut(peer).and_then(Value::as_object_mut);
            assert!(fields.unwrap().remove(field).is_some());
        }

        let parse_policy =
            |policy: &Value| -> NetworkPolicy { parse_object("it", policy.clone()).unwrap() };
        assert!(has_desired_fields(&parse_policy(&stored), &desired));
        // A port or a rule that others added counts as drift.
        let mut with_extra_port = stored.clone();
        let ports = with_extra_port["spec"]["ingress"][1]["ports"].as_array_mut();
        ports.unwrap().push(json!({ "port": 22 }));
        assert!(!has_desired_fields(
            &parse_policy(&with_extra_port),
            &desired
        ));
        let mut with_extra_rule = stored;
        let rules = with_extra_rule["spec"]["ingress"].as_array_mut();
        rules.unwrap().push(json!({}));
        assert!(!has_desired_fields(
            &parse_policy(&with_extra_rule),
            &desired
        ));
    }
}
