//! Values that are conventional in helm charts, and the packaged charts.

use e2e::Helm;
use serde_json::json;

use super::{
    CLUSTER_CHART, OPERATOR_CHART, environment, notes, of_kind, only_of_kind, pod_spec, render,
    selects, text_at,
};

/// Sets the `global` values, as a parent chart does: a registry, two pull Secrets, and a value that no chart knows.
const SET_GLOBAL_VALUES: &str = r#"--set-json=global={"imageRegistry":"mirror.example/","imagePullSecrets":["a",{"name":"b"}],"other":1}"#;

#[test]
fn global_values_apply_after_local_ones() {
    // The local Secret `b` comes first. The global values add `a`, and do not repeat `b`.
    let secrets = json!([{"name": "b"}, {"name": "a"}]);
    for (chart, local_values) in [
        (OPERATOR_CHART, "--set=imagePullSecrets[0].name=b"),
        (
            CLUSTER_CHART,
            "--set=test.imagePullSecrets[0].name=b,spec.image.pullSecrets[0].name=b",
        ),
    ] {
        let objects = render(chart, &[SET_GLOBAL_VALUES, local_values]);
        assert_eq!(
            only_of_kind(&objects, "EtcdCluster")["spec"]["image"]["pullSecrets"],
            secrets
        );
        for pod in objects.iter().filter_map(pod_spec) {
            assert_eq!(pod["imagePullSecrets"], secrets);
            assert!(
                text_at(pod, "/containers/0/image").starts_with("mirror.example/cairn-operator:")
            );
        }
    }
    let server_image = |helm_flags: &[&str]| {
        environment(&render(OPERATOR_CHART, helm_flags))["CAIRN_SERVER_IMAGE"].clone()
    };
    assert_eq!(server_image(&[SET_GLOBAL_VALUES]), "mirror.example/cairn");
    assert_eq!(
        server_image(&[SET_GLOBAL_VALUES, "--set=serverImage.registry=own.example"]),
        "own.example/cairn"
    );
}

#[test]
fn notes_warn_of_images_without_registry() {
    let count_warnings = |helm_flags: &[&str]| {
        notes(OPERATOR_CHART, helm_flags)
            .matches("has no registry")
            .count()
    };
    // There is one warning for the operator's image, and one for the server's.
    assert_eq!(count_warnings(&[]), 2);
    assert_eq!(count_warnings(&["--set=image.registry=own.example"]), 1);
    assert_eq!(count_warnings(&[SET_GLOBAL_VALUES]), 0);
}

#[test]
fn replica_count_overrides_replicas_even_if_zero() {
    for (replica_count, expected_budgets) in [(0, 0), (2, 1)] {
        let objects = render(
            OPERATOR_CHART,
            &[&format!("--set=replicas=3,replicaCount={replica_count}")],
        );
        assert_eq!(
            only_of_kind(&objects, "Deployment")["spec"]["replicas"],
            replica_count
        );
        assert_eq!(
            of_kind(&objects, "PodDisruptionBudget").len(),
            expected_budgets
        );
    }
}

#[test]
fn security_contexts_and_flags_extend_defaults() {
    let values = "--set=podSecurityContext.runAsUser=1000680000,securityContext.readOnlyRootFilesystem=false,extraArgs={--concurrency=1}";
    let objects = render(OPERATOR_CHART, &[values]);
    let pod = pod_spec(only_of_kind(&objects, "Deployment")).unwrap();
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
        OPERATOR_CHART,
        &["--set=metrics.serviceMonitor.enabled=true,metrics.podMonitor.enabled=true"],
    );
    let monitor = &only_of_kind(&objects, "ServiceMonitor")["spec"];
    let service = only_of_kind(&objects, "Service");
    assert!(selects(
        &monitor["selector"]["matchLabels"],
        &service["metadata"]["labels"]
    ));
    assert_eq!(
        monitor["endpoints"][0]["port"],
        service["spec"]["ports"][0]["name"]
    );
    let component = |monitor| {
        text_at(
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
    let objects = render(OPERATOR_CHART, &[values]);
    let policy = &only_of_kind(&objects, "NetworkPolicy")["spec"];
    assert_eq!(
        policy["podSelector"],
        only_of_kind(&objects, "Deployment")["spec"]["selector"]
    );
    let rule = json!({"ports": [{"port": 8080, "protocol": "TCP"}], "from": [{"podSelector": {}}]});
    assert_eq!(policy["ingress"], json!([rule]));
    assert_eq!(policy["egress"], json!([{}]));
}

/// An upgrade that reuses values keeps the defaults of the older chart, which lack the values that are unset here.
#[test]
fn charts_render_without_newer_values() {
    let unset_newer_values = "--set=global=null,networkPolicy=null,metrics.serviceMonitor=null,extraArgs=null,securityContext=null,podSecurityContext=null";
    assert!(render(OPERATOR_CHART, &[unset_newer_values]) == render(OPERATOR_CHART, &[]));
    assert_eq!(
        render(CLUSTER_CHART, &["--set=global=null"]),
        render(CLUSTER_CHART, &[])
    );
}

#[test]
fn packaged_chart_renders_like_folder() {
    for chart in [OPERATOR_CHART, CLUSTER_CHART] {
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
