//! `upgrade`: sets the version of many clusters in turn. It keeps no state, and continues when it is run again.

use anyhow::{Context as _, Result, ensure};
use crds::{EtcdCluster, status::condition::READY};
use kube::{Api, ResourceExt, api::ListParams};
use serde_json::json;

use crate::{
    apply::change_cluster,
    changes::Change,
    cli::{Target, UpgradeArgs, WaitFlags},
    cluster::ClusterExt,
    goal::Goal,
    session::{Session, api_error},
    terminal::print,
};

pub async fn run(mut session: Session, args: &UpgradeArgs) -> Result<()> {
    let api: Api<EtcdCluster> = if args.all_namespaces {
        Api::all(session.client.clone())
    } else {
        session.api()
    };
    let selector = ListParams {
        label_selector: args.selector.clone(),
        ..ListParams::default()
    };
    let mut clusters = api
        .list(&selector)
        .await
        .map_err(|error| api_error("list EtcdClusters", error))?
        .items;
    ensure!(
        !clusters.is_empty(),
        "no EtcdCluster matches: check the selector, and -n or --all-namespaces"
    );
    // An upgrade that has begun must end before another begins.
    clusters.sort_by_key(|cluster| {
        (
            cluster.spec.version.as_ref() != Some(&args.to),
            cluster.namespace(),
            cluster.name_any(),
        )
    });
    for cluster in &clusters {
        plan(cluster, &args.to).context("nothing was changed")?;
    }

    let wait = WaitFlags {
        wait: true,
        timeout: args.timeout,
    };
    for (done, cluster) in clusters.iter().enumerate() {
        session.namespace = cluster.namespace().unwrap_or_default();
        print(&format!(
            "{} of {}, in the namespace {}",
            done + 1,
            clusters.len(),
            session.namespace
        ))?;
        let target = Target {
            cluster: cluster.name_any(),
            dry_run: args.dry_run,
        };
        let changed = change_cluster(&session, &target, Some(&wait), |cluster| {
            plan(cluster, &args.to)
        })
        .await;
        changed.with_context(|| {
            format!(
                "stopped after {done} of {} clusters; the same command continues",
                clusters.len()
            )
        })?;
    }
    Ok(())
}

fn plan(cluster: &EtcdCluster, version: &str) -> Result<Change> {
    let spec = &cluster.spec;
    let has_begun = spec.version.as_deref() == Some(version);
    // Another version is the remedy for a halt, and for a refused version.
    let is_halted = cluster.status.as_ref().is_some_and(|status| {
        status.halted.is_some() || (spec.version.is_some() && spec.version != status.version)
    });
    let obstacles = [
        (spec.hibernated, "is hibernated"),
        (spec.paused || spec.update.paused, "is paused"),
        (
            spec.image
                .as_ref()
                .is_some_and(|image| image.digest.is_some()),
            "has spec.image.digest, which chooses the version",
        ),
        (
            !has_begun && !is_halted && cluster.true_condition(READY).is_none(),
            "is not ready",
        ),
    ];
    for (applies, obstacle) in obstacles {
        ensure!(
            !applies,
            "{}/{} {obstacle}. Change that, or leave it out with --selector",
            cluster.namespace().unwrap_or_default(),
            cluster.name_any()
        );
    }
    Ok(Change {
        patch: (!has_begun).then(|| json!({ "spec": { "version": version } })),
        summary: format!("version {version} requested"),
        goal: Some(Goal::Upgraded(version.to_owned())),
    })
}
