//! etcd's SAN check of peer certificates: a certificate must match the address that it came from.

use std::net::{IpAddr, Ipv4Addr};

use hickory_resolver::{
    TokioResolver,
    config::{NameServerConfig, ResolverConfig, ResolverOpts},
    net::runtime::TokioRuntimeProvider,
    proto::rr::{Name, RData},
    system_conf::read_system_conf,
};
use rustls_pki_types::CertificateDer;
use tokio::net::lookup_host;
use x509::X509;

/// Checks a certificate's SANs against the remote address. A certificate without SANs passes. For host names, a match
/// by either a forward or a reverse lookup is enough.
///
/// # Errors
/// The mismatch, with etcd's text.
pub(crate) async fn check(certificate: &CertificateDer<'_>, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    let certificate = X509::read(certificate).map_err(|error| error.to_string())?;
    let names = certificate.extensions.alt_names;
    let hosts = &names.hosts;
    let address = remote.to_string();
    let has_no_sans = hosts.is_empty() && names.addresses.is_empty();
    if has_no_sans || names.is_valid_for(&address) {
        return Ok(());
    }
    if hosts.is_empty() {
        let common_name = None;
        return Err(names.mismatch_error(&address, common_name));
    }

    let (wildcards, exact_hosts): (Vec<&String>, Vec<&String>) =
        hosts.iter().partition(|host| host.starts_with("*."));
    // Run both lookups at once: many networks have no reverse DNS, and its timeout is long.
    let by_reverse_lookup = async {
        let remote_names = reverse_lookup(remote).await;
        remote_names
            .iter()
            .any(|name| matches_any(name, &wildcards, &exact_hosts))
    };
    let by_forward_lookup = async {
        let mut last_lookup_error = String::new();
        for host in &exact_hosts {
            match lookup_host((host.as_str(), 0)).await {
                Ok(mut resolved) => {
                    if resolved.any(|socket_address| socket_address.ip().to_canonical() == remote) {
                        return Ok(());
                    }
                }
                Err(error) => last_lookup_error = format!(" (lookup {host}: {error})"),
            }
        }
        Err(last_lookup_error)
    };

    tokio::pin!(by_reverse_lookup, by_forward_lookup);
    // A match by either lookup is enough. If the first to finish finds none, wait for the other.
    let match_result = tokio::select! {
        is_match = &mut by_reverse_lookup => if is_match {
            Ok(())
        } else {
            by_forward_lookup.await
        },
        match_result = &mut by_forward_lookup => match match_result {
            Err(_) if by_reverse_lookup.await => Ok(()),
            match_result => match_result,
        },
    };

    match_result.map_err(|lookup_error_suffix| {
        let hosts: Vec<String> = hosts.iter().map(|host| format!("{host:?}")).collect();
        let hosts = hosts.join(" ");
        format!("tls: {address:?} does not match any of DNSNames [{hosts}]{lookup_error_suffix}")
    })
}

/// Whether a name from a reverse lookup matches a SAN. As in etcd, a wildcard matches any number of labels.
fn matches_any(name: &str, wildcards: &[&String], exact_hosts: &[&String]) -> bool {
    let name = name.to_ascii_lowercase();
    // `wildcard[1..]` is the suffix after the `*`, with its dot.
    let is_subdomain = |wildcard: &&String| name.ends_with(&wildcard[1..].to_ascii_lowercase());
    wildcards.iter().any(is_subdomain)
        || exact_hosts
            .iter()
            .any(|host| host.eq_ignore_ascii_case(&name))
}

/// All names of an address, from the hosts file or else from DNS. The system's `getnameinfo` returns only the first.
async fn reverse_lookup(address: IpAddr) -> Vec<String> {
    let settings = read_system_conf().unwrap_or_else(|_| {
        // Without name servers, use localhost, as Go does.
        let localhost = NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![localhost]);
        (config, ResolverOpts::default())
    });
    reverse_lookup_with(address, settings).await
}

