//! The operator on a real Kubernetes. `story` goes from `helm install` to `helm uninstall` in CI. Slow and rare
//! scenarios are in `nodes`, `quorum`, `settings`, `upgrade` and `users`, which `make operator-e2e` runs.
//!
//! Starting a Kubernetes costs half a minute and two cores, so each module is one test with many steps. Each step is a
//! method of `Fixture` that performs a user action and checks the result. Commands from the documentation run exactly
//! as they are written there (`Fixture::run_doc_command`).

mod backups;
mod gitops;
mod load;
mod migration;
mod nodes;
mod platform;
mod plugin;
mod quorum;
mod release;
mod settings;
mod sizing;
mod standby;
mod story;
mod tenants;
mod typed;
mod upgrade;
mod users;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use e2e::{
    k8s::{self, Kubernetes, Store},
    programs_folder, tool,
};
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for any successful step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);
/// The user's namespace, as the documentation names it. Pod security "restricted" is enforced there.
const NS: &str = "prod";
/// The pod with busybox and etcdctl.
const TOOLS_POD: &str = "tools";
/// The kubectl flag for the operator's namespace.
const OPERATOR_NAMESPACE_FLAG: &str = "--namespace=cairn-system";
/// The kubectl flag that selects the operator's pods.
const OPERATOR_SELECTOR_FLAG: &str = "--selector=app.kubernetes.io/name=cairn-operator";
/// The chart's path, as in the documentation.
const OPERATOR_CHART: &str = "charts/cairn-operator";
/// The name of the CustomResourceDefinition for EtcdCluster.
const CRD: &str = "etcdclusters.cairn.dev";
/// The CRD's annotation with its schema generation.
const SCHEMA_ANNOTATION: &str = "cairn.dev/schema";

/// A running Kubernetes, on which the steps of one test act.
struct Fixture {
    k8s: Kubernetes,
    /// The versions of the client Secrets that were copied into the tools pod, by cluster.
    copied_secret_versions: RefCell<BTreeMap<String, String>>,
    /// The working directory for commands from the documentation.
    work_dir: TempDir,
}

impl Fixture {
    fn start() -> Self {
        Self::start_with_nodes(3)
    }

    fn start_with_nodes(nodes: usize) -> Self {
        Self {
            k8s: Kubernetes::start(nodes, Store::from_env().unwrap()).unwrap(),
            copied_secret_versions: RefCell::default(),
            work_dir: typed::create_work_dir(),
        }
    }

    /// Installs the operator with the chart's defaults, and creates the tools pod.
    fn install_operator(&self) {
        let (extra_helm_flags, extra_pod_spec) = (&[], "");
        self.install_operator_with(extra_helm_flags, extra_pod_spec);
    }

    /// Installs the operator with extra helm flags, and creates the tools pod with extra spec fields.
    fn install_operator_with(&self, helm_flags: &[&str], extra_pod_spec: &str) {
        let bin = programs_folder();
        let programs = ["cairn", "cairn-operator"].map(|program| bin.join(program));
        let [server, operator] = &programs;
        self.install_from(
            OPERATOR_CHART,
            env!("CARGO_PKG_VERSION"),
            [server, operator],
            helm_flags,
            extra_pod_spec,
        );
    }

    /// Installs the operator from `chart`, and creates the tools pod. `programs` are the server and the operator, from
    /// which the images of `version` are built.
    fn install_from(
        &self,
        chart: &str,
        version: &str,
        programs: [&Path; 2],
        helm_flags: &[&str],
        extra_pod_spec: &str,
    ) {
        let k8s = &self.k8s;
        let [server, operator] = programs;
        k8s.load_image(&k8s::cairn_image(server).unwrap().with_tag(version))
            .unwrap();
        k8s.load_image(&k8s::operator_image(operator).unwrap().with_tag(version))
            .unwrap();

        let flags: String = helm_flags.iter().map(|flag| format!(" '{flag}'")).collect();
        let replacements: [(&str, &str); 3] = [
            (OPERATOR_CHART, chart),
            ("REGISTRY", "cairn.test"),
            (
                "--wait",
                &format!("--wait --timeout=4m --set=replicas=2{flags}"),
            ),
        ];
        self.run_doc_command(
            "docs/start/kubernetes.md",
            "helm install cairn-operator",
            &replacements,
        );

        k8s.kubectl_ok(&["create", "namespace", NS]).unwrap();
        self.create_tools_pod(extra_pod_spec);
    }

