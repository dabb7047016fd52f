//! The source's StatefulSet and Services: whether the operator may and can take their clients, and doing that.

use crds::migration::{MigrationStatus, SourceService};
use kube::ResourceExt;

use crate::{
    desired::{
        compare::has_desired_fields,
        migration::{describe_service, move_patch, moved_selector, pod_names, pod_names_slice},
    },
    facts::Facts,
    message::{Reason, remedy::Remedy, stall::Stall},
    names::{CLIENT_PORT, LOST_ADDRESS, MIGRATE_TO},
    sites::migration::policies::allowed_peers,
    step::{Step, deferred::first_not_deferred, migration::MigrationStep, verdict::Verdict},
};

/// Maximum number of pod names that are kept. No etcd has that many members.
const MAX_POD_NAMES: i32 = 64;

fn is_granted(facts: &Facts<'_>, object: &impl ResourceExt) -> bool {
    object.labels().get(MIGRATE_TO) == Some(&facts.observed.names.cluster)
}

/// What is in the way of a cut-over, and its remedy.
type Obstacle = (String, Remedy);

/// Why a cut-over would fail, or would lose clients or the way back.
pub(crate) fn find_refusal(facts: &Facts<'_>) -> Option<Stall> {
    let problem = find_stateful_set_problem(facts)
        .or_else(|| find_service_problem(facts))
        .or_else(|| find_access_problem(facts))
        .or_else(|| find_auth_problem(facts))
        .or_else(|| find_tls_problem(facts));
    problem.map(|(cause, remedy)| {
        Stall::new(Reason::MigrationRefused, cause, remedy).note("The source is unchanged")
    })
}

fn describe_missing_label(facts: &Facts<'_>, kind: &str, name: &str) -> Obstacle {
    let names = &facts.observed.names;
    let allow = format!(
        "allow it: 'kubectl -n {} label {kind}/{name} {MIGRATE_TO}={}'",
        names.namespace, names.cluster
    );
    (
        format!("the operator may not change {kind}/{name}"),
        Remedy::Elsewhere(allow),
    )
}

fn find_stateful_set_problem(facts: &Facts<'_>) -> Option<Obstacle> {
    let name = &facts.observed.spec.migrate()?.stateful_set;
    let Some(set) = &facts.observed.migration.stateful_set else {
        return Some((
            format!("there is no StatefulSet {name}"),
            Remedy::correct("spec.bootstrap.migrate.statefulSet"),
        ));
    };
    if !is_granted(facts, set) {
        return Some(describe_missing_label(facts, "statefulset", name));
    }
    let retention = set
        .spec
        .as_ref()?
        .persistent_volume_claim_retention_policy
        .as_ref()?;
    (retention.when_scaled.as_deref() == Some("Delete")).then(|| {
        let retain =
            Remedy::elsewhere("set its persistentVolumeClaimRetentionPolicy.whenScaled to Retain");
        (
            format!("stopping the StatefulSet {name} would delete its volumes"),
            retain,
        )
    })
}

fn find_service_problem(facts: &Facts<'_>) -> Option<Obstacle> {
    let source = &facts.observed.migration;
    facts.observed.spec.migrate()?.services.iter().find_map(|name| {
        let remove = "remove it from spec.bootstrap.migrate.services";
        let Some(service) = source.services.get(name) else {
            return Some((format!("there is no Service {name}"), Remedy::elsewhere(remove)));
        };
        if !is_granted(facts, service) {
            return Some(describe_missing_label(facts, "service", name));
        }
        let Some(described) = describe_service(service) else {
            return Some((format!("the Service {name} has no port {CLIENT_PORT}, and none named client"), Remedy::elsewhere(remove)));
        };
        if described.headless && described.port != CLIENT_PORT {
            let port = described.port;
            let cause = format!("clients of the headless Service {name} use the port {port}, and Cairn has {CLIENT_PORT}");
            return Some((cause, Remedy::Elsewhere(format!("{remove}, and give them the new endpoints"))));
        }
        let error = source.pod_names.get(name)?.as_ref().err()?;
        let slice = pod_names_slice(name);
        let cause = format!("{error}. The names of the source's pods need get, create and patch for the EndpointSlice {slice}, and on OpenShift also create for endpointslices/restricted");
        Some((cause, Remedy::elsewhere("run 'kubectl cairn migrate' as a user with these rights, which grants them")))
    })
}

