//! The configuration files of a Kubernetes instance, and the objects it begins with.

use std::{fs, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result};

use crate::k8s::{
    certs, images,
    layout::{
        API_PORT, Instance, LARGE_VOLUME_SIZE, Layout, Store, VOLUME_SIZE, VOLUMES_PER_NODE,
        node_name,
    },
    network::{Network, control_plane_port, network, node_address, node_pod_cidr},
    vendors,
};

/// The Kubernetes components in the combined binary `node`. The name under which it is run selects one.
const COMPONENTS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "kubectl",
];
/// The file that configures the admission plugins of an instance.
pub const ADMISSION_FILE: &str = "admission.json";
/// Debian's folder for CNI plugins.
pub const CNI_PLUGIN_FOLDER: &str = "/usr/lib/cni";
/// The `statfs` type of overlayfs.
const OVERLAYFS_MAGIC: u64 = 0x794c_7630;

/// Writes all files that the Kubernetes instance's processes read: programs, certificates, configuration and images.
pub fn write(layout: &Layout, instance: &Instance) -> Result<()> {
    for name in ["bin", "pki", "logs", "images", "dns"] {
        fs::create_dir_all(layout.path(name))?;
    }
    link_programs(layout, instance.store)?;
    certs::write(layout, instance.node_count)?;

    let server = format!("https://{}", control_plane_port(API_PORT));
    let admin = layout.kubeconfig();
    fs::write(&admin, kubeconfig(layout, "admin", &server)?)?;
    for component in ["kube-controller-manager", "kube-scheduler", "kube-proxy"] {
        fs::write(
            layout.kubeconfig_of(component),
            kubeconfig(layout, component, &server)?,
        )?;
    }

    fs::write(layout.path("dns/Corefile"), corefile(layout))?;
    fs::write(layout.path("resolv.conf"), resolv_conf())?;
    // The kubelets get this empty file as `resolvConf`, so that pods use only CoreDNS and external names do not
    // resolve.
    fs::write(layout.path("empty"), "")?;
    fs::write(
        layout.path("objects.yaml"),
        initial_objects(layout, instance.node_count),
    )?;

    fs::write(
        layout.path(ADMISSION_FILE),
        vendors::admission_config().to_string(),
    )?;

    let pause_image = images::pause_image(&crate::tool("pause"))?;
    pause_image.write(&layout.images_folder().join("pause.tar"))?;
    for node_number in 1..=instance.node_count {
        write_node_files(layout, instance, node_number)?;
    }
    Ok(())
}

/// The name server and search path for commands that enter the Kubernetes instance from outside.
fn resolv_conf() -> String {
    let Network {
        control_plane,
        domain,
        ..
    } = network();
    format!(
        "nameserver {control_plane}\nsearch default.svc.{domain} svc.{domain} {domain}\noptions ndots:5\n"
    )
}

/// The binary that contains all of Kubernetes, in the version that `CAIRN_KUBERNETES` selects.
pub fn kubernetes_binary() -> Result<std::path::PathBuf> {
    match std::env::var("CAIRN_KUBERNETES").as_deref() {
        Ok("oldest") => Ok(crate::tool("node-oldest")),
        Err(_) | Ok("newest") => Ok(crate::tool("node")),
        Ok(other) => anyhow::bail!("CAIRN_KUBERNETES={other}: use oldest or newest"),
    }
}

/// Fills the Kubernetes instance's `bin` folder with symbolic links to the built programs.
fn link_programs(layout: &Layout, store: Store) -> Result<()> {
    let kubernetes_binary = kubernetes_binary()?;
    let link = |target: &Path, name: &str| {
        let link_path = layout.program(name);
        symlink(target, &link_path).with_context(|| format!("no link {}", link_path.display()))
    };
    for component in COMPONENTS {
        link(&kubernetes_binary, component)?;
    }
    link(&crate::tool("dns"), "coredns")?;
    link(&crate::tool("helm"), "helm")?;
    link(&crate::tool("etcdctl"), "etcdctl")?;
    match store {
        Store::Cairn => link(&crate::programs_folder().join("cairn"), "store"),
        Store::Etcd => link(&crate::tool("etcd"), "store"),
    }
}

