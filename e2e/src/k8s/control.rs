//! The control plane: PID 1 of the Kubernetes instance's Linux namespaces, and the parent of its nodes. When it exits,
//! the kernel kills them all.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::k8s::{
    config,
    layout::{API_PORT, Instance, Layout, bridge_link, node_mac, node_name},
    machine,
    network::{control_plane_port, network, node_address, node_pod_cidr},
    process::{self, Daemons, POLL_INTERVAL, command, run},
};

/// Timeout for one startup step on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for the init process of a node to appear.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the readiness check of CoreDNS.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// The MAC address of the bridge, which would otherwise change with its links.
const BRIDGE_MAC: &str = "02:00:0a:63:00:01";

/// The state of the control plane's init process.
struct ControlPlane {
    layout: Layout,
    instance: Instance,
    daemons: Daemons,
    /// The PID of each running node's init process, by node number.
    node_init_pids: BTreeMap<usize, u32>,
    began: Instant,
}

/// Runs the Kubernetes instance in `root` until one of its components exits unexpectedly.
pub fn run_control_plane(root: &Path) -> Result<()> {
    let layout = Layout::new(root)?;
    let mut control = ControlPlane {
        instance: layout.instance()?,
        daemons: Daemons::new(layout.logs_folder()),
        node_init_pids: BTreeMap::new(),
        began: Instant::now(),
        layout,
    };
    control.start()?;
    loop {
        control.reconcile_processes()?;
        thread::sleep(POLL_INTERVAL);
    }
}

impl ControlPlane {
    /// Starts the components in order, and waits for each. Marker files report the progress to other processes.
    fn start(&mut self) -> Result<()> {
        machine::isolate_as_machine(&self.layout, "control")?;
        self.create_bridge()?;

        self.spawn("store", config::store_arguments(&self.layout))?;
        self.reconcile_processes()?;
        self.wait_for_step("the store", |_| Ok(is_listening("127.0.0.1:2379")))?;

        let any_address = ("0.0.0.0", API_PORT);
        let mut apiserver_arguments =
            config::apiserver_arguments(&self.layout, "http://127.0.0.1:2379", any_address);
        let admission = self.layout.path(config::ADMISSION_FILE);
        apiserver_arguments.push(format!(
            "--admission-control-config-file={}",
            admission.display()
        ));
        self.spawn("kube-apiserver", apiserver_arguments)?;
        self.wait_for_step("kube-apiserver", |control| {
            // kubectl is expensive, so run it only once the port is open.
            let is_port_open = is_listening("127.0.0.1:6443");
            Ok(is_port_open && control.kubectl(&["get", "--raw=/readyz"]).is_ok())
        })?;
        fs::write(self.layout.api_ready_marker(), "")?;

        self.start_controllers()?;
        self.wait_for_step("all nodes", Self::are_nodes_ready)?;
        self.wait_for_step("the first service account", |control| {
            Ok(control
                .kubectl(&["get", "serviceaccount", "default"])
                .is_ok())
        })?;
        self.wait_for_step("CoreDNS", |_| Ok(is_dns_ready()))?;
        fs::write(self.layout.ready_marker(), "")?;
        Ok(())
    }

    /// Starts the components that need kube-apiserver: the controllers, the scheduler, CoreDNS and the volume recycler.
    fn start_controllers(&mut self) -> Result<()> {
        let manager = config::controller_manager_arguments(&self.layout);
        self.spawn("kube-controller-manager", manager)?;
        self.spawn("kube-scheduler", config::scheduler_arguments(&self.layout))?;
        // Create the StorageClass, its volumes, and the permissions that CoreDNS needs to start.
        let objects = self.layout.path("objects.yaml").display().to_string();
        self.kubectl(&["create", "--filename", &objects])?;
        let corefile = self.layout.path("dns/Corefile").display().to_string();
        self.spawn("coredns", vec!["-conf".to_owned(), corefile])?;
        let mut recycle = command(std::env::current_exe()?);
        recycle.arg("recycle").arg("--dir").arg(self.layout.root());
        self.daemons.spawn("recycle", recycle)?;
        Ok(())
    }

    /// Creates the bridge `cl0` between the nodes, and the routes to their pods. It has no link to the host's network.
    fn create_bridge(&self) -> Result<()> {
        run(
            "ip",
            &[
                "link", "add", "cl0", "address", BRIDGE_MAC, "type", "bridge",
            ],
        )?;
        let address = format!("{}/{}", network().control_plane, network().prefix_length);
        run("ip", &["addr", "add", &address, "dev", "cl0"])?;
        run("ip", &["link", "set", "cl0", "up"])?;
        // Some components require a default route, although no traffic may leave.
        run(
            "ip",
            &["route", "add", "default", "via", network().blackhole],
        )?;
        for number in 1..=self.instance.node_count {
            let pod_cidr = node_pod_cidr(number);
            let node = node_address(number);
            run("ip", &["route", "add", &pod_cidr, "via", &node])?;
        }
        Ok(())
    }

    fn spawn(&mut self, name: &str, arguments: Vec<String>) -> Result<()> {
        let mut program = command(self.layout.program(name));
        program.args(arguments);
        self.daemons.spawn(name, program)?;
        Ok(())
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let kubeconfig = format!("--kubeconfig={}", self.layout.kubeconfig().display());
        let cache = format!(
            "--cache-dir={}",
            self.layout.path("kubectl-cache").display()
        );
        let program = self.layout.program("kubectl").display().to_string();
        run(
            &program,
            &[&[kubeconfig.as_str(), &cache], arguments].concat(),
        )
    }

