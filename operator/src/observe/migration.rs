//! Reads the etcd that a cluster replaces, and asks the member that follows it.

use crds::migration::{Migrate, MigrationPhase};
use futures::future::{join3, try_join_all};
use k8s_openapi::api::{
    apps::v1::StatefulSet,
    core::v1::{Pod, Secret, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    core::Selector,
};
use planner::{
    desired::migration::{describe_service, pod_names, pod_names_slice},
    names::{Names, Side},
    observed::{Observed, certificates::text, migration::ObservedMigration},
};

use super::{certificates::describe_error, read};
use crate::{Error, act::api::MANAGER, etcd::Etcd};

/// Fills in `observed.migration`. The follower is asked first: a step follows from its vote and from the objects, and
/// a vote that is newer than the objects could miss that the source was started again.
pub(super) async fn read_migration<E: Etcd>(
    client: &Client,
    etcd: &E,
    observed: &mut Observed,
) -> Result<(), Error> {
    let Some(migrate) = observed.spec.migrate().cloned() else {
        return Ok(());
    };
    let phase = observed
        .status
        .migration
        .as_ref()
        .map(|migration| migration.phase);
    let is_completed = phase == Some(MigrationPhase::Completed);
    let first_member = observed.callable_members().next().filter(|_| !is_completed);
    if let Some((number, address, _)) = first_member {
        let status = etcd.ask_follower(address, None).await.ok();
        observed.migration.follower = status.map(|status| (number, status));
    }

    let namespace = observed.names.namespace.clone();
    let services: Api<Service> = Api::namespaced(client.clone(), &namespace);
    let get_service = |name| read("read a Service", services.get_opt(name));
    let client_service = observed.names.client_service();
    let (stateful_set, found, client_service) = join3(
        read_stateful_set(client, &namespace, &migrate, !is_completed),
        try_join_all(migrate.services.iter().map(|name| get_service(name))),
        get_service(&client_service),
    )
    .await;
    let source = &mut observed.migration;
    (source.stateful_set, source.pods) = stateful_set?;
    source.services = found?
        .into_iter()
        .flatten()
        .map(|service| (service.name_any(), service))
        .collect();
    source.client_addresses = client_service?
        .and_then(|service| service.spec?.cluster_ips)
        .unwrap_or_default();

    let slices: Api<EndpointSlice> = Api::namespaced(client.clone(), &namespace);
    for service in source
        .services
        .values()
        .filter_map(describe_service)
        .filter(|service| service.headless)
    {
        let slice = match read(
            "read an EndpointSlice",
            slices.get_opt(&pod_names_slice(&service.name)),
        )
        .await
        {
            Err(error) if error.refusal_reason().is_some() => Err(error.to_string()),
            slice => Ok(slice?),
        };
        source.pod_names.insert(service.name, slice);
    }

    if source.follower.is_some() && phase != Some(MigrationPhase::CuttingOver) {
        try_pod_names(&slices, &observed.names, &migrate, source).await?;
        let policies: Api<NetworkPolicy> = Api::namespaced(client.clone(), &namespace);
        source.policies = read(
            "list NetworkPolicies",
            policies.list(&ListParams::default()),
        )
        .await?
        .items;
    }
    if migrate.uses_tls() && observed.migration.follower.is_some() {
        observed.migration.certificate_problem =
            find_certificate_problem(client, observed, &migrate).await?;
    }
    Ok(())
}

/// Records which EndpointSlices the API server would refuse, by a dry run. They are written only after the point of no
/// return, and OpenShift admits an address of the service network only with a right of its own.
async fn try_pod_names(
    slices: &Api<EndpointSlice>,
    names: &Names,
    migrate: &Migrate,
    source: &mut ObservedMigration,
) -> Result<(), Error> {
    // The client Service is created just before the fence. Until then, any address of the service network will do.
    let described = source.services.values().filter_map(describe_service);
    let other_addresses = described
        .filter(|service| !service.headless)
        .filter_map(|service| service.cluster_ip);
    let Some(address) = source
        .client_addresses
        .iter()
        .cloned()
        .chain(other_addresses)
        .next()
    else {
        return Ok(());
    };
    let parameters = PatchParams::apply(MANAGER).force().dry_run();
    let first_pod = [format!("{}-0", migrate.stateful_set)];
    for (name, found) in &mut source.pod_names {
        let Some(service) = source.services.get(name).filter(|_| found.is_ok()) else {
            continue;
        };
        let slice = Patch::Apply(pod_names(names, service, &first_pod, &address)?);
        let slice_name = pod_names_slice(name);
        match read(
            "write an EndpointSlice in a dry run",
            slices.patch(&slice_name, &parameters, &slice),
        )
        .await
        {
            Err(error) if error.refusal_reason().is_some() => *found = Err(error.to_string()),
            result => drop(result?),
        }
    }
    Ok(())
}

/// The source's StatefulSet, and if `with_pods` its pods.
async fn read_stateful_set(
    client: &Client,
    namespace: &str,
    migrate: &Migrate,
    with_pods: bool,
) -> Result<(Option<StatefulSet>, Vec<Pod>), Error> {
    let sets: Api<StatefulSet> = Api::namespaced(client.clone(), namespace);
    let set = read(
        "read the source's StatefulSet",
        sets.get_opt(&migrate.stateful_set),
    )
    .await?;
    let spec = set
        .as_ref()
        .and_then(|set| set.spec.as_ref())
        .filter(|_| with_pods);
    let Some(selector) = spec.and_then(|spec| Selector::try_from(spec.selector.clone()).ok())
    else {
        return Ok((set, Vec::new()));
    };

    let pods: Api<Pod> = Api::namespaced(client.clone(), namespace);
    let parameters = ListParams::default().labels_from(&selector);
    let mut pods = read("list the source's pods", pods.list(&parameters))
        .await?
        .items;
    // Jobs of the same chart may have the same labels.
    let uid = set.as_ref().and_then(ResourceExt::uid);
    pods.retain(|pod| {
        pod.owner_references()
            .iter()
            .any(|owner| Some(&owner.uid) == uid.as_ref())
    });
    Ok((set, pods))
}

/// Checks the members' certificate as the source's clients will: with its CAs, and for each name of its Services and
/// pods that its own certificates have.
async fn find_certificate_problem(
    client: &Client,
    observed: &Observed,
    migrate: &Migrate,
) -> Result<Option<String>, Error> {
    let (Some(external), Some(ca)) = (
        observed.pki.external.get(&Side::Client),
        &migrate.ca_secret_ref,
    ) else {
        let problem = "the source's clients trust its CA. Set spec.bootstrap.migrate.caSecretRef, and name a certificate \
                       of that CA in spec.tls.client.serverSecretRef";
        return Ok(Some(problem.to_owned()));
    };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), &observed.names.namespace);
    let secret = read("read the source's CA", secrets.get_opt(&ca.name)).await?;
    let trusted = secret
        .map(|secret| text(&secret.data.unwrap_or_default(), "ca.crt"))
        .unwrap_or_default();

    let names = observed
        .migration
        .follower
        .iter()
        .flat_map(|(_, status)| &status.certificate_names);
    let is_moved = |name: &&String| {
        name.split('.')
            .take(2)
            .any(|label| migrate.services.iter().any(|service| service == label))
    };
    let first_pod = format!("{}-0", migrate.stateful_set);
    let presented = &external.presented;
    Ok(names.filter(is_moved).find_map(|name| {
        let host = name.replace('*', &first_pod);
        let error = tls::check(&trusted, &presented.certificates, &presented.key.0, &host).err()?;
        Some(format!(
            "clients of {name} would refuse the certificate in the Secret {}: {}. Issue one from the source's CA, with \
             the old names too",
            external.secret,
            describe_error(&error)
        ))
    }))
}
