//! Shared objects that a user edits, or that the API server stores differently than they were written. The operator
//! restores them where it can. Where it cannot, they block nothing.

use crds::{EtcdClusterSpec, status::condition};
use k8s_openapi::{
    api::networking::v1::NetworkPolicyPeer, apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use serde_json::{Value, json};

use crate::model::{
    Do, End, NAME, Scenario, created, from, play_to_end, play_with_faults, sized, some,
    world::{NAMESPACE, World},
};

/// Adds a user's port to both Services.
const ADD_PORTS: fn(&mut World) = |world| {
    for service in ["db-client", "db-peer"] {
        edit(world, "services", service, |spec| {
            let ports = spec["ports"].as_array_mut().unwrap();
            ports.insert(0, json!({ "name": "own", "port": 9100 }));
        });
    }
};

/// All pods of the cluster's namespace.
pub fn neighbours() -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        pod_selector: Some(LabelSelector::default()),
        ..NetworkPolicyPeer::default()
    }
}

/// Allows only clients in the cluster's namespace.
pub const CLOSED: fn(&mut EtcdClusterSpec) =
    |spec| spec.network_policy.client_from = vec![neighbours()];

fn edit(world: &mut World, plural: &str, name: &str, change: fn(&mut Value)) {
    let change = |object: &mut Value| change(&mut object["spec"]);
    world.store.change(plural, NAMESPACE, name, change);
}

/// A member loses its data, and must be replaced regardless of the state of the shared objects.
fn disk_lost(end: End) -> Scenario {
    vec![
        (Do::EmptyDisk("db-1"), End::Any),
        (Do::DeletePod("db-1-0"), End::Any),
        (Do::Passes(100), end),
    ]
}

const REPLACED: [&str; 3] = ["db-0", "db-2", "db-3"];

#[test]
fn a_port_added_to_a_service_stays_and_blocks_nothing() {
    let wider: fn(&mut EtcdClusterSpec) = |spec| {
        let labels = &mut spec.services.client.labels;
        labels.insert("team".into(), "shop".into());
    };
    let mut scenario = vec![
        created(3),
        (Do::Hand(ADD_PORTS), End::Ready),
        // Now the operator has a change to apply too.
        (Do::Spec(wider), End::Ready),
    ];
    scenario.extend(disk_lost(End::Ready));
    let run = play_to_end(&scenario);
    let world = run.world.lock();
    assert_eq!(world.names(), REPLACED);
    for (service, count) in [("db-client", 2), ("db-peer", 4)] {
        let service = world.store.get("services", NAMESPACE, service).unwrap();
        let ports = service["spec"]["ports"].as_array().unwrap();
        assert_eq!(ports.len(), count, "{service}");
        assert!(ports.iter().any(|port| port["name"] == "own"), "{service}");
    }
}

#[test]
fn a_renumbered_port_is_reported_and_blocks_no_repair() {
    let renumber: fn(&mut World) = |world| {
        for service in ["db-client", "db-peer"] {
            edit(world, "services", service, |spec| {
                spec["ports"][0]["port"] = json!(9100);
            });
        }
    };
    let back: fn(&mut World) = |world| {
        for service in ["db-client", "db-peer"] {
            edit(world, "services", service, |spec| {
                spec["ports"][0]["port"] = json!(2379);
            });
        }
    };
    let refused = End::Stalled("RequestRefused");
    let mut scenario = vec![created(3), (Do::Hand(renumber), refused)];
    scenario.extend(disk_lost(refused));
    scenario.push((Do::Hand(back), End::Ready));
    assert_eq!(play_to_end(&scenario).world.lock().names(), REPLACED);
    play_with_faults("a port renumbered", &scenario, some(1));
}

#[test]
fn empty_lists_of_the_spec_are_as_if_they_were_not_there() {
    let peer = json!({
        "podSelector": { "matchExpressions": [{ "key": "tier", "operator": "Exists", "values": [] }] },
    });
    let block = json!({ "ipBlock": { "cidr": "10.0.0.0/8", "except": [] } });
    let peers = [peer, block].map(|peer| serde_json::from_value(peer).unwrap());
    let mut spec = sized(3);
    spec.network_policy.client_from = peers.into();
    play_to_end(&vec![(Do::Create(spec), End::Ready)]);
}

/// For example, an admission webhook tightens a policy, or the server treats a field differently.
#[test]
fn an_object_mutated_by_admission_is_reported_and_blocks_no_repair() {
    let keep: fn(&mut World) = |world| {
        world.store.admission = Some(|plural, object| match plural {
            "networkpolicies" => object["spec"]["policyTypes"] = json!(["Ingress"]),
            "poddisruptionbudgets" => {
                object["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
            }
            _ => {}
        });
    };
    let touch: fn(&mut World) = |world| {
        edit(world, "poddisruptionbudgets", "db", |spec| {
            spec["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        });
    };
    let mut scenario = vec![
        created(3),
        (Do::Hand(keep), End::Any),
        (Do::Hand(touch), End::Any),
        (Do::Spec(CLOSED), End::Any),
    ];
    scenario.extend(disk_lost(End::Any));
    let run = play_to_end(&scenario);
    assert_eq!(run.world.lock().names(), REPLACED);
    let status = run.world.lock().cluster(NAME).unwrap().status.unwrap();
    let find = |name: &str| {
        let mut conditions = status.conditions.iter();
        conditions
            .find(|found| found.type_ == name)
            .unwrap()
            .clone()
    };
    let reconciling = find(condition::RECONCILING);
    assert_eq!(reconciling.reason, "RequestFailed");
    assert!(
        reconciling
            .message
            .contains("does not match the desired state")
    );
    assert_eq!(find(condition::READY).status, "True");
    scenario.push((Do::Hand(|world| world.store.admission = None), End::Ready));
    play_with_faults("kept otherwise", &scenario, some(1));
}

#[test]
fn a_budget_changed_to_max_unavailable_is_restored() {
    let turn: fn(&mut World) = |world| {
        edit(world, "poddisruptionbudgets", "db", |spec| {
            spec["minAvailable"].take();
            spec["maxUnavailable"] = json!(1);
        });
    };
    let mut scenario = vec![created(3), (Do::Hand(turn), End::Ready)];
    let run = play_to_end(&scenario);
    let world = run.world.lock();
    let budget = world.store.get("poddisruptionbudgets", NAMESPACE, "db");
    let spec = &budget.unwrap()["spec"];
    assert_eq!(spec["minAvailable"], 2);
    assert!(spec["maxUnavailable"].is_null());
    drop(world);
    scenario.extend(disk_lost(End::Ready));
    play_with_faults("a budget turned round", &scenario, from(1));
}
