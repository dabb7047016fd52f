//! The gateway over TLS: HTTP/1.1 and HTTP/2, and client certificates with a common name.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use e2e::{Authority, CertificateSpec, KeyFiles, Kind, Member, replace};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tls::{Options, Pair, Tls};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};

use super::http::{TIMEOUT, normalized};

/// Opens a TLS connection that offers the protocol `alpn`, with a client certificate if `key_files` is given.
async fn connect(
    ca: &Path,
    key_files: Option<&KeyFiles>,
    port: u16,
    alpn: &str,
) -> TlsStream<TcpStream> {
    let options = Options {
        certificate: key_files.map(|key_files| Pair {
            certificate: key_files.certificate.clone(),
            key: key_files.key.clone(),
        }),
        trusted_ca: Some(ca.to_owned()),
        ..Options::default()
    };
    let tls = Tls::load("test", options).unwrap();
    let mut config = (*tls.client_config().unwrap()).clone();
    config.alpn_protocols = vec![alpn.as_bytes().to_vec()];

    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    connector.connect(name, stream).await.unwrap()
}

/// Starts forwarding HTTP/1.1 connections from a new plaintext port to a TLS port, and returns the new port.
pub fn start_plaintext_proxy(ca: &Path, port: u16) -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let plain = listener.local_addr().unwrap().port();
    listener.set_nonblocking(true).unwrap();
    let ca = ca.to_owned();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let ca = ca.clone();
                tokio::spawn(async move {
                    let mut secured = connect(&ca, None, port, "http/1.1").await;
                    // Either side may close the connection abruptly.
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut secured).await;
                });
            }
        });
    });
    plain
}

/// Posts a body with the protocol `alpn`. Returns the HTTP status and the normalized response body.
async fn post(stream: TlsStream<TcpStream>, alpn: &str, path: &str, body: &str) -> (u16, String) {
    let request = hyper::Request::post(format!("https://127.0.0.1{path}"))
        .header("host", "127.0.0.1")
        // Without this header, etcd mistakes its own certificate for the client's.
        .header("accept", "*/*")
        .body(Full::new(Bytes::from(body.to_owned())))
        .unwrap();

    let io = TokioIo::new(stream);
    let response = match alpn {
        "h2" => {
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await;
            let (mut sender, connection) = handshake.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await
        }
        _ => {
            let handshake = hyper::client::conn::http1::handshake(io).await;
            let (mut sender, connection) = handshake.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await
        }
    };

    let response = response.unwrap();
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, normalized(std::str::from_utf8(&body).unwrap()))
}

/// etcd's gateway calls the member's own gRPC port. If the server certificate is not valid for client authentication,
/// a separate client certificate can be configured for that. Cairn must accept the same configuration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_only_certificate_works_with_client_cert_file() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let server_only_spec = CertificateSpec {
        for_clients: false,
        ..CertificateSpec::default()
    };
    let server_certificate = ca.issue(folder.path(), "server", &server_only_spec);
    let client_certificate = ca.issue(folder.path(), "client", &CertificateSpec::default());

    let flag = |name: &str, file: &Path| format!("--{name}={}", file.display());
    let flags = vec![
        flag("cert-file", &server_certificate.certificate),
        flag("key-file", &server_certificate.key),
        flag("client-cert-file", &client_certificate.certificate),
        flag("client-key-file", &client_certificate.key),
        flag("trusted-ca-file", &bundle),
        "--client-cert-auth".to_owned(),
        // Peers are both clients and servers, so they need the certificate that is valid for both.
        flag("peer-cert-file", &client_certificate.certificate),
        flag("peer-key-file", &client_certificate.key),
        flag("peer-trusted-ca-file", &bundle),
    ];

    for kind in [Kind::Etcd, Kind::Cairn] {
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(flags.clone());
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
        let stream = connect(&bundle, Some(&client_certificate), port, "h2").await;
        let put = r#"{"key":"Zm9v","value":"YmFy"}"#;
        let (status, body) = post(stream, "h2", "/v3/kv/put", put).await;
        assert_eq!(status, 200, "{kind:?}: {body}");
    }
}

/// With authentication enabled, the gateway refuses a client certificate that has a common name. Over gRPC that name
/// selects the user, but the gateway does not pass it on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_common_name_is_refused_by_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let ca = Authority::new("ca");
    let bundle = folder.path().join("ca.crt");
    replace(&bundle, ca.pem().as_bytes());
    let member_files = ca.issue(folder.path(), "member", &CertificateSpec::default());
    let root_spec = CertificateSpec {
        name: "root",
        ..CertificateSpec::default()
    };
    let root_certificate = ca.issue(folder.path(), "root", &root_spec);
    let nameless_spec = CertificateSpec {
        name: "",
        ..CertificateSpec::default()
    };
    let nameless_certificate = ca.issue(folder.path(), "nameless", &nameless_spec);

    let flags = |prefix: &str| {
        let path = |path: &Path| path.display().to_string();
        [
            format!("--{prefix}cert-file={}", path(&member_files.certificate)),
            format!("--{prefix}key-file={}", path(&member_files.key)),
            format!("--{prefix}trusted-ca-file={}", path(&bundle)),
            format!("--{prefix}client-cert-auth"),
        ]
    };

    let mut transcripts = Vec::new();
    for kind in [Kind::Etcd, Kind::Cairn] {
        let tls_flags = [flags(""), flags("peer-")].concat();
        let member = Member::new(kind, &format!("{kind:?}")).with_tls(tls_flags);
        let mut server = member.launch(folder.path(), &[&member], "new");
        server.wait_ready();
        let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();

        let mut transcript = Vec::new();
        let mut record_post = async |certificate: &KeyFiles, alpn: &str, path: &str, body: &str| {
            let exchange = async {
                let stream = connect(&bundle, Some(certificate), port, alpn).await;
                post(stream, alpn, path, body).await
            };
            let (status, text) = tokio::time::timeout(TIMEOUT, exchange).await.unwrap();
            // The IDs of the servers differ, so only the status code and the error are compared.
            let text = if status == 200 { String::new() } else { text };
            transcript.push((path.to_owned(), alpn.to_owned(), status, text));
        };

        // Before authentication is enabled, the common name does not matter.
        let put = r#"{"key":"Zm9v","value":"YmFy"}"#;
        for alpn in ["h2", "http/1.1"] {
            record_post(&root_certificate, alpn, "/v3/kv/put", put).await;
            record_post(&root_certificate, alpn, "/v3beta/kv/put", put).await;
            record_post(&root_certificate, alpn, "/v3/kv/put", "{").await;
        }

        for (path, body) in [
            ("/v3/auth/user/add", r#"{"name":"root","password":"r"}"#),
            ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
            ("/v3/auth/enable", "{}"),
        ] {
            record_post(&root_certificate, "h2", path, body).await;
        }

        // With authentication enabled, try a certificate with a common name and one without.
        for alpn in ["h2", "http/1.1"] {
            for certificate in [&root_certificate, &nameless_certificate] {
                record_post(certificate, alpn, "/v3/kv/put", put).await;
                record_post(certificate, alpn, "/v3beta/kv/put", put).await;
                record_post(certificate, alpn, "/version", "").await;
            }
        }
        transcripts.push(transcript);
    }

    let (etcd, cairn) = (&transcripts[0], &transcripts[1]);
    assert_eq!(cairn, etcd);
    // Four puts had a certificate with a common name and were refused: two paths, each over two protocols.
    let refused = cairn
        .iter()
        .filter(|(_, _, status, text)| *status == 400 && text.starts_with("CommonName of client"));
    assert_eq!(refused.count(), 4, "{cairn:?}");
}
