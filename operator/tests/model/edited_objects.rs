//! Shared objects that a user edits, or that the API server stores differently than they were written. The operator
//! restores them where it can. Where it cannot, they block nothing.

use crds::status::condition;
use k8s_openapi::{
    api::networking::v1::NetworkPolicyPeer, apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use serde_json::{Value, json};

use crate::model::{
    faults::{Faults, play_with_faults},
    scenario::{Action, Expect, Scenario, SpecEdit, cluster_spec, create_cluster},
    simulation::{final_members, play_to_end},
    world::{NAMESPACE, World},
};

/// Adds a user's port to both Services.
const ADD_USER_PORTS: fn(&mut World) = |world| {
    for service in ["db-client", "db-peer"] {
        edit_spec_of(world, "services", service, |spec| {
            let ports = spec["ports"].as_array_mut().unwrap();
            ports.insert(0, json!({ "name": "own", "port": 9100 }));
        });
    }
};

/// All pods of the cluster's namespace.
pub fn same_namespace() -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        pod_selector: Some(LabelSelector::default()),
        ..NetworkPolicyPeer::default()
    }
}

/// Allows only clients in the cluster's namespace.
pub const RESTRICT_CLIENTS: SpecEdit =
    |spec| spec.network_policy.client_from = vec![same_namespace()];

fn edit_spec_of(world: &mut World, plural: &str, name: &str, change: fn(&mut Value)) {
    let change = |object: &mut Value| change(&mut object["spec"]);
    world.store.change(plural, NAMESPACE, name, change);
}

/// A member loses its data, and must be replaced regardless of the state of the shared objects.
fn lose_disk_of_db_1(expected: Expect) -> Scenario {
    vec![
        (Action::WipeDisk("db-1"), Expect::Anything),
        (Action::DeletePod("db-1-0"), Expect::Anything),
        (Action::Reconcile(100), expected),
    ]
}

const DB_1_REPLACED: [&str; 3] = ["db-0", "db-2", "db-3"];

#[test]
fn added_service_port_is_kept() {
    let add_label: SpecEdit = |spec| {
        let labels = &mut spec.services.client.labels;
        labels.insert("team".into(), "shop".into());
    };
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(ADD_USER_PORTS), Expect::Ready),
        // Now the operator has a change to apply too.
        (Action::EditSpec(add_label), Expect::Ready),
    ];
    scenario.extend(lose_disk_of_db_1(Expect::Ready));

    let sim = play_to_end(&scenario);
    let world = sim.world.lock();
    assert_eq!(world.member_names(), DB_1_REPLACED);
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
            edit_spec_of(world, "services", service, |spec| {
                spec["ports"][0]["port"] = json!(9100);
            });
        }
    };
    let restore_ports: fn(&mut World) = |world| {
        for service in ["db-client", "db-peer"] {
            edit_spec_of(world, "services", service, |spec| {
                spec["ports"][0]["port"] = json!(2379);
            });
        }
    };

    let refused = Expect::Stalled("RequestRefused");
    let mut scenario = vec![create_cluster(3), (Action::Mutate(renumber), refused)];
    scenario.extend(lose_disk_of_db_1(refused));
    scenario.push((Action::Mutate(restore_ports), Expect::Ready));
    assert_eq!(final_members(&scenario), DB_1_REPLACED);
    play_with_faults("a port renumbered", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn empty_lists_in_spec_converge() {
    let peer = json!({
        "podSelector": { "matchExpressions": [{ "key": "tier", "operator": "Exists", "values": [] }] },
    });
    let block = json!({ "ipBlock": { "cidr": "10.0.0.0/8", "except": [] } });
    let peers = [peer, block].map(|peer| serde_json::from_value(peer).unwrap());
    let mut spec = cluster_spec(3);
    spec.network_policy.client_from = peers.into();
    play_to_end(&vec![(Action::CreateCluster(spec), Expect::Ready)]);
}

/// For example, an admission webhook tightens a policy, or the server treats a field differently.
#[test]
fn mutating_webhook_blocks_no_repair() {
    let install_webhook: fn(&mut World) = |world| {
        world.store.admission = Some(|plural, object| match plural {
            "networkpolicies" => object["spec"]["policyTypes"] = json!(["Ingress"]),
            "poddisruptionbudgets" => {
                object["spec"]["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
            }
            _ => {}
        });
    };
    let edit_budget: fn(&mut World) = |world| {
        edit_spec_of(world, "poddisruptionbudgets", "db", |spec| {
            spec["unhealthyPodEvictionPolicy"] = json!("AlwaysAllow");
        });
    };

    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(install_webhook), Expect::Anything),
        (Action::Mutate(edit_budget), Expect::Anything),
        (Action::EditSpec(RESTRICT_CLIENTS), Expect::Anything),
    ];
    scenario.extend(lose_disk_of_db_1(Expect::Anything));

    let sim = play_to_end(&scenario);
    assert_eq!(sim.world.lock().member_names(), DB_1_REPLACED);
    let status = sim.status();
    let reconciling = status.condition(condition::RECONCILING).unwrap();
    assert_eq!(reconciling.reason, "RequestFailed");
    assert!(
        reconciling
            .message
            .contains("does not match the desired state")
    );
    assert_eq!(status.condition(condition::READY).unwrap().status, "True");

    scenario.push((
        Action::Mutate(|world| world.store.admission = None),
        Expect::Ready,
    ));
    play_with_faults("mutating webhook", &scenario, Faults::sparse_from_step(1));
}

#[test]
fn a_budget_changed_to_max_unavailable_is_restored() {
    let use_max_unavailable: fn(&mut World) = |world| {
        edit_spec_of(world, "poddisruptionbudgets", "db", |spec| {
            spec["minAvailable"].take();
            spec["maxUnavailable"] = json!(1);
        });
    };
    let mut scenario = vec![
        create_cluster(3),
        (Action::Mutate(use_max_unavailable), Expect::Ready),
    ];
    let sim = play_to_end(&scenario);
    let world = sim.world.lock();
    let budget = world.store.get("poddisruptionbudgets", NAMESPACE, "db");
    let spec = &budget.unwrap()["spec"];
    assert_eq!(spec["minAvailable"], 2);
    assert!(spec["maxUnavailable"].is_null());
    drop(world);

    scenario.extend(lose_disk_of_db_1(Expect::Ready));
    play_with_faults(
        "budget changed to maxUnavailable",
        &scenario,
        Faults::from_step(1),
    );
}
