//! The real kubeadm, with the commands of its page in the manual. It runs by phases, because the nodes have no systemd:
//! their kubelets run already, and are only pointed at kubeadm's API server.

use std::{fs, process::Command, time::Duration};

use e2e::{
    Kind,
    k8s::{self, Entry, Image, Kubernetes, Layout, Store},
    pages,
    process::pid_with_argument,
    program, tool,
};

const PAGE: &str = "docs/start/kubeadm.md";
/// Timeout for any step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);
const NODES: [usize; 2] = [1, 2];
const REGISTRY: &str = "cairn.test";
/// Each pair of tags names the same programs. kubeadm looks only at the tags.
const KUBERNETES_TAGS: [&str; 2] = ["v1.37.0", "v1.37.1"];
const CAIRN_TAGS: [&str; 2] = ["0.1.0", "0.2.0"];
const COMPONENTS: [&str; 3] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
];
const API_SERVER: &str = "10.99.0.11:6443";

#[test]
#[ignore = "fifteen minutes: make full SHARD=kubernetes-kubeadm"]
fn kubeadm_installs_upgrades_and_replaces_cairn() {
    let [old_cairn, new_cairn] = CAIRN_TAGS;
    let [old_kubernetes, new_kubernetes] = KUBERNETES_TAGS;
    let kubeadm = Kubeadm::prepare_nodes();

    kubeadm.configure(old_kubernetes, Some(old_cairn));
    kubeadm.init();
    kubeadm.run(
        1,
        "kubectl create configmap witness --from-literal=kept=yes",
    );
    kubeadm.join();
    kubeadm.verify("init and join", &cairn_image(old_cairn));

    kubeadm.configure(new_kubernetes, Some(new_cairn));
    kubeadm.run(1, &documented("upload-config"));
    for node in NODES {
        kubeadm.run(node, &documented("upgrade node"));
    }
    kubeadm.verify("an upgrade", &cairn_image(new_cairn));

    // Without the setting, kubeadm starts etcd on Cairn's data, and must roll back.
    kubeadm.configure(new_kubernetes, None);
    kubeadm.run(1, &documented("upload-config"));
    let upgrade = documented("upgrade node");
    let failure = kubeadm.try_run(1, &format!("{} --config upgrade.yaml", upgrade.trim()));
    let failure = failure.unwrap_err();
    assert!(failure.contains("rolled the state back"), "{failure}");
    kubeadm.verify("a rollback", &cairn_image(new_cairn));

    let etcd_image = kubeadm.etcd_image();
    for node in NODES {
        kubeadm.run(node, &documented("etcd.yaml /etc/kubernetes/\n"));
        let export = documented("cairn export").replace("ETCD-IMAGE", &etcd_image);
        kubeadm.repeat(node, &export);
        kubeadm.wait_for_member(node, &etcd_image);
    }
    kubeadm.verify("the way back to etcd", &etcd_image);

    kubeadm.configure(new_kubernetes, Some(new_cairn));
    kubeadm.run(1, &documented("upload-config"));
    for node in NODES {
        let switch = documented("image: REGISTRY");
        kubeadm.run(node, &fill_in(&switch, new_cairn));
        kubeadm.wait_for_member(node, &cairn_image(new_cairn));
    }
    kubeadm.run(1, &upgrade);
    kubeadm.verify("a switch from etcd", &cairn_image(new_cairn));
}

/// The page's shell block that contains `needle`.
fn documented(needle: &str) -> String {
    pages::block(PAGE, "sh", needle)
}

fn fill_in(text: &str, cairn_tag: &str) -> String {
    text.replace("REGISTRY", REGISTRY)
        .replace("VERSION", cairn_tag)
}

fn cairn_image(tag: &str) -> String {
    fill_in("REGISTRY/cairn/etcd:VERSION", tag)
}

/// Two nodes of an instance, which leave its control plane and form their own.
struct Kubeadm {
    k8s: Kubernetes,
    layout: Layout,
}

