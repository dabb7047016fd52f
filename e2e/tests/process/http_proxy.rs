//! A member behind an HTTP proxy. `backups/buckets.rs` tests the archiver behind one.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

use e2e::{
    Authority, CertificateSpec, Collector, HttpProxy, KeyFiles, Kind, Member, Server,
    client::{eventually, put},
    free_port,
};
use tokio_rustls::rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

/// A JSON Web Key Set with the example key of RFC 8037.
const KEY_SET: &str =
    r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;

/// Answers one request over HTTPS with [`KEY_SET`]. Returns the port.
fn serve_key_set(key_files: &KeyFiles) -> u16 {
    let certificate = CertificateDer::from_pem_file(&key_files.certificate).unwrap();
    let key = PrivateKeyDer::from_pem_file(&key_files.key).unwrap();
    let config = ServerConfig::builder().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![certificate], key).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        let connection = ServerConnection::new(config).unwrap();
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        // Skip the request's head, up to its empty line.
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

    // The member calls three services, all through the proxy: an OIDC issuer, and collectors for spans and for audit.
    let target_host = HttpProxy::HOST;
    let ca = Authority::new("ca");
    let ca_file = folder.join("ca.crt");
    fs::write(&ca_file, ca.pem()).unwrap();
    let certificate_spec = CertificateSpec {
        hosts: vec![target_host],
        ..CertificateSpec::default()
    };
    let keys_port = serve_key_set(&ca.issue(folder, "issuer", &certificate_spec));

    let issuers_file = folder.join("oidc.yaml");
    let url = format!("https://{target_host}:{keys_port}");
    let entry = format!(
        "name: corp, url: '{url}', audiences: [a], jwksURL: '{url}/keys', caFile: {ca_file:?}"
    );
    fs::write(&issuers_file, format!("issuers: [{{{entry}}}]")).unwrap();

    let spans_port = free_port();
    let audit_port = free_port();
    let (span_collector, _serving) = Collector::serve(spans_port).await.unwrap();
    let (audit_collector, _serving) = Collector::serve(audit_port).await.unwrap();

    let proxy = HttpProxy::start();
    let member = Member::new(Kind::Cairn, "m")
        .with_environment(vec![
            ("HTTPS_PROXY", proxy.url()),
            // Export spans every 50 ms.
            ("OTEL_BSP_SCHEDULE_DELAY", "50".to_owned()),
        ])
        .with_flags(vec![
            format!("--cairn-oidc-file={}", issuers_file.display()),
            format!("--cairn-audit-otlp-endpoint=http://{target_host}:{audit_port}"),
            format!("--distributed-tracing-address={target_host}:{spans_port}"),
            "--distributed-tracing-sampling-rate=1000000".to_owned(),
            "--enable-distributed-tracing".to_owned(),
        ]);

    let server = Server::start_cluster(folder, &[member]).remove(0);
    put(server.url(), "k", "v").await;
    eventually("keys, spans and audit records", async || {
        let has_oidc_keys = server.log().contains("loaded the keys of an OIDC issuer");
        let found = [
            has_oidc_keys,
            !span_collector.spans().is_empty(),
            !audit_collector.logs().is_empty(),
        ];
        if found == [true; 3] {
            Ok(())
        } else {
            Err(found)
        }
    })
    .await;

    let proxied_requests = proxy.take();
    for port in [keys_port, spans_port, audit_port] {
        assert!(
            proxied_requests.contains(&format!("CONNECT {target_host}:{port}")),
            "{proxied_requests:?}"
        );
    }
}
