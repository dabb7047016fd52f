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

/// Checks a certificate's SANs against the remote address. A certificate without SANs passes. Host names are checked by
/// both forward and reverse lookup.
///
/// # Errors
/// The mismatch, with etcd's text.
pub(crate) async fn check(certificate: &CertificateDer<'_>, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    let certificate = X509::read(certificate).map_err(|error| error.to_string())?;
    let names = certificate.extensions.alt_names;
    let (hosts, address) = (&names.hosts, remote.to_string());
    if hosts.is_empty() && names.addresses.is_empty() || names.is_for(&address) {
        return Ok(());
    }
    if hosts.is_empty() {
        return Err(names.mismatch_error(&address, None));
    }
    let (wildcards, plain): (Vec<&String>, Vec<&String>) =
        hosts.iter().partition(|host| host.starts_with("*."));
    // Run both lookups at once: many networks have no reverse DNS, and its timeout is long.
    let by_own_name = async {
        let own = names_of(remote).await;
        own.iter().any(|own| is_named(own, &wildcards, &plain))
    };
    let by_address = async {
        let mut problem = String::new();
        for host in &plain {
            match lookup_host((host.as_str(), 0)).await {
                Ok(mut found) => {
                    if found.any(|found| found.ip().to_canonical() == remote) {
                        return Ok(());
                    }
                }
                Err(error) => problem = format!(" (lookup {host}: {error})"),
            }
        }
        Err(problem)
    };
    tokio::pin!(by_own_name, by_address);
    let found = tokio::select! {
        is_host = &mut by_own_name => if is_host {
            Ok(())
        } else {
            by_address.await
        },
        found = &mut by_address => match found {
            Err(_) if by_own_name.await => Ok(()),
            found => found,
        },
    };
    found.map_err(|problem| {
        let hosts: Vec<String> = hosts.iter().map(|host| format!("{host:?}")).collect();
        let hosts = hosts.join(" ");
        format!("tls: {address:?} does not match any of DNSNames [{hosts}]{problem}")
    })
}

/// Whether a host's reverse name matches one of these. As in etcd, a wildcard matches any number of labels.
fn is_named(own: &str, wildcards: &[&String], plain: &[&String]) -> bool {
    let own = own.to_ascii_lowercase();
    let is_below = |wildcard: &&String| own.ends_with(&wildcard[1..].to_ascii_lowercase());
    wildcards.iter().any(is_below) || plain.iter().any(|host| host.eq_ignore_ascii_case(&own))
}

/// All names of an address, from the hosts file or else from DNS. The system's own call returns only the first.
async fn names_of(address: IpAddr) -> Vec<String> {
    let settings = read_system_conf().unwrap_or_else(|_| {
        // Without name servers, use localhost, as Go does.
        let own = NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![own]);
        (config, ResolverOpts::default())
    });
    look_up(address, settings).await
}

async fn look_up(
    address: IpAddr,
    (config, options): (ResolverConfig, ResolverOpts),
) -> Vec<String> {
    let runtime = TokioRuntimeProvider::default();
    let builder = TokioResolver::builder_with_config(config, runtime).with_options(options);
    let Ok(resolver) = builder.build() else {
        return Vec::new();
    };
    let mut asked = Name::from(address);
    asked.set_fqdn(true);
    let Ok(found) = resolver.reverse_lookup(asked).await else {
        return Vec::new();
    };
    let names = found
        .answers()
        .iter()
        .filter_map(|record| match &record.data {
            RData::PTR(name) => Some(name.0.to_ascii().trim_end_matches('.').to_owned()),
            _ => None,
        });
    names.collect()
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::{
        op::{Message, OpCode},
        rr::{Record, rdata::PTR},
    };
    use tokio::net::UdpSocket;

    use super::*;

    fn certificate(names: &[&str]) -> CertificateDer<'static> {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let key = rcgen::KeyPair::generate().unwrap();
        let params = rcgen::CertificateParams::new(names).unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[tokio::test]
    async fn a_certificate_is_that_of_its_addresses() {
        let here = IpAddr::from([127, 0, 0, 1]);
        let check = async |names: &[&str]| check(&certificate(names), here).await;
        assert_eq!(check(&[]).await, Ok(()));
        assert_eq!(check(&["127.0.0.1"]).await, Ok(()));
        assert_eq!(check(&["localhost"]).await, Ok(()));
        assert_eq!(check(&["10.0.0.1", "localhost"]).await, Ok(()));
        let refused = check(&["10.0.0.1"]).await.unwrap_err();
        assert_eq!(
            refused,
            "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"
        );
        let refused = check(&["a.invalid", "*.b.invalid"]).await.unwrap_err();
        let expected = "tls: \"127.0.0.1\" does not match any of DNSNames [\"a.invalid\" \
                        \"*.b.invalid\"] (lookup a.invalid: ";
        assert!(refused.starts_with(expected), "{refused}");
    }

    /// In Kubernetes a pod has one name for each Service that selects it.
    #[tokio::test]
    async fn name_servers_may_know_several_names() {
        let names = ["first.test.", "a.members.test."].map(|name| Name::from_ascii(name).unwrap());
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut server = NameServerConfig::udp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        server.connections[0].port = socket.local_addr().unwrap().port();
        let answering = tokio::spawn(async move {
            let mut question = [0; 512];
            let (length, from) = socket.recv_from(&mut question).await.unwrap();
            let asked = Message::from_vec(&question[..length]).unwrap();
            let query = asked.queries[0].clone();
            let mut answer = Message::response(asked.metadata.id, OpCode::Query);
            answer
                .add_answers(names.map(|name| {
                    Record::from_rdata(query.name().clone(), 1, RData::PTR(PTR(name)))
                }));
            let name = query.name().to_string();
            answer.add_query(query);
            let answer = answer.to_vec().unwrap();
            socket.send_to(&answer, from).await.unwrap();
            name
        });
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let address = IpAddr::from([10, 1, 2, 3]);
        let found = look_up(address, (config, ResolverOpts::default())).await;
        assert_eq!(found, ["first.test", "a.members.test"]);
        assert_eq!(answering.await.unwrap(), "3.2.1.10.in-addr.arpa.");
    }

    #[test]
    fn names_fit_wildcards_at_any_depth_and_others_whole() {
        let own = |names: [&str; 2]| names.map(str::to_owned);
        let (wildcards, plain) = (own(["*.a.test", "*.B.test"]), own(["c.test", "d.test"]));
        let (wildcards, plain) = (wildcards.each_ref(), plain.each_ref());
        let is_named = |own: &str| is_named(own, &wildcards, &plain);
        for good in ["x.a.test", "x.y.a.test", "x.b.test", "C.test", "d.test"] {
            assert!(is_named(good), "{good}");
        }
        for bad in ["a.test", "xa.test", "x.c.test", "test"] {
            assert!(!is_named(bad), "{bad}");
        }
    }
}
