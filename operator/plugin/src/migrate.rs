//! `migrate` and `cutover`: replace the etcd of a StatefulSet. `source.rs` reads its settings, without I/O.

mod protection;
mod source;

use std::{collections::BTreeMap, fmt::Debug};

use anyhow::{Context as _, Result, bail, ensure};
use crds::{EtcdCluster, migration::MigrationPhase};
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::StatefulSet,
        core::v1::{Pod, Secret, Service},
        networking::v1::NetworkPolicy,
        rbac::v1::{Role, RoleBinding},
    },
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ListParams, Patch, PatchParams, PostParams},
    core::NamespaceResourceScope,
};
use planner::{
    desired::migration::pod_names_slice,
    names::{CUTOVER, MIGRATE_TO, Names},
    sites::migration::helm_advice,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::source::{Credential, Proposal, propose};
use crate::{
    apply::{change_cluster, wait_for_goal},
    changes::{Change, annotation_patch},
    cli::{CutoverArgs, DryRun, MigrateArgs},
    cluster::ClusterExt,
    goal::Goal,
    report::OPERATOR_PODS,
    session::{Session, api_error},
    terminal::{print, print_note},
};

/// Creates the EtcdCluster that follows a StatefulSet, and lets the operator replace that. It reads and validates all
/// before its first write, and may be run again.
pub async fn migrate(session: &Session, args: &MigrateArgs) -> Result<()> {
    let name = &args.target.cluster;
    let set = session.api::<StatefulSet>().get(&args.from).await;
    let set =
        set.map_err(|error| api_error(&format!("read the StatefulSet {}", args.from), error))?;
    let services = session.api::<Service>().list(&ListParams::default()).await;
    let services = services.map_err(|error| api_error("list Services", error))?;
    let policies = session
        .api::<NetworkPolicy>()
        .list(&ListParams::default())
        .await;
    let policies = policies.map_err(|error| api_error("list NetworkPolicies", error))?;
    let proposal = propose(args, &set, &services.items, &policies.items)?;
    for note in &proposal.notes {
        print_note(&format!("note: {note}"));
    }

    let clusters = session.list_clusters().await?;
    let existing = clusters.iter().find(|cluster| cluster.name_any() == *name);
    let is_same = |cluster: &EtcdCluster| {
        cluster
            .spec
            .migrate()
            .is_some_and(|old| old.stateful_set == args.from)
    };
    ensure!(
        existing.is_none_or(is_same),
        "the EtcdCluster {name} exists, and does not migrate {}. Choose another name",
        args.from
    );
    if existing.is_none() && args.target.dry_run != DryRun::Client {
        let dry_run = true;
        create_cluster(session, &proposal.manifest, dry_run).await?;
    }
    if args.target.dry_run != DryRun::None {
        print_note(
            "Nothing was changed. If Git applies this manifest, also run this command with --grant-only.",
        );
        return print(&serde_saphyr::to_string(&proposal.manifest)?);
    }

    grant(session, args, &proposal).await?;
    if existing.is_none() && !args.grant_only {
        let dry_run = false;
        create_cluster(session, &proposal.manifest, dry_run).await?;
        print(&format!("etcdcluster/{name} created"))?;
    }
    wait_for_goal(session, name, &Goal::Following, &args.wait).await?;
    let namespace = &session.namespace;
    print(&format!(
        "The source runs unchanged. When the copy follows it: kubectl cairn -n {namespace} cutover {name} --wait"
    ))
}

pub async fn create_cluster(session: &Session, manifest: &Value, dry_run: bool) -> Result<()> {
    let cluster: EtcdCluster = serde_json::from_value(manifest.clone())?;
    let parameters = PostParams {
        dry_run,
        field_manager: Some(crate::PROGRAM.to_owned()),
    };
    let created = session.api().create(&parameters, &cluster).await;
    created
        .map(drop)
        .map_err(|error| api_error("create the EtcdCluster", error))
}

/// Copies the credentials, which would go with the source's chart, and gives the operator what it needs.
async fn grant(session: &Session, args: &MigrateArgs, proposal: &Proposal) -> Result<()> {
    let name = &args.target.cluster;
    let mut data = BTreeMap::new();
    for (key, credential) in &proposal.credentials {
        let mut value = read_credential(session, credential).await?;
        // Scripts that read a password from a file drop the line break at its end.
        while *key == source::PASSWORD_ENTRY
            && value.0.pop_if(|byte| b"\r\n".contains(byte)).is_some()
        {}
        data.insert(key, value);
    }
    let headless = proposal.services.iter().filter(|service| service.headless);
    let slices: Vec<String> = headless
        .map(|service| pod_names_slice(&service.name))
        .collect();
    let operator = match slices[..] {
        [] => None,
        _ => Some(find_operator_account(session, args.operator_namespace.as_deref()).await?),
    };

    if !data.is_empty() {
        apply::<Secret>(
            session,
            &source::credentials_secret(name),
            json!({ "data": data }),
        )
        .await?;
    }
    if let Some(operator) = operator {
        let role = format!("{name}-pod-names");
        let rule = json!({
            "apiGroups": ["discovery.k8s.io"],
            "resources": ["endpointslices"],
            "resourceNames": slices,
            "verbs": ["get", "create", "patch"],
        });
        // OpenShift asks for these before it admits an address of the service network, or a change of the owner.
        let [restricted, delete] = [("endpointslices/restricted", "create"), ("endpointslices", "delete")].map(|(resource, verb)| {
            json!({ "apiGroups": ["discovery.k8s.io"], "resources": [resource], "resourceNames": slices, "verbs": [verb] })
        });
        // A user can grant only the rights that they have. The operator's dry run shows whether fewer are enough.
        if apply::<Role>(
            session,
            &role,
            json!({ "rules": [rule, restricted, delete] }),
        )
        .await
        .is_err()
        {
            apply::<Role>(session, &role, json!({ "rules": [rule] })).await?;
        }
        let reference =
            json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": role });
        apply::<RoleBinding>(
            session,
            &role,
            json!({ "roleRef": reference, "subjects": [operator] }),
        )
        .await?;
    }
    let label = json!({ "metadata": { "labels": { MIGRATE_TO: name } } });
    apply::<StatefulSet>(session, &args.from, label.clone()).await?;
    for service in &proposal.services {
        apply::<Service>(session, &service.name, label.clone()).await?;
    }
    Ok(())
}

async fn read_credential(session: &Session, credential: &Credential) -> Result<ByteString> {
    let (name, key) = match credential {
        Credential::Literal(text) => return Ok(ByteString(text.clone().into_bytes())),
        Credential::Entry { secret, key } => (secret, key),
    };
    let secret = session.api::<Secret>().get(name).await;
    let secret = secret.map_err(|error| api_error(&format!("read the Secret {name}"), error))?;
    let value = secret.data.and_then(|mut data| data.remove(key));
    value.with_context(|| format!("the Secret {name} has no entry {key}"))
}

/// The operator's ServiceAccount, as the subject of a RoleBinding.
async fn find_operator_account(session: &Session, namespace: Option<&str>) -> Result<Value> {
    let client = session.client.clone();
    let api: Api<Pod> = match namespace {
        Some(namespace) => Api::namespaced(client, namespace),
        None => Api::all(client),
    };
    let advice = "name the operator's namespace with --operator-namespace";
    let pods = api.list(&ListParams::default().labels(OPERATOR_PODS)).await;
    let pods = pods
        .map_err(|error| api_error("find the operator", error))
        .context(advice)?;
    let account = |pod: &Pod| {
        Some((
            pod.namespace()?,
            pod.spec.as_ref()?.service_account_name.clone()?,
        ))
    };
    let mut accounts: Vec<(String, String)> = pods.iter().filter_map(account).collect();
    accounts.sort();
    accounts.dedup();
    // Everyone that may create a pod can give it these labels.
    match &accounts[..] {
        [(namespace, name)] => {
            Ok(json!({ "kind": "ServiceAccount", "namespace": namespace, "name": name }))
        }
        _ => bail!("found {} operators: {advice}", accounts.len()),
    }
}

/// Sets these fields of an object, and creates it if it is missing. It fails if another tool has set them otherwise.
async fn apply<K>(session: &Session, name: &str, mut fields: Value) -> Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned,
{
    let subject = format!("{}/{name}", K::kind(&()).to_lowercase());
    fields["apiVersion"] = json!(K::api_version(&()));
    fields["kind"] = json!(K::kind(&()));
    fields["metadata"]["name"] = json!(name);
    let parameters = PatchParams::apply(crate::PROGRAM);
    let applied = session
        .api::<K>()
        .patch(name, &parameters, &Patch::Apply(fields))
        .await;
    applied.map_err(|error| api_error(&format!("apply {subject}"), error))?;
    print(&format!("{subject} applied"))
}

/// Asks for a cut-over, or withdraws the request.
pub async fn cut_over(session: &Session, args: &CutoverArgs, now: Timestamp) -> Result<()> {
    let plan = |cluster: &_| {
        if args.abort {
            plan_abort(cluster)
        } else {
            plan_cutover(cluster, now)
        }
    };
    change_cluster(session, &args.target, Some(&args.wait), plan).await?;
    if args.abort || !args.wait.wait || args.target.dry_run != DryRun::None {
        return Ok(());
    }

    let cluster = session.get_cluster(&args.target.cluster).await?;
    let cutover = cluster
        .migration()
        .and_then(|migration| migration.cutover.as_ref());
    if let Some(pause) = cutover.and_then(|cutover| cutover.pause_milliseconds) {
        print(&format!(
            "Writes were paused for {:.1} s.",
            pause as f64 / 1000.0
        ))?;
    }
    let uses_tls = cluster.tls().is_some();
    print(&helm_advice(&Names {
        uses_tls,
        ..Names::of(&cluster)
    }))
}

fn ensure_is_migrating(cluster: &EtcdCluster) -> Result<Option<MigrationPhase>> {
    let phase = cluster.migration().map(|migration| migration.phase);
    let has_own_data = phase.is_none()
        && cluster
            .status
            .as_ref()
            .is_some_and(|status| status.cluster_id.is_some());
    ensure!(
        cluster.spec.migrate().is_some() && !has_own_data,
        "the cluster {} follows no etcd. Create one that does with 'kubectl cairn migrate'",
        cluster.name_any()
    );
    Ok(phase)
}

fn plan_cutover(cluster: &EtcdCluster, now: Timestamp) -> Result<Change> {
    // A new value would abort the cut-over that runs.
    let running = match ensure_is_migrating(cluster)? {
        None | Some(MigrationPhase::Copying | MigrationPhase::Following) => None,
        Some(_) => cluster.annotations().get(CUTOVER).cloned(),
    };
    let request = running.unwrap_or_else(|| now.to_string());
    Ok(Change {
        patch: annotation_patch(cluster, CUTOVER, Some(&request)),
        summary: "cut-over requested".to_owned(),
        goal: Some(Goal::CutOver(request)),
    })
}

fn plan_abort(cluster: &EtcdCluster) -> Result<Change> {
    ensure!(
        ensure_is_migrating(cluster)? != Some(MigrationPhase::Completed),
        "the cut-over is completed. The manual describes the way back"
    );
    Ok(Change {
        patch: annotation_patch(cluster, CUTOVER, None),
        summary: "cut-over withdrawn, unless the source is already being stopped".to_owned(),
        goal: Some(Goal::Following),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{cluster, now, status_mut, with_annotation},
        goal::Progress,
    };

    fn migrating(status: Value) -> EtcdCluster {
        let mut cluster = with_annotation(cluster(), CUTOVER, "first");
        let migrate = json!({ "migrate": { "endpoints": ["http://a:2379"], "statefulSet": "a" } });
        cluster.spec.bootstrap = serde_json::from_value(migrate).unwrap();
        status_mut(&mut cluster).migration = serde_json::from_value(status).unwrap();
        cluster
    }

    #[test]
    fn running_cutover_is_not_requested_again() {
        let plan =
            |phase: &str| plan_cutover(&migrating(json!({ "phase": phase })), now()).unwrap();
        assert!(plan("Following").patch.is_some());
        assert_eq!(plan("CuttingOver").patch, None);
        // These clusters have data of their own.
        assert!(plan_cutover(&cluster(), now()).is_err());
        assert!(plan_cutover(&migrating(Value::Null), now()).is_err());
    }

    #[test]
    fn waiting_fails_if_the_outcome_is_another() {
        let cutover = json!({ "request": "first", "attempt": 1, "failure": "too slow" });
        let aborted = migrating(json!({ "phase": "Following", "cutover": cutover }));
        let progress = |request: &str| Goal::CutOver(request.to_owned()).progress(&aborted, &[]);
        assert_eq!(progress("first"), Progress::Failed("too slow".to_owned()));
        assert!(matches!(progress("second"), Progress::Running(_)));

        let completed = migrating(json!({ "phase": "Completed" }));
        assert!(plan_abort(&completed).is_err());
        assert!(matches!(
            Goal::Following.progress(&completed, &[]),
            Progress::Failed(_)
        ));
    }
}