/// Builds a kubeconfig for `user` and `server`. It embeds the certificates, so that the file can be copied.
pub fn kubeconfig(layout: &Layout, user: &str, server: &str) -> Result<String> {
    use base64::{Engine, prelude::BASE64_STANDARD};
    let read = |name: &str, extension: &str| -> Result<String> {
        Ok(BASE64_STANDARD.encode(fs::read(layout.pki(name, extension))?))
    };
    let ca_certificate = read("ca", "crt")?;
    let certificate = read(user, "crt")?;
    let key = read(user, "key")?;
    Ok(format!(
        "apiVersion: v1
kind: Config
current-context: cairn
contexts: [{{name: cairn, context: {{cluster: cairn, user: {user}}}}}]
clusters:
- name: cairn
  cluster:
    server: {server}
    certificate-authority-data: {ca_certificate}
users:
- name: {user}
  user:
    client-certificate-data: {certificate}
    client-key-data: {key}
"
    ))
}

/// The configuration of CoreDNS. It is the Corefile of kubeadm, without an upstream name server.
fn corefile(layout: &Layout) -> String {
    let pki = |name: &str, extension: &str| layout.pki(name, extension).display().to_string();
    let certificate = pki("coredns", "crt");
    let key = pki("coredns", "key");
    let ca_certificate = pki("ca", "crt");
    let Network {
        control_plane,
        domain,
        ..
    } = network();
    let [api, ready] = [API_PORT, 8181].map(control_plane_port);
    format!(
        ".:53 {{
    errors
    bind {control_plane}
    ready {ready}
    kubernetes {domain} in-addr.arpa ip6.arpa {{
        endpoint https://{api}
        tls {certificate} {key} {ca_certificate}
        pods insecure
        ttl 30
    }}
    cache 30 {{
        disable success {domain}
        disable denial {domain}
    }}
}}
"
    )
}

/// The manifests that a Kubernetes instance starts with: the default StorageClass, its volumes, the permissions of
/// CoreDNS, and the policies of the vendors.
fn initial_objects(layout: &Layout, node_count: usize) -> String {
    let mut manifests = "apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: local
  annotations: {storageclass.kubernetes.io/is-default-class: \"true\"}
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: coredns}
rules:
- {apiGroups: [\"\"], resources: [endpoints, services, pods, namespaces], verbs: [list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: coredns}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: coredns}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: coredns}]
"
    .to_owned();

    for node_number in 1..=node_count {
        let node = node_name(node_number);
        for volume in 1..=VOLUMES_PER_NODE {
            let path = layout.volume(node_number, volume);
            // The last volume of each node is larger, for members that need more space.
            let size = if volume == VOLUMES_PER_NODE {
                LARGE_VOLUME_SIZE
            } else {
                VOLUME_SIZE
            };
            manifests.push_str(&format!(
                "---
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {node}-{volume}}}
spec:
  capacity: {{storage: {size}}}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: local
  local: {{path: {}}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
      - matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{node}]}}]
",
                path.display()
            ));
        }
    }
    for object in vendors::policies()
        .into_iter()
        .chain([vendors::critical_pods_quota("kube-system")])
    {
        manifests.push_str(&format!("---\n{object}\n"));
    }
    manifests
}

/// Creates the folders and volumes of node `node_number`, and writes the configuration of its daemons.
fn write_node_files(layout: &Layout, instance: &Instance, node_number: usize) -> Result<()> {
    let folder = layout.node(node_number);
    // `kubelet` is kubelet's root directory. `kubelet-lib` is mounted at the fixed path /var/lib/kubelet.
    for name in ["cni", "containerd", "kubelet", "kubelet-lib"] {
        fs::create_dir_all(folder.join(name))?;
    }
    for volume in 1..=VOLUMES_PER_NODE {
        fs::create_dir_all(layout.volume(node_number, volume))?;
    }

    let name = node_name(node_number);
    let server = format!("https://{}", control_plane_port(API_PORT));
    fs::write(
        layout.kubeconfig_of(&name),
        kubeconfig(layout, &name, &server)?,
    )?;
    fs::write(
        folder.join("kubelet.yaml"),
        kubelet_config(layout, instance, node_number),
    )?;
    fs::write(
        folder.join("kube-proxy.yaml"),
        kube_proxy_config(layout, node_number),
    )?;
    fs::write(
        folder.join("containerd.toml"),
        containerd_config(layout, node_number)?,
    )?;
    fs::write(
        folder.join("cni/10-cairn.conflist"),
        cni_config(node_number),
    )?;
    Ok(())
}

