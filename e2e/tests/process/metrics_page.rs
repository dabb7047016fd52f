//! `docs/reference/server-metrics.md` lists exactly the `cairn_*` metrics of a running server, with their labels.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::TcpListener,
};

use e2e::{Authority, CertificateSpec, Kind, Server, free_port, pages, process};

/// The names of the labels of each metric.
type Metrics<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Parses rows such as ``| `name` | `label`, `label` | meaning |``.
fn documented_metrics(page: &str) -> Metrics<'_> {
    page.lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` |"))
        .map(|(name, other_cells)| {
            let (labels, _meaning) = other_cells.split_once('|').unwrap();
            // Every second piece between backticks is a label.
            (name, labels.split('`').skip(1).step_by(2).collect())
        })
        .collect()
}

/// Parses lines such as `name{label="value",label="value"} 1`.
fn served_metrics(text: &str) -> Metrics<'_> {
    text.lines()
        .filter(|line| line.starts_with("cairn_"))
        .map(|line| {
            let (name, rest) = line.split_once(['{', ' ']).unwrap();
            let labels = rest
                .split(',')
                .filter_map(|pair| pair.split_once('=').map(|(label, _value)| label));
            (name, labels.collect())
        })
        .collect()
}

#[test]
fn page_lists_each_cairn_metric() {
    let folder = tempfile::tempdir().unwrap();
    let write_file = |name: &str, content: &str| {
        let path = folder.path().join(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    };

    // Some metrics exist only with TLS, OIDC, limits or audit. The issuer need not respond for that.
    let ca = Authority::new("ca");
    let peer = ca.issue(folder.path(), "peer", &CertificateSpec::default());
    let silent_issuer = TcpListener::bind("127.0.0.1:0").unwrap();
    let issuer_address = silent_issuer.local_addr().unwrap();
    let issuers =
        format!("issuers: [{{name: corp, url: 'https://{issuer_address}', audiences: [cairn]}}]");
    let limits = "prefixes: [{prefix: /a/, storedBytes: 1MiB}]";
    let metrics_port = free_port();
    let flags = [
        format!("--listen-metrics-urls=http://127.0.0.1:{metrics_port}"),
        format!("--peer-cert-file={}", peer.certificate.display()),
        format!("--peer-key-file={}", peer.key.display()),
        format!("--peer-trusted-ca-file={}", write_file("ca.crt", &ca.pem())),
        format!("--cairn-oidc-file={}", write_file("oidc.yaml", &issuers)),
        format!("--cairn-limits-file={}", write_file("limits.yaml", limits)),
        format!("--cairn-audit-log={}", write_file("audit.log", "")),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let _server = Server::start(Kind::Cairn, folder.path(), &flags);

    // These have no value until the member has measured its disk and the prefix.
    for metric in ["\ncairn_disk_free_bytes ", "\ncairn_usage_stored_bytes{"] {
        process::wait_for_page(metrics_port, "/metrics", 200, metric);
    }

    let (_status, served) = process::page(metrics_port, "/metrics").unwrap();

    // Others exist only at a standby. Its primary need not respond either.
    let standby_port = free_port();
    let standby_flags = [
        format!("--listen-metrics-urls=http://127.0.0.1:{standby_port}"),
        format!("--cairn-remote=http://{issuer_address}"),
    ];
    let mut standby = e2e::sites::Site::new(folder.path(), "west", 1);
    standby.launch_standby(&standby_flags);
    process::wait_for_page(standby_port, "/metrics", 200, "\ncairn_standby_differs ");
    let served = served + &process::page(standby_port, "/metrics").unwrap().1;

    let page = pages::page("docs/reference/server-metrics.md");
    assert_eq!(documented_metrics(&page), served_metrics(&served));
}