    /// Waits for a startup step, and reports when it is done.
    fn wait_for_step(&mut self, what: &str, is_done: impl Fn(&Self) -> Result<bool>) -> Result<()> {
        process::wait_for(what, START_TIMEOUT, || {
            self.reconcile_processes()?;
            Ok(is_done(self)?.then_some(()))
        })?;
        println!("{:6.1} s  {what}", self.began.elapsed().as_secs_f32());
        Ok(())
    }

    fn are_nodes_ready(&self) -> Result<bool> {
        let ready_status_query =
            "jsonpath={.items[*].status.conditions[?(@.type==\"Ready\")].status}";
        let states = self.kubectl(&["get", "nodes", "--output", ready_status_query])?;
        let ready = states.split_whitespace().filter(|&state| state == "True");
        Ok(ready.count() == self.instance.node_count)
    }

    /// Checks which processes exited, and starts or stops nodes as requested.
    fn reconcile_processes(&mut self) -> Result<()> {
        for exited in self.daemons.reap()? {
            let node =
                (1..=self.instance.node_count).find(|&number| node_name(number) == exited.name);
            match node {
                // A node that was requested to go down may exit. Any other exit is a failure of the instance.
                Some(number) if self.layout.node_down_marker(number).exists() => {
                    self.node_init_pids.remove(&number);
                    // The route for Services may have led through this node.
                    self.route_services()?;
                    fs::remove_file(self.layout.node_running_marker(number))?;
                }
                _ => return Err(self.daemons.exit_error(&exited)),
            }
        }

        for number in 1..=self.instance.node_count {
            let should_be_down = self.layout.node_down_marker(number).exists();
            match (should_be_down, self.node_init_pids.get(&number)) {
                // This kills all processes of the node at once. Only its disk remains.
                (true, Some(&init_pid)) => process::kill(init_pid),
                // The node should be up, but is not running.
                (false, None) => self.start_node(number)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn start_node(&mut self, number: usize) -> Result<()> {
        let mut unshare = self_in_new_namespaces()?;
        unshare.args(["node", "--number", &number.to_string(), "--dir"]);
        unshare.arg(self.layout.root());
        let unshare_pid = self.daemons.spawn(&node_name(number), unshare)?;
        let init_pid = process::wait_for("a node's first process", NODE_TIMEOUT, || {
            Ok(process::children(unshare_pid).first().copied())
        })?;

        self.connect_to_bridge(number, init_pid)?;
        self.node_init_pids.insert(number, init_pid);
        fs::write(self.layout.node_running_marker(number), "")?;
        self.route_services()
    }

    /// Gives a node its link to the bridge.
    fn connect_to_bridge(&self, number: usize, init_pid: u32) -> Result<()> {
        let name = bridge_link(number);
        let mac_address = node_mac(number);
        let init_pid = init_pid.to_string();
        // The kernel may not have removed the link of a crashed node yet.
        let _ = run("ip", &["link", "del", &name]);
        let add_veth_pair = ["link", "add", &name, "type", "veth", "peer", "name", "eth0"];
        run(
            "ip",
            &[
                &add_veth_pair[..],
                &["address", &mac_address, "netns", &init_pid],
            ]
            .concat(),
        )?;
        run("ip", &["link", "set", &name, "master", "cl0", "up"])?;
        Ok(())
    }

    /// Routes the control plane's traffic for Services through the first running node. That node's kube-proxy
    /// masquerades traffic that does not come from a pod, so the responses return through the same node.
    fn route_services(&self) -> Result<()> {
        if let Some((&number, _)) = self.node_init_pids.first_key_value() {
            let node = node_address(number);
            run(
                "ip",
                &["route", "replace", network().services, "via", &node],
            )?;
        }
        Ok(())
    }
}

/// Builds a command that runs this program in new Linux namespaces. Their processes die with their init process, which
/// dies with `unshare`.
pub fn self_in_new_namespaces() -> Result<Command> {
    let program = std::env::current_exe().context("where is this program?")?;
    if !program.exists() {
        bail!(
            "{} was replaced while it ran; start again",
            program.display()
        );
    }
    let mut setpriv = command("setpriv");
    // Without the parent death signal, `setpriv` would keep running after its parent is killed.
    setpriv.args(["--pdeathsig", "KILL", "unshare"]);
    setpriv.args(["--net", "--mount", "--pid", "--ipc", "--uts", "--fork"]);
    setpriv.args(["--mount-proc", "--kill-child=KILL", "--"]);
    setpriv.arg(program);
    Ok(setpriv)
}

fn is_listening(address: &str) -> bool {
    TcpStream::connect(address).is_ok()
}

/// Whether the readiness endpoint of CoreDNS responds with status 200.
fn is_dns_ready() -> bool {
    let probe = || -> Result<bool> {
        let address = control_plane_port(8181);
        let mut stream = TcpStream::connect_timeout(&address, DNS_TIMEOUT)?;
        stream.set_read_timeout(Some(DNS_TIMEOUT))?;
        stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response.split(' ').nth(1) == Some("200"))
    };
    probe().unwrap_or(false)
}