fn kubelet_config(layout: &Layout, instance: &Instance, node_number: usize) -> String {
    let name = node_name(node_number);
    let cgroup = instance.cgroup();
    let pki = |name: &str, extension: &str| layout.pki(name, extension).display().to_string();
    let ca_certificate = pki("ca", "crt");
    let certificate = pki(&name, "crt");
    let key = pki(&name, "key");
    let socket = layout.containerd_socket(node_number);
    let logs = layout.logs_folder().join(format!("{name}-pods"));
    let plugins = layout.node(node_number).join("plugins");
    let empty_resolv_conf = layout.path("empty");
    let Network {
        control_plane,
        domain,
        ..
    } = network();

    format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
address: 0.0.0.0
authentication:
  anonymous: {{enabled: false}}
  webhook: {{enabled: true}}
  x509: {{clientCAFile: {ca_certificate}}}
authorization: {{mode: Webhook}}
tlsCertFile: {certificate}
tlsPrivateKeyFile: {key}
cgroupDriver: cgroupfs
cgroupRoot: /{cgroup}/{name}
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
containerRuntimeEndpoint: unix://{socket}
podLogsDir: {logs}
volumePluginDir: {plugins}
clusterDomain: {domain}
clusterDNS: ['{control_plane}']
resolvConf: {empty}
seccompDefault: true
imageGCHighThresholdPercent: 100
imageGCLowThresholdPercent: 99
evictionHard: {{memory.available: 100Mi, nodefs.available: 1%, imagefs.available: 1%}}
",
        socket = socket.display(),
        logs = logs.display(),
        plugins = plugins.display(),
        empty = empty_resolv_conf.display(),
    )
}

/// The configuration of kube-proxy. The conntrack sysctls belong to the host. Zeros keep kube-proxy from changing them.
fn kube_proxy_config(layout: &Layout, node_number: usize) -> String {
    let name = node_name(node_number);
    let kubeconfig = layout.kubeconfig_of("kube-proxy");
    let pods = network().pods;
    format!(
        "apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: nftables
clientConnection: {{kubeconfig: {}}}
hostnameOverride: {name}
clusterCIDR: {pods}
detectLocalMode: ClusterCIDR
oomScoreAdj: 0
conntrack: {{maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}}
",
        kubeconfig.display()
    )
}

