//! Services, NetworkPolicies, PodDisruptionBudgets and StatefulSets that a user edits, or that the API server stores
//! differently than they were written. The operator restores them where it can. Where it cannot, other work continues.

use crds::{cluster::ServiceType, status::condition};
use k8s_openapi::{
    api::networking::v1::NetworkPolicyPeer, apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use serde_json::{Value, json};

use crate::model::{
    faults::{FaultPoints, assert_survives_faults},
    scenario::{
        Action, Expect, PASSES_TO_REACT, PASSES_TO_REPLACE_MEMBER, Scenario, SpecEdit,
        create_cluster_with_replicas, spec_with_replicas,
    },
    simulation::{member_names_after, run_scenario},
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

/// Steps in which db-1 loses its data and is replaced. They end in the `expected` state.
fn lose_disk_of_db_1(expected: Expect) -> Scenario {
    vec![
        Action::WipeDisk("db-1").then_continue(),
        Action::DeletePod("db-1-0").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(expected),
    ]
}

const MEMBERS_AFTER_REPLACING_DB_1: [&str; 3] = ["db-0", "db-2", "db-3"];

#[test]
fn added_service_port_is_kept() {
    let add_label: SpecEdit = |spec| {
        let labels = &mut spec.services.client.labels;
        labels.insert("team".into(), "shop".into());
    };
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(ADD_USER_PORTS).then_wait_for(Expect::Ready),
        // The new label makes the operator write the Service, which must keep the user's port.
        Action::EditSpec(add_label).then_wait_for(Expect::Ready),
    ];
    scenario.extend(lose_disk_of_db_1(Expect::Ready));

    let sim = run_scenario(&scenario);
    let world = sim.world.lock();
    assert_eq!(world.member_names(), MEMBERS_AFTER_REPLACING_DB_1);
    for (service, expected_port_count) in [("db-client", 2), ("db-peer", 4)] {
        let service = world.store.get("services", NAMESPACE, service).unwrap();
        let ports = service["spec"]["ports"].as_array().unwrap();
        assert_eq!(ports.len(), expected_port_count, "{service}");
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
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(renumber).then_wait_for(refused),
    ];
    scenario.extend(lose_disk_of_db_1(refused));
    scenario.push(Action::ChangeWorld(restore_ports).then_wait_for(Expect::Ready));
    assert_eq!(member_names_after(&scenario), MEMBERS_AFTER_REPLACING_DB_1);
    assert_survives_faults(
        "a port renumbered",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
}

#[test]
fn empty_lists_in_spec_converge() {
    let peer = json!({
        "podSelector": { "matchExpressions": [{ "key": "tier", "operator": "Exists", "values": [] }] },
    });
    let block = json!({ "ipBlock": { "cidr": "10.0.0.0/8", "except": [] } });
    let peers = [peer, block].map(|peer| serde_json::from_value(peer).unwrap());
    let mut spec = spec_with_replicas(3);
    spec.network_policy.client_from = peers.into();
    run_scenario(&vec![
        Action::CreateCluster(spec).then_wait_for(Expect::Ready),
    ]);
}

/// An admission webhook changes what the operator writes, so the stored objects never match the desired state.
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
        create_cluster_with_replicas(3),
        Action::ChangeWorld(install_webhook).then_continue(),
        Action::ChangeWorld(edit_budget).then_continue(),
        Action::EditSpec(RESTRICT_CLIENTS).then_continue(),
    ];
    scenario.extend(lose_disk_of_db_1(Expect::AnyState));

    let sim = run_scenario(&scenario);
    assert_eq!(
        sim.world.lock().member_names(),
        MEMBERS_AFTER_REPLACING_DB_1
    );
    let status = sim.status();
    let stalled = status.condition(condition::STALLED).unwrap();
    assert_eq!(stalled.reason, "NoProgress");
    assert!(stalled.message.contains("does not match the desired state"));
    assert_eq!(
        status.condition(condition::AVAILABLE).unwrap().status,
        "True"
    );

    // Without the webhook the cluster converges.
    scenario.push(
        Action::ChangeWorld(|world| world.store.admission = None).then_wait_for(Expect::Ready),
    );
    assert_survives_faults(
        "mutating webhook",
        &scenario,
        FaultPoints::sampled_after_steps(1),
    );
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
        create_cluster_with_replicas(3),
        Action::ChangeWorld(use_max_unavailable).then_wait_for(Expect::Ready),
    ];
    let sim = run_scenario(&scenario);
    let world = sim.world.lock();
    let budget = world.store.get("poddisruptionbudgets", NAMESPACE, "db");
    let spec = &budget.unwrap()["spec"];
    assert_eq!(spec["minAvailable"], 2);
    assert!(spec["maxUnavailable"].is_null());
    drop(world);

    scenario.extend(lose_disk_of_db_1(Expect::Ready));
    assert_survives_faults(
        "budget changed to maxUnavailable",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

const ASK_FOR_LOAD_BALANCER: SpecEdit = |spec| {
    let client = &mut spec.services.client;
    client.r#type = ServiceType::LoadBalancer;
    client
        .annotations
        .insert("scheme".into(), "internal".into());
};

/// The client Service after a scenario.
fn client_service_after(scenario: &Scenario) -> Value {
    let sim = run_scenario(scenario);
    let world = sim.world.lock();
    let service = world.store.get("services", NAMESPACE, "db-client");
    service
        .map(|service| service.as_ref().clone())
        .unwrap_or_default()
}

/// Gives a new load balancer a class, as AWS's controller does. An edited Service gets none, and would be public.
const CLAIM_NEW_LOAD_BALANCERS: fn(&mut World) = |world| {
    world.store.admission = Some(|_, object| {
        let is_new = object["metadata"]["uid"].is_null();
        if is_new
            && object["spec"]["type"] == "LoadBalancer"
            && object["spec"]["loadBalancerClass"].is_null()
        {
            object["spec"]["loadBalancerClass"] = json!("cloud");
        }
    });
};

#[test]
fn client_service_is_created_as_a_load_balancer() {
    let mut spec = spec_with_replicas(1);
    ASK_FOR_LOAD_BALANCER(&mut spec);
    spec.common_labels.insert("team".into(), "shop".into());
    let mut scenario = vec![
        Action::CreateCluster(spec).then_continue(),
        Action::ChangeWorld(CLAIM_NEW_LOAD_BALANCERS).then_wait_for(Expect::Ready),
    ];
    let created = client_service_after(&scenario);
    assert_eq!(created["spec"]["loadBalancerClass"], "cloud");

    // What it was created with can be removed, and the class that the cloud chose is no reason to replace it.
    scenario.push(
        Action::EditSpec(|spec| spec.services.client.annotations.clear())
            .then_wait_for(Expect::Ready),
    );
    let edited = client_service_after(&scenario);
    assert_eq!(edited["metadata"]["uid"], created["metadata"]["uid"]);
    assert_eq!(edited["metadata"]["annotations"]["scheme"], Value::Null);
    assert_eq!(edited["metadata"]["labels"]["team"], "shop");
}

#[test]
fn new_load_balancer_replaces_the_service_and_keeps_its_address() {
    let assign_address: fn(&mut World) = |world| {
        edit_spec_of(world, "services", "db-client", |spec| {
            spec["clusterIP"] = json!("10.0.0.9")
        });
    };
    let has_class_of_cloud = Expect::Predicate(|world| {
        let service = world.store.get("services", NAMESPACE, "db-client");
        service.is_some_and(|service| {
            service["spec"]["loadBalancerClass"] == "cloud"
                && service["spec"]["clusterIP"] == "10.0.0.9"
        })
    });
    let set_class: SpecEdit = |spec| spec.services.client.load_balancer_class = Some("own".into());
    let unset_class: SpecEdit = |spec| spec.services.client.load_balancer_class = None;
    let scenario = vec![
        create_cluster_with_replicas(1),
        Action::ChangeWorld(CLAIM_NEW_LOAD_BALANCERS).then_continue(),
        Action::ChangeWorld(assign_address).then_continue(),
        Action::EditSpec(ASK_FOR_LOAD_BALANCER).then_wait_for(has_class_of_cloud),
        Action::EditSpec(set_class).then_wait_for(Expect::Ready),
        Action::EditSpec(unset_class).then_wait_for(has_class_of_cloud),
        Action::ReconcileTimes(1).then_wait_for(Expect::Ready),
    ];
    assert_survives_faults(
        "a new load balancer",
        &scenario,
        FaultPoints::every_write_after_steps(1),
    );
}

#[test]
fn refused_load_balancer_is_reported_and_the_old_service_stays() {
    let refuse = || {
        Action::ChangeWorld(|world| {
            world.refusal_predicate = Some(|resource, body| {
                resource == "services" && body["spec"]["type"] == "LoadBalancer"
            });
        })
    };
    let refused = Expect::Stalled("RequestRefused");
    let existing = vec![
        create_cluster_with_replicas(1),
        refuse().then_continue(),
        Action::EditSpec(ASK_FOR_LOAD_BALANCER).then_wait_for(refused),
    ];
    assert_eq!(client_service_after(&existing)["spec"]["type"], "ClusterIP");

    let mut spec = spec_with_replicas(1);
    ASK_FOR_LOAD_BALANCER(&mut spec);
    let new = vec![
        Action::CreateCluster(spec).then_continue(),
        refuse().then_wait_for(refused),
    ];
    assert_eq!(client_service_after(&new), Value::Null);
}

/// The spec of a member's StatefulSet after a scenario, and the UID of its pod.
fn set_and_pod_after(scenario: &Scenario) -> (Value, Value) {
    let sim = run_scenario(scenario);
    let world = sim.world.lock();
    let set = world.store.get("statefulsets", NAMESPACE, "db-1").unwrap();
    let pod = world.store.pod("db-1-0").unwrap();
    (set["spec"].clone(), pod["metadata"]["uid"].clone())
}

#[test]
fn edited_stateful_set_is_reverted_without_update_or_restart() {
    let edit: fn(&mut World) = |world| {
        edit_spec_of(world, "statefulsets", "db-1", |spec| {
            spec["replicas"] = json!(3);
            spec["updateStrategy"]["type"] = json!("RollingUpdate");
            spec["template"]["spec"]["nodeSelector"] = json!({ "by": "hand" });
        });
    };
    let install_webhook: fn(&mut World) = |world| {
        world.store.admission = Some(|plural, object| {
            if plural == "statefulsets" {
                object["spec"]["template"]["spec"]["schedulerName"] = json!("other");
            }
        });
    };
    let hold_update: SpecEdit = |spec| {
        spec.update.paused = true;
        spec.pod.labels.insert("held".into(), "back".into());
    };

    let wait = || {
        Action::ReconcileTimes(PASSES_TO_REACT)
            .then_wait_for(Expect::MembersUpdatedReason("UpdatePaused"))
    };
    let mut scenario = vec![
        create_cluster_with_replicas(3),
        Action::ChangeWorld(install_webhook).then_continue(),
        // The restart writes each StatefulSet, so the webhook changes it.
        Action::SetAnnotation("cairn.dev/restart", "1").then_continue(),
        Action::ReconcileTimes(PASSES_TO_REPLACE_MEMBER).then_wait_for(Expect::Ready),
        Action::EditSpec(hold_update).then_continue(),
        wait(),
    ];
    let before = set_and_pod_after(&scenario);
    scenario.extend([Action::ChangeWorld(edit).then_continue(), wait()]);
    assert_eq!(set_and_pod_after(&scenario), before);
}

#[test]
fn restored_stateful_set_is_only_annotated() {
    let restore: fn(&mut World) = |world| {
        world
            .store
            .change("statefulsets", NAMESPACE, "db-1", |set| {
                set["metadata"]["generation"] = json!(1)
            });
    };
    let scale_out: fn(&mut World) = |world| {
        edit_spec_of(world, "statefulsets", "db-1", |spec| {
            spec["replicas"] = json!(3)
        })
    };
    let mut scenario = vec![create_cluster_with_replicas(3)];
    let before = set_and_pod_after(&scenario);
    // The edit leads to the very generation that the annotation had before the restore.
    for change in [restore, scale_out] {
        scenario.push(Action::ChangeWorld(change).then_continue());
        scenario.push(Action::ReconcileTimes(PASSES_TO_REACT).then_wait_for(Expect::Ready));
        assert_eq!(set_and_pod_after(&scenario), before);
    }
}
