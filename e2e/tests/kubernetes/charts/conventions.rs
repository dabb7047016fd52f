//! Values that are conventional in helm charts, and the packaged charts.

use e2e::Helm;
use serde_json::json;

use super::{CLUSTER, OPERATOR, environment, notes, of_kind, only, pod, render, selects, text};

const GLOBAL: &str = r#"--set-json=global={"imageRegistry":"mirror.example/","imagePullSecrets":["a",{"name":"b"}],"other":1}"#;

#[test]
fn global_values_apply_after_local_ones() {
    let secrets = json!([{"name": "b"}, {"name": "a"}]);
    for (chart, local_values) in [
        (OPERATOR, "--set=imagePullSecrets[0].name=b"),
        (
            CLUSTER,
            "--set=test.imagePullSecrets[0].name=b,spec.image.pullSecrets[0].name=b",
        ),
    ] {
        let objects = render(chart, &[GLOBAL, local_values]);
        assert_eq!(
            only(&objects, "EtcdCluster")["spec"]["image"]["pullSecrets"],
            secrets
        );
        for pod in objects.iter().filter_map(pod) {
            assert_eq!(pod["imagePullSecrets"], secrets);
            assert!(text(pod, "/containers/0/image").starts_with("mirror.example/cairn-operator:"));
        }
    }
    let server_image =
        |more: &[&str]| environment(&render(OPERATOR, more))["CAIRN_SERVER_IMAGE"].clone();
    assert_eq!(server_image(&[GLOBAL]), "mirror.example/cairn");
    assert_eq!(
        server_image(&[GLOBAL, "--set=serverImage.registry=own.example"]),
        "own.example/cairn"
    );
}

#[test]
fn notes_warn_of_images_without_registry() {
    let warnings = |more: &[&str]| notes(OPERATOR, more).matches("has no registry").count();
    assert_eq!(warnings(&[]), 2);
    assert_eq!(warnings(&["--set=image.registry=own.example"]), 1);
    assert_eq!(warnings(&[GLOBAL]), 0);
}

#[test]
fn replica_count_overrides_replicas_even_if_zero() {
    for (count, budgets) in [(0, 0), (2, 1)] {
        let objects = render(
            OPERATOR,
            &[&format!("--set=replicas=3,replicaCount={count}")],
        );
        assert_eq!(only(&objects, "Deployment")["spec"]["replicas"], count);
        assert_eq!(of_kind(&objects, "PodDisruptionBudget").len(), budgets);
    }
}

#[test]
fn security_contexts_and_flags_extend_defaults() {
    let values = "--set=podSecurityContext.runAsUser=1000680000,securityContext.readOnlyRootFilesystem=false,extraArgs={--concurrency=1}";
    let objects = render(OPERATOR, &[values]);
    let pod = pod(only(&objects, "Deployment")).unwrap();
    assert_eq!(pod["securityContext"]["runAsUser"], 1_000_680_000);
    assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
    let container = &pod["containers"][0];
    assert_eq!(
        container["securityContext"]["readOnlyRootFilesystem"],
        false
    );
    assert_eq!(
        container["securityContext"]["allowPrivilegeEscalation"],
        false
    );
    assert_eq!(container["args"], json!(["--concurrency=1"]));
}

#[test]
fn service_monitor_replaces_operator_pod_monitor() {
    let objects = render(
        OPERATOR,
        &["--set=metrics.serviceMonitor.enabled=true,metrics.podMonitor.enabled=true"],
    );
    let monitor = &only(&objects, "ServiceMonitor")["spec"];
    let service = only(&objects, "Service");
    assert!(selects(
        &monitor["selector"]["matchLabels"],
        &service["metadata"]["labels"]
    ));
    assert_eq!(
        monitor["endpoints"][0]["port"],
        service["spec"]["ports"][0]["name"]
    );
    let component = |monitor| {
        text(
            monitor,
            "/spec/selector/matchLabels/app.kubernetes.io~1component",
        )
    };
    let scraped: Vec<&str> = of_kind(&objects, "PodMonitor")
        .into_iter()
        .map(component)
        .collect();
    assert_eq!(scraped, ["member", "archiver"]);
}

#[test]
fn network_policy_opens_only_metrics_port() {
    let values = r#"--set-json=networkPolicy={"enabled":true,"metricsFrom":[{"podSelector":{}}]}"#;
    let objects = render(OPERATOR, &[values]);
    let policy = &only(&objects, "NetworkPolicy")["spec"];
    assert_eq!(
        policy["podSelector"],
        only(&objects, "Deployment")["spec"]["selector"]
    );
    let rule = json!({"ports": [{"port": 8080, "protocol": "TCP"}], "from": [{"podSelector": {}}]});
    assert_eq!(policy["ingress"], json!([rule]));
    assert_eq!(policy["egress"], json!([{}]));
}

/// `helm upgrade --reuse-values` keeps the defaults of the older chart, which lack these.
#[test]
fn charts_render_without_newer_values() {
    let missing = "--set=global=null,networkPolicy=null,metrics.serviceMonitor=null,extraArgs=null,securityContext=null,podSecurityContext=null";
    assert!(render(OPERATOR, &[missing]) == render(OPERATOR, &[]));
    assert_eq!(
        render(CLUSTER, &["--set=global=null"]),
        render(CLUSTER, &[])
    );
}

#[test]
fn packaged_chart_renders_like_folder() {
    for chart in [OPERATOR, CLUSTER] {
        let folder = tempfile::tempdir().unwrap();
        let output = Helm::new().run([
            "package",
            chart,
            "--destination",
            folder.path().to_str().unwrap(),
        ]);
        assert!(output.success, "{}", output.err);
        let package = folder
            .path()
            .read_dir()
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path();
        assert!(
            render(package.to_str().unwrap(), &[]) == render(chart, &[]),
            "{chart}"
        );
    }
}