    /// Restricts the user's namespace, and creates in it the pod from which the tests run etcdctl.
    fn create_tools_pod(&self, extra_pod_spec: &str) {
        let k8s = &self.k8s;
        let tools_image = k8s
            .load_image(&k8s::tools_image(&tool("etcdctl")).unwrap())
            .unwrap();
        let enforce = "pod-security.kubernetes.io/enforce=restricted";
        k8s.kubectl_ok(&["label", "namespace", NS, enforce])
            .unwrap();
        k8s.apply(&tools_pod(&tools_image, extra_pod_spec)).unwrap();
        k8s.wait_for_ready_pod(NS, TOOLS_POD, TIMEOUT).unwrap();
    }

    fn try_apply(&self, yaml: &str) -> Result<(), String> {
        self.k8s.apply(yaml).map_err(|error| format!("{error:#}"))
    }

    /// The EtcdCluster with this name, as JSON.
    fn cluster_object(&self, name: &str) -> Value {
        self.k8s.get(&["etcd", name, "--namespace", NS]).unwrap()
    }

    fn status(&self, name: &str) -> Value {
        self.cluster_object(name)["status"].clone()
    }

    /// Applies a merge patch to the EtcdCluster with this name.
    fn patch(&self, name: &str, patch: &str) {
        self.k8s
            .kubectl_ok(&[
                "patch",
                "etcd",
                name,
                "--namespace",
                NS,
                "--type=merge",
                "--patch",
                patch,
            ])
            .unwrap();
    }

    fn annotate(&self, name: &str, annotation: &str) {
        self.k8s
            .kubectl_ok(&["annotate", "etcd", name, "--namespace", NS, annotation])
            .unwrap();
    }

    /// Waits until a change to or from TLS reaches `stage`. An empty stage means that the change is complete.
    fn wait_tls(&self, name: &str, enabled: bool, stage: &str) {
        let what = format!("status.tls.change={stage}");
        self.wait_status(name, &what, 2 * TIMEOUT, |status| {
            let tls = &status["tls"];
            tls["enabled"] == enabled && text(&tls["change"]) == stage
        });
    }

    /// Waits until a cluster's status satisfies `condition`. On timeout, prints the status and the operator's log.
    fn wait_status(
        &self,
        name: &str,
        what: &str,
        limit: Duration,
        condition: impl Fn(&Value) -> bool,
    ) {
        let what = format!("{name}: {what}");
        let poll = || Ok(condition(&self.status(name)).then_some(()));
        let found = self.k8s.wait_for(&what, limit, poll);
        found.unwrap_or_else(|error| {
            panic!("{error:#}\n{}\n{}", self.status(name), self.operator_log())
        });
    }