impl Kubeadm {
    fn prepare_nodes() -> Self {
        let k8s = Kubernetes::start(3, Store::Cairn).unwrap();
        let layout = Layout::new(k8s.folder()).unwrap();
        let kubeadm = Self { k8s, layout };
        kubeadm.configure(KUBERNETES_TAGS[0], None);
        kubeadm.load_images();

        kubeadm.k8s.crash_node(3).unwrap();
        for node in NODES {
            kubeadm.run(
                node,
                &format!(
                    "sed -i 's|server: .*|server: https://{API_SERVER}|' pki/node-{node}.kubeconfig
                    echo 'staticPodPath: /etc/kubernetes/manifests' >> nodes/{node}/kubelet.yaml
                    echo 'fileCheckFrequency: 2s' >> nodes/{node}/kubelet.yaml"
                ),
            );
            kubeadm.k8s.crash_node(node).unwrap();
            kubeadm.k8s.restart_node(node).unwrap();
            // The kubelets' certificates are from the instance's CA, so kubeadm gets that CA too.
            kubeadm.repeat(
                node,
                "mkdir -p /etc/kubernetes/pki /etc/kubernetes/manifests && cp pki/ca.* /etc/kubernetes/pki",
            );
        }
        kubeadm
    }

    fn load_images(&self) {
        let mut kubernetes = Image::new("cairn.test/kubernetes", "1", 0);
        kubernetes.add_program("/bin/node", &tool("node")).unwrap();
        let mut names = Vec::new();
        for component in COMPONENTS {
            kubernetes.add(&format!("/bin/{component}"), Entry::Link("node".to_owned()));
            names.extend(KUBERNETES_TAGS.map(|tag| format!("{REGISTRY}/{component}:{tag}")));
        }
        let mut etcd = Image::new("cairn.test/stock-etcd", "1", 0);
        etcd.add_program("/bin/etcd", &tool("etcd")).unwrap();
        etcd.add_program("/bin/etcdctl", &tool("etcdctl")).unwrap();
        let cairn = k8s::cairn_image(&program(Kind::Cairn)).unwrap();

        for (image, names) in [
            (kubernetes, names),
            (etcd, vec![self.etcd_image()]),
            (cairn, CAIRN_TAGS.map(cairn_image).to_vec()),
        ] {
            let loaded = self.k8s.load_image(&image).unwrap();
            for node in NODES {
                let ctr = format!("ctr --address nodes/{node}/containerd.sock --namespace k8s.io");
                self.run(
                    node,
                    &format!("{ctr} images tag {loaded} {}", names.join(" ")),
                );
            }
        }
    }

    /// The image that kubeadm uses without the page's setting.
    fn etcd_image(&self) -> String {
        let images = self.run(
            1,
            "kubeadm config images list --config kubeadm.yaml | grep /etcd:",
        );
        images.trim().to_owned()
    }

    /// Writes the files of all commands. `cairn_tag` adds the page's setting.
    fn configure(&self, kubernetes_tag: &str, cairn_tag: Option<&str>) {
        let setting = cairn_tag.map(|tag| fill_in(&pages::yaml(PAGE, "imageTag"), tag));
        let setting = setting.unwrap_or_default();
        let kind = "apiVersion: kubeadm.k8s.io/v1beta4\nkind:";
        let registration = |node| {
            let socket = self.layout.containerd_socket(node);
            format!(
                "nodeRegistration: {{criSocket: 'unix://{}'}}",
                socket.display()
            )
        };
        let init = format!(
            "{kind} InitConfiguration
{}
---
{kind} ClusterConfiguration
kubernetesVersion: {kubernetes_tag}
controlPlaneEndpoint: {API_SERVER}
imageRepository: {REGISTRY}
{setting}",
            registration(1)
        );
        let join = format!(
            "{kind} JoinConfiguration
{}
controlPlane: {{}}
discovery: {{file: {{kubeConfigPath: /etc/kubernetes/admin.conf}}}}",
            registration(2)
        );
        let upgrade = format!("{kind} UpgradeConfiguration\ntimeouts: {{upgradeManifests: 1m}}");
        for (name, text) in [("kubeadm", init), ("join", join), ("upgrade", upgrade)] {
            fs::write(self.layout.path(&format!("{name}.yaml")), text).unwrap();
        }
    }