/// The configuration of containerd. Its runtime state is in the node's own /run, so a crash loses it as a power failure
/// does. containerd must not lower OOM scores, because even the root user needs CAP_SYS_RESOURCE for that.
fn containerd_config(layout: &Layout, node_number: usize) -> Result<String> {
    let folder = layout.node(node_number);
    let node_path = |name: &str| folder.join(name).display().to_string();
    let fs_type = rustix::fs::statfs(layout.root())?.f_type as u64;
    // An overlayfs cannot hold another overlay. On one, containerd must use "native", which copies the layers.
    let snapshotter = if fs_type == OVERLAYFS_MAGIC {
        "native"
    } else {
        "overlayfs"
    };

    Ok(format!(
        "version = 2
root = \"{root}\"
state = \"/run/containerd\"
disabled_plugins = [
  \"io.containerd.snapshotter.v1.aufs\",
  \"io.containerd.snapshotter.v1.btrfs\",
  \"io.containerd.snapshotter.v1.devmapper\",
  \"io.containerd.snapshotter.v1.zfs\",
]
[grpc]
address = \"{socket}\"
[plugins.\"io.containerd.internal.v1.opt\"]
path = \"{opt}\"
[plugins.\"io.containerd.grpc.v1.cri\"]
sandbox_image = \"cairn.test/pause:1\"
disable_apparmor = true
restrict_oom_score_adj = true
[plugins.\"io.containerd.grpc.v1.cri\".containerd]
snapshotter = \"{snapshotter}\"
default_runtime_name = \"runc\"
[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.runc]
runtime_type = \"io.containerd.runc.v2\"
[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.runc.options]
SystemdCgroup = false
[plugins.\"io.containerd.grpc.v1.cri\".cni]
bin_dir = \"{CNI_PLUGIN_FOLDER}\"
conf_dir = \"{cni_config_folder}\"
",
        root = node_path("containerd"),
        socket = layout.containerd_socket(node_number).display(),
        opt = node_path("opt"),
        cni_config_folder = node_path("cni"),
    ))
}

/// The pod network of a node. The allocated addresses are recorded in the node's own /run, so a crash releases them.
fn cni_config(node_number: usize) -> String {
    let subnet = node_pod_cidr(node_number);
    let anywhere = network().anywhere;
    format!(
        r#"{{
  "cniVersion": "0.4.0",
  "name": "cairn",
  "plugins": [
    {{
      "type": "bridge", "bridge": "pods", "isGateway": true, "ipMasq": false, "hairpinMode": true,
      "ipam": {{
        "type": "host-local", "dataDir": "/run/cni",
        "ranges": [[{{"subnet": "{subnet}"}}]],
        "routes": [{{"dst": "{anywhere}"}}]
      }}
    }},
    {{"type": "portmap", "capabilities": {{"portMappings": true}}}}
  ]
}}
"#
    )
}

/// The arguments of kube-apiserver, which keeps its objects in `etcd_urls` (comma-separated URLs) and listens at
/// `address`.
pub fn apiserver_arguments(layout: &Layout, etcd_urls: &str, address: (&str, u16)) -> Vec<String> {
    let (host, port) = address;
    let pki_flag = |flag: &str, name: &str, extension: &str| {
        format!("--{flag}={}", layout.pki(name, extension).display())
    };

    vec![
        format!("--etcd-servers={etcd_urls}"),
        format!("--bind-address={host}"),
        format!("--secure-port={port}"),
        format!("--advertise-address={}", network().control_plane),
        pki_flag("tls-cert-file", "apiserver", "crt"),
        pki_flag("tls-private-key-file", "apiserver", "key"),
        pki_flag("client-ca-file", "ca", "crt"),
        pki_flag("kubelet-client-certificate", "kubelet-client", "crt"),
        pki_flag("kubelet-client-key", "kubelet-client", "key"),
        pki_flag("kubelet-certificate-authority", "ca", "crt"),
        pki_flag("service-account-key-file", "sa", "pub"),
        pki_flag("service-account-signing-key-file", "sa", "key"),
        "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
        format!("--service-cluster-ip-range={}", network().services),
        "--kubelet-preferred-address-types=InternalIP".to_owned(),
        "--authorization-mode=Node,RBAC".to_owned(),
        "--enable-admission-plugins=NodeRestriction,OwnerReferencesPermissionEnforcement"
            .to_owned(),
        "--allow-privileged=true".to_owned(),
        // Webhooks are called at the pod's address, because no kube-proxy runs beside this server.
        "--enable-aggregator-routing=true".to_owned(),
    ]
}

/// The arguments of kube-controller-manager. It detects a failed node sooner than by default, to speed up crash tests.
pub fn controller_manager_arguments(layout: &Layout) -> Vec<String> {
    let pki_flag = |flag: &str, name: &str, extension: &str| {
        format!("--{flag}={}", layout.pki(name, extension).display())
    };
    let kubeconfig = layout.kubeconfig_of("kube-controller-manager");
    vec![
        format!("--kubeconfig={}", kubeconfig.display()),
        pki_flag("service-account-private-key-file", "sa", "key"),
        pki_flag("root-ca-file", "ca", "crt"),
        pki_flag("cluster-signing-cert-file", "ca", "crt"),
        pki_flag("cluster-signing-key-file", "ca", "key"),
        format!(
            "--flex-volume-plugin-dir={}",
            layout.path("plugins").display()
        ),
        "--use-service-account-credentials=true".to_owned(),
        "--leader-elect=false".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
        "--node-monitor-grace-period=20s".to_owned(),
    ]
}

/// The arguments of kube-scheduler.
pub fn scheduler_arguments(layout: &Layout) -> Vec<String> {
    let kubeconfig = layout.kubeconfig_of("kube-scheduler");
    vec![
        format!("--kubeconfig={}", kubeconfig.display()),
        "--leader-elect=false".to_owned(),
        "--bind-address=127.0.0.1".to_owned(),
    ]
}

/// The arguments of the single Cairn or etcd member in which kube-apiserver keeps its objects.
pub fn store_arguments(layout: &Layout) -> Vec<String> {
    vec![
        "--name=store".to_owned(),
        format!("--data-dir={}", layout.path("store").display()),
        "--listen-client-urls=http://127.0.0.1:2379".to_owned(),
        "--advertise-client-urls=http://127.0.0.1:2379".to_owned(),
        "--listen-peer-urls=http://127.0.0.1:2380".to_owned(),
        "--initial-advertise-peer-urls=http://127.0.0.1:2380".to_owned(),
        "--initial-cluster=store=http://127.0.0.1:2380".to_owned(),
    ]
}

/// The arguments of kubelet.
pub fn kubelet_arguments(layout: &Layout, node_number: usize) -> Vec<String> {
    let name = node_name(node_number);
    let folder = layout.node(node_number);
    vec![
        format!("--config={}", folder.join("kubelet.yaml").display()),
        format!("--kubeconfig={}", layout.kubeconfig_of(&name).display()),
        format!("--root-dir={}", folder.join("kubelet").display()),
        format!("--hostname-override={name}"),
        format!("--node-ip={}", node_address(node_number)),
    ]
}