/// A NetworkPolicy may be all that guards the source.
fn find_access_problem(facts: &Facts<'_>) -> Option<Obstacle> {
    let (spec, source) = (&facts.observed.spec, &facts.observed.migration);
    if !spec.network_policy.enabled || !spec.network_policy.client_from.is_empty() {
        return None;
    }
    let pod = source.pods.first()?;
    let (_, port) = spec.migrate()?.endpoints.first()?.rsplit_once(':')?;
    allowed_peers(
        &source.policies,
        pod.labels(),
        pod.spec.as_ref()?,
        port.parse().unwrap_or(CLIENT_PORT),
    )?;
    let cause =
        "NetworkPolicies admit only some clients to the source, and this cluster would admit all";
    let remedy =
        "name them in spec.networkPolicy.clientFrom, as 'kubectl cairn migrate --dry-run' does";
    Some((cause.to_owned(), Remedy::elsewhere(remedy)))
}

fn find_auth_problem(facts: &Facts<'_>) -> Option<Obstacle> {
    let observed = facts.observed;
    // The follower drops a line break, and the operator and the archiver do not.
    if observed
        .root_password
        .as_ref()
        .is_some_and(|password| password.0.ends_with('\n'))
    {
        let cause = "the password in spec.auth.rootPasswordSecretRef ends with a line break";
        return Some((cause.to_owned(), Remedy::elsewhere("remove that")));
    }
    let has_auth = observed.migration.follower.as_ref()?.1.has_auth?;
    (observed.spec.auth.as_ref()?.enabled != has_auth).then(|| {
        (
            "the cut-over would switch authentication on or off".to_owned(),
            Remedy::set("spec.auth.enabled", has_auth),
        )
    })
}

fn find_tls_problem(facts: &Facts<'_>) -> Option<Obstacle> {
    let observed = facts.observed;
    let migrate = observed.spec.migrate()?;
    let uses_tls = observed.names.uses_tls;
    if migrate.client_secret_ref.is_some() && !uses_tls && observed.spec.root_password().is_none() {
        let cause = "without TLS the operator could not log in as it does at the source";
        return Some((cause.to_owned(), Remedy::set("spec.tls.enabled", true)));
    }
    if migrate.services.is_empty() {
        return None;
    }
    if migrate.uses_tls() != uses_tls {
        let remedy = format!(
            "create the EtcdCluster with spec.tls.enabled: {}",
            migrate.uses_tls()
        );
        return Some((
            "the clients of the source's Services could not connect".to_owned(),
            Remedy::Elsewhere(remedy),
        ));
    }
    Some((
        observed.migration.certificate_problem.clone()?,
        Remedy::correct("spec.tls"),
    ))
}

/// Whether a Service of the source leads to the cluster already.
pub(crate) fn is_any_moved(facts: &Facts<'_>) -> bool {
    let services = facts.observed.migration.services.values();
    services
        .filter_map(|service| service.spec.as_ref()?.selector.as_ref())
        .any(|selector| {
            [true, false]
                .map(|is_headless| moved_selector(&facts.observed.names, is_headless))
                .contains(selector)
        })
}

/// Records the source's pod names, and the Services that the user has given to the cluster. A Service stays recorded
/// while the spec lists it, because a revert may remove its label.
pub(crate) fn record_services(facts: &Facts<'_>, migration: &mut MigrationStatus) {
    let source = &facts.observed.migration;
    let Some(migrate) = facts.observed.spec.migrate() else {
        return;
    };
    let describe = |name: &String| {
        let granted = source
            .services
            .get(name)
            .filter(|service| is_granted(facts, *service));
        let recorded = migration
            .services
            .iter()
            .find(|service| service.name == *name);
        granted.and_then(describe_service).or(recorded.cloned())
    };
    migration.services = migrate.services.iter().filter_map(describe).collect();

    let clusters = source
        .follower
        .as_ref()
        .and_then(|(_, follower)| follower.clusters);
    let cluster_id = facts
        .cluster_id
        .clone()
        .or(clusters.map(|clusters| clusters.target.to_string()));
    let stopped = cluster_id.and_then(|id| source.replicas_before_stop(&id));
    let replicas = stopped
        .unwrap_or(source.source_replicas())
        .min(MAX_POD_NAMES);
    if let Some(spec) = source
        .stateful_set
        .as_ref()
        .and_then(|set| set.spec.as_ref())
        && replicas > 0
    {
        let first = spec
            .ordinals
            .as_ref()
            .and_then(|ordinals| ordinals.start)
            .unwrap_or_default();
        let ordinals = first..first.saturating_add(replicas);
        migration.pod_names = ordinals
            .map(|ordinal| format!("{}-{ordinal}", migrate.stateful_set))
            .collect();
    }
    // After a lost status, the StatefulSet may be gone.
    if migration.pod_names.is_empty()
        && let Some(slice) = source.pod_names.values().flatten().flatten().next()
    {
        migration.pod_names = slice
            .endpoints
            .iter()
            .filter_map(|endpoint| endpoint.hostname.clone())
            .collect();
    }
    if migration.pod_names.is_empty() {
        let prefix = format!("{}-", migrate.stateful_set);
        let pod_of = |url: &String| {
            let name = url.split_once("://")?.1.split('.').next()?;
            name.strip_prefix(&prefix)?
                .parse::<u32>()
                .ok()
                .map(|_| name.to_owned())
        };
        migration.pod_names = migrate.endpoints.iter().filter_map(pod_of).collect();
    }
}

