//! The control plane: PID 1 of the instance's namespaces, and the parent of its nodes. When it exits, the kernel kills
//! them all.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::k8s::{
    config,
    layout::{
        API_PORT, BLACKHOLE_GATEWAY, CONTROL, Instance, Layout, SERVICE_CIDR, bridge_link,
        node_address, node_mac, node_name, node_pod_cidr,
    },
    machine,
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

struct Control {
    layout: Layout,
    instance: Instance,
    daemons: Daemons,
    /// The init process of each running node.
    nodes: BTreeMap<usize, u32>,
    began: Instant,
}

/// Runs the instance in `root` until one of its components exits unexpectedly.
pub fn control(root: &Path) -> Result<()> {
    let layout = Layout::new(root)?;
    let mut control = Control {
        instance: layout.instance()?,
        daemons: Daemons::new(layout.logs()),
        nodes: BTreeMap::new(),
        began: Instant::now(),
        layout,
    };
    control.start()?;
    loop {
        control.tick()?;
        thread::sleep(POLL_INTERVAL);
    }
}

impl Control {
    fn start(&mut self) -> Result<()> {
        machine::become_machine(&self.layout, "control")?;
        self.create_bridge()?;

        self.spawn("store", config::store(&self.layout))?;
        self.tick()?;
        self.wait("the store", |_| Ok(is_listening("127.0.0.1:2379")))?;

        let any_address = ("0.0.0.0", API_PORT);
        let api = config::apiserver(&self.layout, "http://127.0.0.1:2379", any_address);
        self.spawn("kube-apiserver", api)?;
        self.wait("kube-apiserver", |control| {
            // kubectl is expensive, so run it only once the port is open.
            Ok(
                is_listening("127.0.0.1:6443")
                    && control.kubectl(&["get", "--raw=/readyz"]).is_ok(),
            )
        })?;
        fs::write(self.layout.api_ready(), "")?;

        self.start_controllers()?;
        self.wait("all nodes", Self::are_nodes_ready)?;
        self.wait("the first service account", |control| {
            Ok(control
                .kubectl(&["get", "serviceaccount", "default"])
                .is_ok())
        })?;
        self.wait("CoreDNS", |_| Ok(is_dns_ready()))?;
        fs::write(self.layout.ready(), "")?;
        Ok(())
    }

    fn start_controllers(&mut self) -> Result<()> {
        let manager = config::controller_manager(&self.layout);
        self.spawn("kube-controller-manager", manager)?;
        self.spawn("kube-scheduler", config::scheduler(&self.layout))?;
        let objects = self.layout.path("objects.yaml").display().to_string();
        self.kubectl(&["create", "--filename", &objects])?;
        let corefile = self.layout.path("dns/Corefile").display().to_string();
        self.spawn("coredns", vec!["-conf".to_owned(), corefile])?;
        let mut recycle = command(std::env::current_exe()?);
        recycle.arg("recycle").arg("--dir").arg(self.layout.root());
        self.daemons.spawn("recycle", recycle)?;
        Ok(())
    }

