//! A member behind an HTTP proxy. `backups/buckets.rs` has the archiver there.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

use e2e::{
    Authority, Collector, HttpProxy, Issue, KeyFiles, Kind, Member, Server,
    client::{eventually, put},
    free_port,
};
use tokio_rustls::rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// The public key of RFC 8037.
const KEY_SET: &str =
    r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

/// Answers one request over HTTPS with [`KEY_SET`]. Returns the port.
fn serve_key_set(pair: &KeyFiles) -> u16 {
    let certificate = CertificateDer::from_pem_file(&pair.certificate).unwrap();
    let key = PrivateKeyDer::from_pem_file(&pair.key).unwrap();
    let config = ServerConfig::builder().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![certificate], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let connection = ServerConnection::new(config).unwrap();
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        BufReader::new(&mut stream)
            .lines()
            .map_while(Result::ok)
            .find(String::is_empty);
        let length = KEY_SET.len();
        write!(
            stream,
            "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{KEY_SET}"
        )
    });
    port
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuers_and_collectors_are_reached_through_proxy() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let host = HttpProxy::HOST;
    let (ca, ca_file) = (Authority::new("ca"), folder.join("ca.crt"));
    fs::write(&ca_file, ca.pem()).unwrap();
    let issue = Issue {
        hosts: vec![host],
        ..Issue::default()
    };
    let keys_port = serve_key_set(&ca.issue(folder, "issuer", &issue));

    let issuers = folder.join("oidc.yaml");
    let url = format!("https://{host}:{keys_port}");
    let entry = format!(
        "name: corp, url: '{url}', audiences: [a], jwksURL: '{url}/keys', caFile: {ca_file:?}"
    );
    fs::write(&issuers, format!("issuers: [{{{entry}}}]")).unwrap();

    let spans_port = free_port();
    let audit_port = free_port();
    let (spans, _serving) = Collector::serve(spans_port).await.unwrap();
    let (audit, _serving) = Collector::serve(audit_port).await.unwrap();

    let proxy = HttpProxy::start();
    let member = Member::new(Kind::Cairn, "m")
        .with_environment(vec![
            ("HTTPS_PROXY", proxy.url()),
            ("OTEL_BSP_SCHEDULE_DELAY", "50".to_owned()),
        ])
        .with_flags(vec![
            format!("--cairn-oidc-file={}", issuers.display()),
            format!("--cairn-audit-otlp-endpoint=http://{host}:{audit_port}"),
            format!("--distributed-tracing-address={host}:{spans_port}"),
            "--distributed-tracing-sampling-rate=1000000".to_owned(),
            "--enable-distributed-tracing".to_owned(),
        ]);

    let server = Server::found(folder, &[member]).remove(0);
    put(server.url(), "k", "v").await;
    eventually("keys, spans and audit records", async || {
        let has_keys = server.log().contains("loaded the keys of an OIDC issuer");
        let found = [
            has_keys,
            !spans.spans().is_empty(),
            !audit.logs().is_empty(),
        ];
        (found == [true; 3]).then_some(()).ok_or(found)
    })
    .await;

    let seen = proxy.take();
    for port in [keys_port, spans_port, audit_port] {
        assert!(seen.contains(&format!("CONNECT {host}:{port}")), "{seen:?}");
    }
}