    /// Waits until the condition of type `kind` has the status `value` for the cluster's newest generation. Returns the
    /// condition's message.
    fn wait_condition(&self, name: &str, kind: &str, value: &str) -> String {
        let what = format!("{name}: {kind}={value}");
        let mut last_object = Value::Null;
        self.k8s
            .wait_for(&what, TIMEOUT, || {
                last_object = self.cluster_object(name);
                let generation = &last_object["metadata"]["generation"];
                let conditions = last_object["status"]["conditions"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                Ok(conditions
                    .iter()
                    .find(|condition| {
                        condition["type"] == kind
                            && condition["status"] == value
                            && condition["observedGeneration"] == *generation
                    })
                    .map(|condition| text(&condition["message"])))
            })
            .unwrap_or_else(|error| {
                panic!(
                    "{error:#}\n{}\n{}",
                    last_object["status"],
                    self.operator_log()
                )
            })
    }

    /// Waits until the cluster is Ready, and asserts that it has this many members, all of them ready.
    fn wait_ready_members(&self, name: &str, members: i64) {
        self.wait_condition(name, "Ready", "True");
        let status = self.status(name);
        assert_eq!(status["readyReplicas"], members, "{status}");
        assert_eq!(status["ready"], format!("{members}/{members}"), "{status}");
    }

    fn operator_log(&self) -> String {
        let log = self.k8s.kubectl(&[
            "logs",
            OPERATOR_NAMESPACE_FLAG,
            OPERATOR_SELECTOR_FLAG,
            "--tail=40",
        ]);
        log.map(|log| log.stdout).unwrap_or_default()
    }

    /// The operator's pods that are not terminating, by name. Excludes the pod of its helm test.
    fn operator_pods(&self) -> BTreeMap<String, Value> {
        let selector = format!("{OPERATOR_SELECTOR_FLAG},app.kubernetes.io/component=operator");
        self.live_pods(&[OPERATOR_NAMESPACE_FLAG, &selector])
    }

    fn operator_metrics(&self, pod: &str) -> String {
        // A new operator can take the Lease before the kubelet reports the address of its pod.
        let address = self
            .k8s
            .wait_for("the address of the operator", TIMEOUT, || {
                let pod = self.k8s.get(&["pod", pod, OPERATOR_NAMESPACE_FLAG])?;
                Ok(pod["status"]["podIP"].as_str().map(str::to_owned))
            })
            .unwrap();
        self.shell(&format!("wget -q -O - http://{address}:8080/metrics"))
    }

    /// Sets the schema generation that the installed CRD claims to have.
    fn set_crd_schema_generation(&self, schema: &str) {
        let annotation = format!("{SCHEMA_ANNOTATION}={schema}");
        self.k8s
            .kubectl_ok(&["annotate", "crd", CRD, "--overwrite", &annotation])
            .unwrap();
    }

    /// The number of PVCs that are labelled with this cluster UID.
    fn count_pvcs(&self, uid: &str) -> usize {
        let selector = format!("cairn.dev/cluster-uid={uid}");
        self.k8s
            .get(&["pvc", "--namespace", NS, "--selector", &selector])
            .unwrap()["items"]
            .as_array()
            .unwrap()
            .len()
    }

    /// The members' pods that are not terminating, by name.
    fn pods(&self, cluster: &str) -> BTreeMap<String, Value> {
        let selector = format!("cairn.dev/cluster={cluster},app.kubernetes.io/component=member");
        self.live_pods(&["--namespace", NS, "--selector", &selector])
    }

    /// Asserts that no pod of `db` was recreated, and no container restarted, since `before` was listed.
    fn assert_not_restarted(&self, before: &BTreeMap<String, Value>) {
        let restarts = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"].clone();
        for (name, current) in self.pods("db") {
            let earlier = &before[&name];
            let is_unchanged =
                uid(&current) == uid(earlier) && restarts(&current) == restarts(earlier);
            assert!(is_unchanged, "{name} was restarted");
        }
    }

    /// The selected pods that are not terminating, by name.
    fn live_pods(&self, selector_args: &[&str]) -> BTreeMap<String, Value> {
        let pods = self.k8s.get(&[&["pods"], selector_args].concat()).unwrap();
        pods["items"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null())
            .map(|pod| (text(&pod["metadata"]["name"]), pod.clone()))
            .collect()
    }

    fn wait_no_pods(&self, cluster: &str) {
        let selector = format!("cairn.dev/cluster={cluster},app.kubernetes.io/component=member");
        self.k8s
            .wait_for("the pods to go", TIMEOUT, || {
                let pods = self
                    .k8s
                    .get(&["pods", "--namespace", NS, "--selector", &selector])?;
                Ok(pods["items"]
                    .as_array()
                    .is_some_and(Vec::is_empty)
                    .then_some(()))
            })
            .unwrap();
    }

    /// The name of a member that votes and is not the leader.
    fn any_follower(&self, cluster: &str) -> String {
        let status = self.status(cluster);
        let members = status["members"].as_array().unwrap().iter();
        let mut followers = members.filter(|member| member["role"] == "Voter");
        text(&followers.next().unwrap()["name"])
    }

    /// The member IDs, from the first column of `etcdctl member list`.
    fn member_ids(&self, cluster: &str) -> BTreeSet<String> {
        self.etcdctl(cluster, &["member", "list"])
            .lines()
            .map(|line| line.split(',').next().unwrap().to_owned())
            .collect()
    }

    /// The host path of the volume behind a PVC. A member's data PVC has the name of the member.
    fn volume_path(&self, member: &str) -> String {
        let pvc = self.k8s.get(&["pvc", member, "--namespace", NS]).unwrap();
        let volume = text(&pvc["spec"]["volumeName"]);
        let volume = self.k8s.get(&["pv", &volume]).unwrap();
        text(&volume["spec"]["local"]["path"])
    }

    /// Restarts a member by deleting the only pod of its StatefulSet.
    fn restart_member(&self, member: &str) {
        let pod = format!("{member}-0");
        self.k8s
            .kubectl_ok(&["delete", "pod", &pod, "--namespace", NS])
            .unwrap();
    }

    /// Waits until a member of a three-member cluster is replaced.
    fn wait_replaced(&self, cluster: &str, member: &str) {
        let pod = format!("{member}-0");
        self.k8s
            .wait_for("another member", TIMEOUT, || {
                Ok((!self.pods(cluster).contains_key(&pod)).then_some(()))
            })
            .unwrap();
        self.wait_ready_members(cluster, 3);
    }

    /// The client Secret; `None` if the cluster has no TLS.
    fn client_secret(&self, cluster: &str) -> Option<Value> {
        let object = self.cluster_object(cluster);
        let name = match object["spec"]["tls"]["client"]["operatorClientSecretRef"]["name"].as_str()
        {
            Some(external) => external.to_owned(),
            None => format!("{cluster}-client-tls"),
        };
        let has_tls = object["status"]["tls"]["enabled"] == true;
        has_tls.then(|| self.k8s.get(&["secret", &name, "--namespace", NS]).unwrap())
    }

    /// Copies the current client files into the tools pod, and returns the etcdctl flags that use them.
    fn prepare_etcdctl_flags(&self, cluster: &str) -> Vec<String> {
        let service = format!("{cluster}-client.{NS}.svc:2379");
        let Some(secret) = self.client_secret(cluster) else {
            return vec![format!("--endpoints=http://{service}")];
        };
        let version = text(&secret["metadata"]["resourceVersion"]);
        // Copy the files only if the Secret has changed since the last copy.
        if self.copied_secret_versions.borrow().get(cluster) != Some(&version) {
            let write_commands: Vec<String> = secret["data"]
                .as_object()
                .unwrap()
                .iter()
                .map(|(file, data)| format!("echo {} | base64 -d > {cluster}/{file}", text(data)))
                .collect();
            self.shell(&format!(
                "cd /tmp; mkdir -p {cluster}; {}",
                write_commands.join("; ")
            ));
            self.copied_secret_versions
                .borrow_mut()
                .insert(cluster.to_owned(), version);
        }
        vec![
            format!("--endpoints=https://{service}"),
            format!("--cacert=/tmp/{cluster}/ca.crt"),
            format!("--cert=/tmp/{cluster}/tls.crt"),
            format!("--key=/tmp/{cluster}/tls.key"),
        ]
    }

    /// Runs etcdctl in the tools pod, through the client Service. Retries until it succeeds, because a connection may
    /// reach a pod that was just deleted.
    fn etcdctl(&self, cluster: &str, arguments: &[&str]) -> String {
        let flags = self.prepare_etcdctl_flags(cluster);
        let mut command = vec!["exec", "--namespace", NS, TOOLS_POD, "--", "etcdctl"];
        command.extend(flags.iter().map(String::as_str));
        command.push("--command-timeout=20s");
        command.extend(arguments);
        let mut last_error = String::new();
        self.k8s
            .wait_for(&format!("etcdctl {arguments:?}"), TIMEOUT, || {
                let output = self.k8s.kubectl(&command)?;
                last_error.clone_from(&output.stderr);
                Ok(output.success.then_some(output.stdout))
            })
            .unwrap_or_else(|error| panic!("{error:#}: {last_error}"))
    }

    /// Runs a shell script in the tools pod, and returns its output. The script must succeed.
    fn shell(&self, script: &str) -> String {
        self.k8s
            .kubectl_ok(&[
                "exec",
                "--namespace",
                NS,
                TOOLS_POD,
                "--",
                "sh",
                "-c",
                script,
            ])
            .unwrap()
    }
}

fn cluster_yaml(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: cairn.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: {name}\n  \
         namespace: {NS}\nspec: {spec}\n"
    )
}

fn tools_pod(image: &str, extra_spec: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {TOOLS_POD}, namespace: {NS}}}
spec:
  terminationGracePeriodSeconds: 0
  {extra_spec}
  securityContext: {{runAsNonRoot: true, runAsUser: 65532, seccompProfile: {{type: RuntimeDefault}}}}
  containers:
  - name: tools
    image: {image}
    command: [sleep, '86400']
    securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
    volumeMounts: [{{name: tmp, mountPath: /tmp}}]
  volumes: [{{name: tmp, emptyDir: {{}}}}]
"
    )
}

/// The string in a JSON value, or an empty string if the value is not a string.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn uid(object: &Value) -> String {
    text(&object["metadata"]["uid"])
}
