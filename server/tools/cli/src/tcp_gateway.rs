//! `cairn gateway start`: builds the gateway, a TCP proxy, from flags and DNS records.

pub(crate) mod grammar;

use std::{
    io::{self, Write},
    net::{IpAddr, SocketAddr},
    process::ExitCode,
    time::Duration,
};

use address::{resolve, split_host_port};
use anyhow::Context;
use config::Url;
use discovery::Clients;
use process::{
    command::{FAILED, run_service},
    files, systemd,
};
use proxy::{Endpoint, Options};

use self::grammar::TcpGateway;
use crate::{proxy_loop::leads_to, srv::SrvQuery};

/// Maximum number of concurrent clients.
const MAX_CONNECTIONS: usize = 20_000;
/// Maximum number of connections to one endpoint on which the endpoint has not sent a byte yet.
const MAX_UNANSWERED: usize = 256;
/// A connection that has waited this long for the first byte is closed, if other connections wait for its slot.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the gateway until a signal stops it.
pub fn start(gateway: &TcpGateway) -> ExitCode {
    let verbose = false;
    run_service(verbose, || {
        logging::log_arguments();
        run(gateway)
    })
}

/// Serves clients, and returns only on an error. As in etcd, errors in flags go to standard output.
async fn run(gateway: &TcpGateway) -> anyhow::Result<()> {
    let discovered = match gateway.discovery_srv.as_str() {
        "" => Clients::default(),
        domain => {
            let query = SrvQuery {
                domain,
                service_name: &gateway.discovery_srv_name,
                insecure: gateway.insecure_discovery,
                trusted_ca: gateway.trusted_ca.as_deref(),
            };
            query.lookup_members().await?
        }
    };
    let endpoints = if discovered.0.is_empty() {
        parse_endpoints(&gateway.endpoints)
    } else {
        Ok(discovered
            .0
            .into_iter()
            .map(|(record, _)| Endpoint {
                host: record.target,
                port: record.port,
                priority: record.priority,
                weight: record.weight,
            })
            .collect())
    };
    let endpoints: Vec<Endpoint> = match endpoints {
        Ok(endpoints) => endpoints,
        Err(endpoint) => return print_and_exit(&format!("error parsing endpoint {endpoint:?}")),
    };

    let address = match resolve_listen_address(&gateway.listen_addr, &endpoints).await {
        Ok(address) => address,
        Err(problem) => return print_and_exit(&problem),
    };
    let reuse_port = false;
    let listener = listen::bind_tcp(address, reuse_port)
        .with_context(|| format!("listen tcp {}", gateway.listen_addr))?;

    // Each client needs two file descriptors: its own connection, and the one to the member.
    let max_connections = (files::descriptors_for_connections() / 2).clamp(1, MAX_CONNECTIONS);
    let options = Options {
        retry_delay: gateway.retry_delay,
        max_connections,
        // One silent endpoint must not take more than half of all connections.
        max_unanswered: MAX_UNANSWERED.min(max_connections.div_ceil(2)),
        answer_timeout: FIRST_BYTE_TIMEOUT,
    };
    systemd::notify_ready();
    proxy::TcpGateway::new(endpoints, options)
        .serve(listener)
        .await;
    Ok(())
}

/// Prints a problem to standard output and exits.
fn print_and_exit(problem: &str) -> anyhow::Result<()> {
    let mut output = io::stdout();
    // If standard output is closed, the problem cannot be reported.
    let _ = writeln!(output, "{problem}").and_then(|()| output.flush());
    logging::flush();
    std::process::exit(i32::from(FAILED))
}

/// Parses the endpoints in the flags. A scheme is optional and ignored.
///
/// # Errors
/// Returns the first endpoint without a host and a port.
fn parse_endpoints(endpoints: &[String]) -> Result<Vec<Endpoint>, String> {
    let parse_endpoint = |text: &String| {
        let url = Url::parse(text).ok();
        let authority = url
            .as_ref()
            .map(Url::authority)
            .filter(|authority| !authority.is_empty())
            .unwrap_or(text);
        let parsed = split_host_port(authority)
            .and_then(|(host, port)| Some(Endpoint::new(host.to_owned(), port.parse().ok()?)));
        parsed.ok_or_else(|| authority.to_owned())
    };
    endpoints.iter().map(parse_endpoint).collect()
}