    fn init(&self) {
        for phase in [
            "certs all",
            "kubeconfig all",
            "etcd local",
            "control-plane all",
            "kubelet-start",
            "upload-config all",
            "bootstrap-token",
        ] {
            // The last two phases fail until the API server has started.
            self.repeat(
                1,
                &format!("kubeadm init phase {phase} --config kubeadm.yaml"),
            );
        }
    }

    /// The certificates are distributed by hand, as kubeadm's manual describes.
    fn join(&self) {
        let shared = "admin.conf pki/sa.key pki/sa.pub pki/front-proxy-ca.crt pki/front-proxy-ca.key \
            pki/etcd/ca.crt pki/etcd/ca.key";
        self.run(
            1,
            &format!("tar -cf shared.tar -C /etc/kubernetes {shared}"),
        );
        self.run(2, "tar -xf shared.tar -C /etc/kubernetes");
        self.run(2, "cp pki/node-2.kubeconfig /etc/kubernetes/kubelet.conf");
        for phase in ["control-plane-prepare all", "etcd-join"] {
            self.run(2, &format!("kubeadm join phase {phase} --config join.yaml"));
        }
    }

    fn wait_for_member(&self, node: usize, image: &str) {
        let state = "{.spec.containers[0].image} {.status.containerStatuses[0].ready}";
        let get = format!("kubectl -n kube-system get pod etcd-node-{node} -o 'jsonpath={state}'");
        self.repeat(node, &format!("{get} | grep -x '{image} true'"));
    }

    /// Both members run `image`, vote, and serve the object from the beginning to their own API server.
    fn verify(&self, step: &str, image: &str) {
        let pki = "/etc/kubernetes/pki/etcd";
        for node in NODES {
            self.wait_for_member(node, image);
            let server = format!("--server https://10.99.0.1{node}:6443");
            self.repeat(
                node,
                &format!("kubectl {server} get configmap witness -o yaml | grep 'kept: .yes'"),
            );
            let members = self.repeat(
                node,
                &format!(
                    "kubectl -n kube-system exec etcd-node-{node} -- etcdctl member list \
                     --cacert {pki}/ca.crt --cert {pki}/peer.crt --key {pki}/peer.key"
                ),
            );
            assert_eq!(members.matches(", false").count(), NODES.len(), "{members}");
        }
        println!("{step}: both members run {image}");
    }

    /// Runs a shell script on a node, in the instance's folder. Returns its output, or its errors too.
    fn try_run(&self, node: usize, script: &str) -> Result<String, String> {
        let config = self.layout.node(node).join("containerd.toml");
        let containerd = pid_with_argument(&config.to_string_lossy()).ok_or("the node is down")?;
        let [folder, programs] =
            [self.layout.root(), &self.layout.path("bin")].map(|path| path.display().to_string());
        let [cairn, kubeadm] =
            [program(Kind::Cairn), tool("kubeadm")].map(|path| path.display().to_string());
        let output = Command::new("nsenter")
            .arg(format!("--target={containerd}"))
            .args(["--net", "--mount", "--uts", "--pid", "sh", "-ec"])
            .arg(format!(
                "cd '{folder}'; export HOME=$PWD KUBECONFIG=/etc/kubernetes/admin.conf PATH='{programs}':$PATH
                cairn() {{ '{cairn}' \"$@\"; }}; kubeadm() {{ '{kubeadm}' \"$@\"; }}
                {script}"
            ))
            .output()
            .unwrap();
        let [stdout, stderr] = [&output.stdout, &output.stderr]
            .map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        if output.status.success() {
            Ok(stdout)
        } else {
            Err(stdout + &stderr)
        }
    }

    fn run(&self, node: usize, script: &str) -> String {
        let result = self.try_run(node, script);
        result.unwrap_or_else(|output| panic!("node {node}: {script}\n{output}"))
    }

    /// Runs the script until it succeeds.
    fn repeat(&self, node: usize, script: &str) -> String {
        let mut last_output = String::new();
        let result = self.k8s.wait_for(script, TIMEOUT, || {
            let result = self.try_run(node, script);
            Ok(result.map_err(|output| last_output = output).ok())
        });
        result.unwrap_or_else(|error| panic!("node {node}: {error}\n{last_output}"))
    }
}
