//! CoreDNS resolves service names from records in the store.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    process::Command,
    time::Duration,
};

use e2e::{Process, etcdctl::assert_success, free_port, tool};
use hickory_resolver::proto::{
    op::{Message, Query},
    rr::{Name, RData, RecordType},
};

use super::{Cluster, wait_for};

/// Resolves a name to its addresses.
fn resolve(port: u16, name: &str) -> Vec<Ipv4Addr> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket
        .set_read_timeout(Some(Duration::from_secs(2)))
        .unwrap();
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    let server = SocketAddr::from(([127, 0, 0, 1], port));
    socket.send_to(&question.to_vec().unwrap(), server).unwrap();
    let mut answer = [0; 4096];
    // CoreDNS may not be serving yet.
    let Ok(length) = socket.recv(&mut answer) else {
        return Vec::new();
    };
    let answer = Message::from_vec(&answer[..length]).unwrap();
    let mut addresses: Vec<Ipv4Addr> = answer
        .answers
        .iter()
        .filter_map(|record| match &record.data {
            RData::A(address) => Some(address.0),
            _ => None,
        })
        .collect();
    addresses.sort();
    addresses
}

#[test]
#[ignore = "needs CoreDNS: make full SHARD=applications"]
fn coredns_resolves_after_leader_loss() {
    let (user, password, prefix) = ("dns", "secret", "/skydns/");
    let mut cluster = Cluster::start(user, password, prefix);
    let port = free_port();
    let config = cluster.folder.path().join("Corefile");
    let endpoints: Vec<&str> = cluster.servers.iter().map(|server| server.url()).collect();
    let text = format!(
        ".:{port} {{
    bind 127.0.0.1
    etcd shop.test {{
        path /skydns
        endpoint {}
        credentials dns secret
        tls {}
    }}
}}
",
        endpoints.join(" "),
        cluster.ca_bundle.display()
    );
    fs::write(&config, text).unwrap();

    // CoreDNS is one of the Go programs of the Kubernetes test environment.
    let dns = Command::new(tool("dns"));
    let log = cluster.folder.path().join("dns.log");
    let arguments = ["-conf", config.to_str().unwrap()];
    let _dns = Process::spawn(dns, &log, &arguments, &[]);

    // Registers an instance of orders.shop.test through one member. The key is the reversed domain name.
    let register = |cluster: &Cluster, member: usize, instance: &str, address: &str| {
        let key = format!("/skydns/test/shop/orders/{instance}");
        let value = format!("{{\"host\":\"{address}\"}}");
        let command = ["put", &key, &value, "--user=dns:secret"];
        assert_success(cluster.etcdctl(member).run(&command));
    };
    let addresses = |last_octets: &[u8]| -> Vec<Ipv4Addr> {
        last_octets
            .iter()
            .map(|&octet| [10, 0, 0, octet].into())
            .collect()
    };

    // CoreDNS must see one instance, and a second one that registers after the leader is killed.
    register(&cluster, 0, "x1", "10.0.0.1");
    wait_for("one instance", addresses(&[1]), || {
        resolve(port, "orders.shop.test.")
    });
    let leader = cluster.leader();
    cluster.servers[leader].kill();
    register(&cluster, (leader + 1) % 3, "x2", "10.0.0.2");
    wait_for("two instances", addresses(&[1, 2]), || {
        resolve(port, "orders.shop.test.")
    });
}