/// Resolves the listen address, and checks that no endpoint is the gateway itself. As in Go, it picks one address and
/// prefers IPv4.
///
/// # Errors
/// etcd's message for the problem.
async fn resolve_listen_address(
    listen_addr: &str,
    endpoints: &[Endpoint],
) -> Result<SocketAddr, String> {
    let invalid_address_error = || format!("failed to validate listen address: {listen_addr}");
    let (listen_host, listen_port) =
        split_host_port(listen_addr).ok_or_else(invalid_address_error)?;
    let lookup = async |host: &str| -> Option<Vec<IpAddr>> {
        // Only the IP addresses are needed, so the port does not matter.
        let addresses = resolve(host, 0).await.ok()?;
        Some(addresses.iter().map(SocketAddr::ip).collect())
    };
    let listen_ips = lookup(listen_host)
        .await
        .ok_or_else(|| format!("failed to resolve listen host: {listen_host}"))?;
    let listen_port = listen_port.parse().ok();

    for endpoint in endpoints {
        let host = &endpoint.host;
        let port = endpoint.port;
        let addresses = lookup(host)
            .await
            .ok_or_else(|| format!("failed to resolve endpoint host: {host}"))?;
        // An invalid listen port matches no endpoint here, and is reported below.
        let reaches_listener = |address: &&IpAddr| {
            let Some(listen_port) = listen_port else {
                return false;
            };
            let endpoint_address = SocketAddr::new(**address, port);
            listen_ips
                .iter()
                .any(|ip| leads_to(endpoint_address, SocketAddr::new(*ip, listen_port)))
        };
        if let Some(address) = addresses.iter().find(reaches_listener) {
            return Err(format!(
                "SRV or endpoint ({host}:{port}->{address}:{port}) should not resolve to the \
                 gateway listen addr ({listen_addr})"
            ));
        }
    }
    if endpoints.is_empty() {
        return Err("no endpoints found".to_owned());
    }

    let address = listen_ips
        .iter()
        .find(|address| address.is_ipv4())
        .or(listen_ips.first());
    let port = listen_port.ok_or_else(invalid_address_error)?;
    let address = address.ok_or_else(|| format!("failed to resolve listen host: {listen_host}"))?;
    Ok(SocketAddr::new(*address, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_parse_with_and_without_scheme() {
        let parse = |text: &str| parse_endpoints(&[text.to_owned()]).map(|mut all| all.remove(0));
        for text in [
            "a.example:1",
            "http://a.example:1",
            "https://user@a.example:1/path",
        ] {
            let endpoint = Endpoint::new("a.example".to_owned(), 1);
            assert_eq!(parse(text), Ok(endpoint), "{text}");
        }
        assert_eq!(parse("[::1]:5").unwrap().host, "::1");
        // (invalid endpoint, the part of it that the error names)
        for (text, named_part) in [
            ("a", "a"),
            ("a:b", "a:b"),
            ("::1:5", "::1:5"),
            ("http://a", "a"),
            ("unix:///a", "unix:///a"),
        ] {
            assert_eq!(parse(text), Err(named_part.to_owned()), "{text}");
        }
    }

    #[tokio::test]
    async fn endpoint_at_listen_address_is_refused() {
        let localhost_endpoint = |port| vec![Endpoint::new("localhost".to_owned(), port)];
        // An endpoint with the gateway's own port (5) is refused, whether the gateway binds loopback or 0.0.0.0.
        let error = resolve_listen_address("127.0.0.1:5", &localhost_endpoint(5))
            .await
            .unwrap_err();
        assert!(
            error.contains("should not resolve to the gateway listen addr"),
            "{error}"
        );
        let error = resolve_listen_address("0.0.0.0:5", &localhost_endpoint(5))
            .await
            .unwrap_err();
        assert!(error.contains("(localhost:5->"), "{error}");
        // An endpoint with another port is accepted, and the listen address resolves to IPv4.
        let address = resolve_listen_address("localhost:5", &localhost_endpoint(6))
            .await
            .unwrap();
        assert_eq!(address, SocketAddr::from(([127, 0, 0, 1], 5)));
    }
}