fn due_step(
    facts: &Facts<'_>,
    migration: &MigrationStatus,
    recorded: &SourceService,
) -> Option<MigrationStep> {
    let source = &facts.observed.migration;
    let names = &facts.observed.names;
    let name = recorded.name.clone();
    let Some(service) = source.services.get(&name) else {
        return Some(MigrationStep::RecreateService(name));
    };
    if move_patch(names, service, recorded).is_some() {
        return Some(MigrationStep::MoveService(name));
    }

    let address = source
        .client_addresses
        .first()
        .filter(|_| recorded.headless)?;
    let desired = pod_names(names, service, &migration.pod_names, address).ok()?;
    let is_kept = matches!(source.pod_names.get(&name), Some(Ok(Some(slice))) if has_desired_fields(slice, &desired));
    (!is_kept).then_some(MigrationStep::KeepPodNames(name))
}

fn due_steps(facts: &Facts<'_>, migration: &MigrationStatus) -> impl Iterator<Item = Step> {
    let services = migration.services.iter();
    services.filter_map(|recorded| due_step(facts, migration, recorded).map(Step::from))
}

/// The next step that leads the source's clients to the cluster.
pub(crate) fn move_services(facts: &Facts<'_>, migration: &MigrationStatus) -> Option<Verdict> {
    let step = first_not_deferred(facts, due_steps(facts, migration))?;
    Some(Verdict::working(
        step,
        Reason::CuttingOver,
        "moving the Services of the source",
    ))
}

/// Reports a Service whose clients do not reach the cluster, because a step for it has failed.
pub(crate) fn find_failure(facts: &Facts<'_>, migration: &MigrationStatus) -> Option<Stall> {
    let failed = due_steps(facts, migration)
        .find_map(|step| facts.observed.deferred.get(step.key().as_ref()))?;
    let message = format!(
        "clients of the old etcd do not reach this cluster: {}",
        failed.message
    );
    Some(Stall::new(Reason::ServiceNotMoved, message, Remedy::Permit).note("This is retried"))
}

/// Reports a Service of the spec that a running cluster may not move. After a lost status, only the source's objects
/// show what was migrated, and their chart can replace them.
pub(crate) fn find_unmoved(
    facts: &Facts<'_>,
    migration: Option<&MigrationStatus>,
) -> Option<Stall> {
    let observed = facts.observed;
    let recorded = migration.map_or(&[][..], |migration| &migration.services);
    let mut listed = observed.spec.migrate()?.services.iter();
    let name = listed.find(|name| recorded.iter().all(|service| service.name != **name))?;

    let (problem, remedy) = match observed
        .migration
        .services
        .get(name)
        .and_then(describe_service)
    {
        Some(service) if migration.is_none() => {
            let labels = moved_selector(&observed.names, service.headless).into_iter();
            let selector: Vec<String> = labels
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            let remedy = format!(
                "if it has, run 'kubectl -n {} set selector service {name} {}'. Otherwise remove spec.bootstrap.migrate",
                observed.names.namespace,
                selector.join(",")
            );
            (
                "nothing shows that it has replaced the source".to_owned(),
                Remedy::Elsewhere(remedy),
            )
        }
        _ => find_service_problem(facts)?,
    };
    let message = format!("clients of the old etcd do not reach this cluster: {problem}");
    Some(Stall::new(Reason::ServiceNotMoved, message, remedy))
}

/// Reports a Service that clients outside of Kubernetes no longer reach.
pub(crate) fn find_lost_address(facts: &Facts<'_>) -> Option<Stall> {
    let mut services = facts.observed.migration.services.iter();
    let (name, _) =
        services.find(|(_, service)| service.annotations().contains_key(LOST_ADDRESS))?;
    let message = format!(
        "the Service {name} was deleted with its external address, and now serves only clients in Kubernetes"
    );
    let remedy = format!(
        "give the others an address with spec.services.client, and then remove its annotation {LOST_ADDRESS}"
    );
    Some(Stall::new(
        Reason::ServiceNotMoved,
        message,
        Remedy::Elsewhere(remedy),
    ))
}