async fn reverse_lookup_with(
    address: IpAddr,
    (config, options): (ResolverConfig, ResolverOpts),
) -> Vec<String> {
    let runtime = TokioRuntimeProvider::default();
    let builder = TokioResolver::builder_with_config(config, runtime).with_options(options);
    let Ok(resolver) = builder.build() else {
        return Vec::new();
    };
    let mut reverse_name = Name::from(address);
    reverse_name.set_fqdn(true);
    let Ok(response) = resolver.reverse_lookup(reverse_name).await else {
        return Vec::new();
    };
    response
        .answers()
        .iter()
        .filter_map(|record| match &record.data {
            RData::PTR(name) => Some(name.0.to_ascii().trim_end_matches('.').to_owned()),
            _ => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::{
        op::{Message, OpCode},
        rr::{Record, rdata::PTR},
    };
    use tokio::net::UdpSocket;

    use super::*;

    fn certificate_with_sans(names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(names).unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[tokio::test]
    async fn certificate_must_match_remote_address() {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        // The connection always comes from 127.0.0.1. A certificate passes without SANs, or if one SAN matches.
        let check_sans = async |sans: &[&str]| check(&certificate_with_sans(sans), loopback).await;
        assert_eq!(check_sans(&[]).await, Ok(()));
        assert_eq!(check_sans(&["127.0.0.1"]).await, Ok(()));
        assert_eq!(check_sans(&["localhost"]).await, Ok(()));
        assert_eq!(check_sans(&["10.0.0.1", "localhost"]).await, Ok(()));
        let refused = check_sans(&["10.0.0.1"]).await.unwrap_err();
        assert_eq!(
            refused,
            "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"
        );
        let refused = check_sans(&["a.invalid", "*.b.invalid"]).await.unwrap_err();
        let expected = "tls: \"127.0.0.1\" does not match any of DNSNames [\"a.invalid\" \
                        \"*.b.invalid\"] (lookup a.invalid: ";
        assert!(refused.starts_with(expected), "{refused}");
    }

    /// In Kubernetes a pod has one name for each Service that selects it, and its certificate may list any of them.
    #[tokio::test]
    async fn reverse_lookup_returns_all_names() {
        let names = ["first.test.", "a.members.test."].map(|name| Name::from_ascii(name).unwrap());
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut name_server_config = NameServerConfig::udp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        name_server_config.connections[0].port = socket.local_addr().unwrap().port();
        // A fake name server answers one query with both names, and returns the name that was queried.
        let name_server = tokio::spawn(async move {
            let mut question = [0; 512];
            let (length, client_address) = socket.recv_from(&mut question).await.unwrap();
            let request = Message::from_vec(&question[..length]).unwrap();
            let query = request.queries[0].clone();
            let mut answer = Message::response(request.metadata.id, OpCode::Query);
            let ttl_seconds = 1;
            answer.add_answers(names.map(|name| {
                Record::from_rdata(query.name().clone(), ttl_seconds, RData::PTR(PTR(name)))
            }));
            let queried_name = query.name().to_string();
            answer.add_query(query);
            let answer = answer.to_vec().unwrap();
            socket.send_to(&answer, client_address).await.unwrap();
            queried_name
        });
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![name_server_config]);
        let address = IpAddr::from([10, 1, 2, 3]);
        let found = reverse_lookup_with(address, (config, ResolverOpts::default())).await;
        assert_eq!(found, ["first.test", "a.members.test"]);
        assert_eq!(name_server.await.unwrap(), "3.2.1.10.in-addr.arpa.");
    }

    #[test]
    fn wildcards_match_any_depth() {
        let to_strings = |names: [&str; 2]| names.map(str::to_owned);
        let wildcards = to_strings(["*.a.test", "*.B.test"]);
        let exact_hosts = to_strings(["c.test", "d.test"]);
        let wildcards = wildcards.each_ref();
        let exact_hosts = exact_hosts.each_ref();
        let matches_any = |name: &str| matches_any(name, &wildcards, &exact_hosts);
        for matching in ["x.a.test", "x.y.a.test", "x.b.test", "C.test", "d.test"] {
            assert!(matches_any(matching), "{matching}");
        }
        for other in ["a.test", "xa.test", "x.c.test", "test"] {
            assert!(!matches_any(other), "{other}");
        }
    }
}
