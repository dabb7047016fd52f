//! The choices and refusals of `make deploy`, with stand-ins for its tools. The shard `release` has the real ones.

use e2e::etcdctl::{Outcome, assert_success};

use super::Checkout;

/// Prints each call to the file `calls`. A call fails if it contains `$FAILS`.
const TOOL: &str = r#"
call="${0##*/} $*"
echo "$call" >> calls
case $call in
*"${FAILS:-nothing}"*) exit 1 ;;
*current-context*) echo kind-mine ;;
*--help*) echo --reset-then-reuse-values ;;
*kube-system*) [ -z "$REPLACED" ] || echo $$ ;;
*storageclasses*) echo "${CLASSES-standard (default)}" ;;
*io/arch*) echo "${NODES:-amd64 amd64}" ;;
*io/name}*) echo "$PROFILE" ;;
*io/hostname*) echo "${HOSTS:-one}" ;;
*MemTotal*) echo "${MEMORY:-4000000000}" ;;
*'image ls'*) [ -n "$LOST" ] || printf 'cairn.test/cairn%s\n' :1.2.3 :1.2.3-b0123456789ab -operator:1.2.3 -operator:1.2.3-b0123456789ab ;;
*'get deployments'*) echo "$FOREIGN" ;;
*'get pvc'*) echo "$LEFT" ;;
*ignore-not-found*) echo "${AGAIN:+by make-deploy}" ;;
*spec.backup*) echo '{"volume":{}}' ;;
*'get clusters'*) echo mine ;;
*'get pods'*) echo "${RUNNING:-1.2.3-b0123456789ab}" ;;
*.Arch*) echo amd64 ;;
*inspect*) echo sha256:0123456789abcdef ;;
*' save '*) touch "$3" ;;
esac"#;

/// Runs the script with these variables, and returns its calls too.
fn deploy(variables: &str) -> (Outcome, String) {
    let checkout = Checkout::new();
    for tool in "kubectl helm docker podman kind k3d minikube".split(' ') {
        checkout.stand_in(&format!("bin/{tool}"), TOOL);
    }
    assert_success(checkout.run(r#"echo 'version = "1.2.3"' > Cargo.toml && touch calls"#));
    let outcome = checkout.run(&format!("YES=1 {variables} .ci/deploy"));
    (outcome, assert_success(checkout.run("cat calls")))
}

#[test]
fn images_take_the_way_that_fits_the_context() {
    for (variables, expected) in [
        ("", "kind load image-archive --name mine /"),
        ("CONTEXT=k3d-a", "k3d image import --cluster a /"),
        ("SHELL_CONTEXT=other FAILS=get-contexts", "--name mine /"),
        ("CONTEXT=b PROFILE=c", "minikube --profile c image load /"),
        (
            "REGISTRY=r.test/a/",
            "push r.test/a/cairn:1.2.3-b0123456789ab",
        ),
        ("FAILS=docker", "podman build"),
        ("FAILS=buildx", "podman build"),
        (
            "CONTEXT=k3d-a FAILS='podman exec' ENGINE=podman",
            "docker exec one",
        ),
        (
            "PROFILE=c CLASSES='a (default) k8s.io/minikube-hostpath'",
            "image ls",
        ),
        ("PROFILE=c HOSTS='one two'", "ssh --node two"),
        ("NODES=arm64", "--platform linux/arm64"),
    ] {
        let (outcome, calls) = deploy(variables);
        assert_success(outcome);
        assert!(calls.contains(expected), "{variables}: {calls}");
        for call in calls.lines().filter(|call| !call.ends_with("--help")) {
            let needs_context = call.starts_with("kubectl") || call.starts_with("helm");
            assert!(!needs_context || call.contains("-context"), "{call}");
        }
    }
}

#[test]
fn refusal_comes_before_the_build() {
    for (variables, reason) in [
        ("YES=", "Nothing was changed"),
        ("CONTEXT=production", "REGISTRY="),
        ("SHELL_CONTEXT=kind-other", "make deploy CONTEXT="),
        ("CONTEXT=kind-elsewhere", "kind does not find"),
        ("REGISTRY=team", "REGISTRY is a host"),
        ("NAMESPACE=Prod", "lowercase"),
        ("CLASSES=", "no default StorageClass"),
        ("NODES='amd64 arm64'", "amd64 arm64"),
        ("FOREIGN=operator", "installed in another way"),
        ("LEFT=db-backup", "PVCs of an earlier cluster"),
        ("FAILS=Arch", "No container engine"),
        ("ENGINE=docker FAILS=buildx", "plugin buildx"),
        ("MEMORY=2147483648", "2048 MB of memory"),
        (
            "HOSTS='one two' CLASSES='a (default) k8s.io/minikube-hostpath'",
            "only on the first node",
        ),
        ("FAILS=can-i", "cluster-admin"),
        ("FAILS=dry-run", "helm refuses"),
    ] {
        let (outcome, calls) = deploy(variables);
        assert!(
            outcome.code == 1 && outcome.errors.contains(reason),
            "{outcome:?}"
        );
        assert!(!calls.contains(" build "), "{calls}");
    }
}

#[test]
fn failed_step_fails_the_run_and_ends_it() {
    for (variables, next_step) in [
        ("FAILS=build", " save "),
        ("REPLACED=1", " save "),
        ("FAILS=image-archive", "--wait"),
        ("PROFILE=c LOST=1", "--wait"),
        ("PROFILE=c HOSTS='one two' FAILS='--node two'", "--wait"),
        ("CONTEXT=k3d-a HOSTS='one two' FAILS='exec two'", "--wait"),
        ("FAILS=rollout", "--filename"),
        ("FAILS=condition=Ready", "BackupHealthy"),
        ("AGAIN=1 FAILS=condition=BackupHealthy", "get pods"),
        ("RUNNING=1.2.2", "get etcdclusters.cairn.dev db"),
    ] {
        let (outcome, calls) = deploy(variables);
        assert!(
            outcome.code != 0 && calls.contains(" build "),
            "{outcome:?}"
        );
        assert!(!calls.contains(next_step), "{variables}: {calls}");
    }
}
