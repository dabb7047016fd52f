//! The recipe of `docs/kubernetes/tls.md` with cert-manager's controllers.

use e2e::{pages, tool};

use crate::kubernetes::operator::{Fixture, TIMEOUT, cluster_yaml};

#[test]
#[ignore = "three minutes: make full SHARD=operator-gitops"]
fn renewals_restart_no_member_and_refuse_no_client() {
    let fixture = Fixture::start_for_gitops(1);
    let crds = tool("cert-manager-sources").join("deploy/crds");
    fixture
        .k8s
        .kubectl_ok(&["create", "--filename", crds.to_str().unwrap()])
        .unwrap();
    fixture.kubectl("wait crd --all --for=condition=Established");
    let _controllers = fixture.start_controller("cert-manager", &[]);

    // As from Git: the cluster is there before its Secrets.
    let spec = pages::yaml("docs/kubernetes/tls.md", "serverSecretRef");
    let cluster = cluster_yaml("db", spec.strip_prefix("spec:").unwrap());
    let recipe = pages::yaml("docs/kubernetes/tls.md", "kind: Issuer");
    fixture
        .flux("apply", &format!("{cluster}---\n{recipe}"))
        .unwrap();
    fixture.wait_ready_members("db", 3);
    let (load, pods) = (fixture.start_load("db"), fixture.pods("db"));

    let first_flags = fixture.prepare_etcdctl_flags("db").join(" ");
    let expiry = fixture.status("db")["tls"]["notAfter"].clone();
    for (name, hours) in [
        ("ca", 90_000),
        ("peer-issuer", 90_000),
        ("server", 3000),
        ("root", 3000),
        ("peer", 3000),
    ] {
        fixture.kubectl(&format!(r#"patch certificate db-{name} --type=merge --patch={{"spec":{{"duration":"{hours}h"}}}}"#));
        fixture.kubectl(&format!(
            "wait certificate/db-{name} --for=jsonpath={{.status.revision}}=2 --timeout=2m"
        ));
    }
    fixture.wait_status("db", "new certificates", 2 * TIMEOUT, |status| {
        status["tls"]["notAfter"].as_str().map(|time| &time[..7])
            > expiry.as_str().map(|time| &time[..7])
    });
    fixture.wait_condition("db", "TLSReady", "True");
    fixture.assert_not_restarted(&pods);
    load.stop_and_verify("cert-manager renews all certificates");

    // New connections, with the first files and with the renewed ones.
    fixture.shell(&format!("etcdctl {first_flags} put old yes"));
    fixture.etcdctl("db", &["put", "new", "yes"]);
}