    /// Creates the bridge between the nodes. It has no link to the host's network.
    fn create_bridge(&self) -> Result<()> {
        run(
            "ip",
            &[
                "link", "add", "cl0", "address", BRIDGE_MAC, "type", "bridge",
            ],
        )?;
        let address = format!("{CONTROL}/24");
        run("ip", &["addr", "add", &address, "dev", "cl0"])?;
        run("ip", &["link", "set", "cl0", "up"])?;
        run("ip", &["route", "add", "default", "via", BLACKHOLE_GATEWAY])?;
        for number in 1..=self.instance.nodes {
            let pods = node_pod_cidr(number);
            let node = node_address(number);
            run("ip", &["route", "add", &pods, "via", &node])?;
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
    fn wait(&mut self, what: &str, is_done: impl Fn(&Self) -> Result<bool>) -> Result<()> {
        process::wait_for(what, START_TIMEOUT, || {
            self.tick()?;
            Ok(is_done(self)?.then_some(()))
        })?;
        println!("{:6.1} s  {what}", self.began.elapsed().as_secs_f32());
        Ok(())
    }

    fn are_nodes_ready(&self) -> Result<bool> {
        let path = "jsonpath={.items[*].status.conditions[?(@.type==\"Ready\")].status}";
        let states = self.kubectl(&["get", "nodes", "--output", path])?;
        let ready = states.split_whitespace().filter(|&state| state == "True");
        Ok(ready.count() == self.instance.nodes)
    }

    /// Checks which processes exited, and starts or stops nodes as requested.
    fn tick(&mut self) -> Result<()> {
        for ended in self.daemons.reap()? {
            let node = (1..=self.instance.nodes).find(|&number| node_name(number) == ended.name);
            match node {
                Some(number) if self.layout.node_down(number).exists() => {
                    self.nodes.remove(&number);
                    self.reroute()?;
                    fs::remove_file(self.layout.node_running(number))?;
                }
                _ => return Err(self.daemons.exit_error(&ended)),
            }
        }

        for number in 1..=self.instance.nodes {
            let is_down = self.layout.node_down(number).exists();
            match (is_down, self.nodes.get(&number)) {
                // This kills all processes of the node at once. Only its disk remains.
                (true, Some(&init_pid)) => process::kill(init_pid),
                (false, None) => self.start_node(number)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn start_node(&mut self, number: usize) -> Result<()> {
        let mut unshare = namespaces()?;
        unshare.args(["node", "--number", &number.to_string(), "--dir"]);
        unshare.arg(self.layout.root());
        let unshare_pid = self.daemons.spawn(&node_name(number), unshare)?;
        let init_pid = process::wait_for("a node's first process", NODE_TIMEOUT, || {
            Ok(process::children(unshare_pid).first().copied())
        })?;

        self.link(number, init_pid)?;
        self.nodes.insert(number, init_pid);
        fs::write(self.layout.node_running(number), "")?;
        self.reroute()
    }

    /// Gives a node its link to the bridge.
    fn link(&self, number: usize, init_pid: u32) -> Result<()> {
        let name = bridge_link(number);
        let address = node_mac(number);
        let init_pid = init_pid.to_string();
        // The kernel may not have removed the link of a crashed node yet.
        let _ = run("ip", &["link", "del", &name]);
        let pair = ["link", "add", &name, "type", "veth", "peer", "name", "eth0"];
        run(
            "ip",
            &[&pair[..], &["address", &address, "netns", &init_pid]].concat(),
        )?;
        run("ip", &["link", "set", &name, "master", "cl0", "up"])?;
        Ok(())
    }

    /// Routes Services through a running node. Its kube-proxy sends responses back the same way, because this address
    /// is not a pod's.
    fn reroute(&self) -> Result<()> {
        if let Some((&number, _)) = self.nodes.first_key_value() {
            let node = node_address(number);
            run("ip", &["route", "replace", SERVICE_CIDR, "via", &node])?;
        }
        Ok(())
    }
}

/// Builds a command that runs this program in new namespaces. Their processes die with their init process, which dies
/// with `unshare`.
pub fn namespaces() -> Result<Command> {
    let program = std::env::current_exe().context("where is this program?")?;
    if !program.exists() {
        bail!(
            "{} was replaced while it ran; start again",
            program.display()
        );
    }
    let mut unshare = command("setpriv");
    // Otherwise it would keep running after its parent is killed.
    unshare.args(["--pdeathsig", "KILL", "unshare"]);
    unshare.args(["--net", "--mount", "--pid", "--ipc", "--uts", "--fork"]);
    unshare.args(["--mount-proc", "--kill-child=KILL", "--"]);
    unshare.arg(program);
    Ok(unshare)
}

fn is_listening(address: &str) -> bool {
    TcpStream::connect(address).is_ok()
}

fn is_dns_ready() -> bool {
    let probe = || -> Result<bool> {
        let address: SocketAddr = format!("{CONTROL}:8181").parse()?;
        let mut stream = TcpStream::connect_timeout(&address, DNS_TIMEOUT)?;
        stream.set_read_timeout(Some(DNS_TIMEOUT))?;
        stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response.split(' ').nth(1) == Some("200"))
    };
    probe().unwrap_or(false)
}
