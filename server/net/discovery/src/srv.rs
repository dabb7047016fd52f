//! Looks up SRV records as etcd does: through the name servers in `/etc/resolv.conf`.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use address::{Url, resolve};
use hickory_resolver::{
    TokioResolver,
    config::{NameServerConfig, ResolverConfig, ResolverOpts},
    net::{DnsError, NetError, runtime::TokioRuntimeProvider},
    proto::{op::ResponseCode, rr::RData},
    system_conf::read_system_conf,
};
use tracing::info;

/// The SRV services for members and for clients.
const SERVER_SERVICE: &str = "etcd-server";
const CLIENT_SERVICE: &str = "etcd-client";
/// The suffix of a service that uses TLS.
const TLS_SUFFIX: &str = "-ssl";
const DNS_PORT: u16 = 53;

/// A lookup error, with the text of Go's library or etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LookupError(String);

/// One SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The host, with a trailing dot.
    pub target: String,
    /// Its port.
    pub port: u16,
    /// Its priority; the lowest value comes first.
    pub priority: u16,
    /// Its weight among records of the same priority.
    pub weight: u16,
}

impl Record {
    /// The record's `host:port` for URLs, without the trailing dot of the host.
    fn host_and_port(&self) -> String {
        let host = self.target.strip_suffix('.').unwrap_or(&self.target);
        format!("{host}:{}", self.port)
    }
}

/// The members of a cluster, from SRV records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Servers {
    /// In the notation of `--initial-cluster`; never empty.
    pub cluster: String,
    /// Whether any of them uses TLS.
    pub secure: bool,
    /// The lookup error, if either `etcd-server-ssl` or `etcd-server` has no records.
    pub missing: Option<LookupError>,
}

/// The client endpoints of a cluster: each SRV record with its URL scheme, `http` or `https`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients(pub Vec<(Record, &'static str)>);

impl Clients {
    /// The URLs of the endpoints. As in etcd, hosts keep the trailing dot.
    pub fn urls(&self) -> Vec<String> {
        let url = |(record, scheme): &(Record, &str)| {
            format!("{scheme}://{}:{}", record.target, record.port)
        };
        self.0.iter().map(url).collect()
    }
}

/// A DNS resolver.
#[derive(Clone)]
pub struct Resolver {
    dns: TokioResolver,
    /// The first name server, for error texts.
    server: String,
}

impl Resolver {
    /// A resolver with the system's configuration. Without name servers it uses localhost, as Go does.
    ///
    /// # Errors
    /// The system's configuration is unusable.
    pub fn from_system() -> Result<Self, LookupError> {
        let (config, options) = read_system_conf().unwrap_or_else(|_| {
            let localhost = NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST));
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![localhost]);
            (config, ResolverOpts::default())
        });
        Self::new(config, options)
    }

    fn new(config: ResolverConfig, options: ResolverOpts) -> Result<Self, LookupError> {
        let server = config.name_servers().first().map(|server| {
            let port = server
                .connections
                .first()
                .map_or(DNS_PORT, |connection| connection.port);
            SocketAddr::new(server.ip, port).to_string()
        });
        let runtime = TokioRuntimeProvider::default();
        let dns = TokioResolver::builder_with_config(config, runtime)
            .with_options(options)
            .build();
        Ok(Self {
            dns: dns
                .map_err(|error| LookupError(format!("no name server can be asked: {error}")))?,
            server: server.unwrap_or_default(),
        })
    }

    /// The records of `service` in `domain`, in the order in which to try them.
    ///
    /// # Errors
    /// There are no records, or no name server responds.
    pub async fn lookup(&self, service: &str, domain: &str) -> Result<Vec<Record>, LookupError> {
        let name = format!("_{service}._tcp.{domain}");
        let lookup_error =
            |problem: &str| LookupError(format!("lookup {name} on {}: {problem}", self.server));
        let response = self
            .dns
            .srv_lookup(name.as_str())
            .await
            .map_err(|error| lookup_error(&go_error_text(&error)))?;
        let records: Vec<Record> = response
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(srv) => Some(Record {
                    target: srv.target.to_ascii(),
                    port: srv.port,
                    priority: srv.priority,
                    weight: srv.weight,
                }),
                _ => None,
            })
            .collect();
        if records.is_empty() {
            Err(lookup_error("no such host"))
        } else {
            Ok(order_records(records, |bound| rand::random_range(0..bound)))
        }
    }

    /// Lists the members in the SRV records of `domain`. The record whose address matches an `advertised` URL is this
    /// member and gets `name`. The other members are named by numbers from 0.
    ///
    /// # Errors
    /// No member was found. The text is etcd's.
    pub async fn lookup_members(
        &self,
        domain: &str,
        service_suffix: &str,
        own_name: &str,
        advertised: &[String],
    ) -> Result<Servers, LookupError> {
        let mut entries = Vec::new();
        let mut lookup_errors = Vec::new();
        for scheme in ["https", "http"] {
            let service = srv_service(SERVER_SERVICE, service_suffix, scheme);
            let lookup_result = self
                .lookup_for_scheme(scheme, &service, domain, own_name, advertised)
                .await;
            let problem = lookup_result.as_ref().err().map(|error| error.0.clone());
            info!(
                "service-scheme" = scheme,
                "service-name" = service,
                "server-name" = own_name,
                "discovery-srv" = domain,
                "advertise-peer-urls" = ?advertised,
                "found-cluster" = ?lookup_result.as_deref().unwrap_or_default(),
                error = problem,
                "get cluster for {} SRV",
                if scheme == "https" { "etcd-server-ssl" } else { SERVER_SERVICE },
            );
            match lookup_result {
                Ok(members) => entries.extend(members),
                Err(LookupError(problem)) => lookup_errors.push(problem),
            }
        }

        // One of the two services may have no records, as long as the other one lists members.
        let lookup_error =
            (!lookup_errors.is_empty()).then(|| LookupError(lookup_errors.join("\n")));
        if entries.is_empty() {
            return Err(lookup_error.unwrap_or_else(|| {
                LookupError(format!("no usable SRV records of members in {domain}"))
            }));
        }
        Ok(Servers {
            secure: entries.iter().any(|member| member.contains("https://")),
            cluster: entries.join(","),
            missing: lookup_error,
        })
    }

    /// Lists the members of one SRV service, each as `name=scheme://host:port`.
    async fn lookup_for_scheme(
        &self,
        scheme: &str,
        service: &str,
        domain: &str,
        own_name: &str,
        advertised: &[String],
    ) -> Result<Vec<String>, LookupError> {
        // To recognize this member's own record, collect (address, URL text, parsed URL) of its advertised URLs.
        let mut own_addresses = Vec::new();
        for url in advertised {
            let parsed_url = Url::parse(url).ok();
            let host_and_port = parsed_url
                .as_ref()
                .and_then(|url| Some((url.host_str()?.to_owned(), url.port_or_known_default()?)));
            let (host, port) =
                host_and_port.ok_or_else(|| LookupError(format!("{url} has no address")))?;
            let address = resolve_one(&host, port)
                .await
                .map_err(|error| LookupError(format!("lookup {host}: {error}")))?;
            own_addresses.push((address, url, parsed_url));
        }

        // The odd format of this text is etcd's.
        let query_error = |error: &LookupError| {
            LookupError(format!(
                "error querying DNS SRV records for _{service} {error}"
            ))
        };
        let records = self
            .lookup(service, domain)
            .await
            .map_err(|error| query_error(&error))?;

        let mut members = Vec::new();
        let mut last_problem = None;
        let mut other_member_count = 0;
        for record in records {
            let address = match resolve_one(&record.target, record.port).await {
                Ok(address) => address,
                Err(error) => {
                    last_problem = Some(format!("lookup {}: {error}", record.target));
                    continue;
                }
            };
            // If several advertised URLs have the record's address, the last one counts.
            let own_match = own_addresses
                .iter()
                .rfind(|(own_address, ..)| *own_address == address);
            let member_name = match own_match {
                Some(_) => own_name.to_owned(),
                // Other members are named "0", "1" and so on.
                None => {
                    other_member_count += 1;
                    (other_member_count - 1).to_string()
                }
            };
            let host_and_port = record.host_and_port();
            match own_match {
                Some((_, url, parsed_url))
                    if parsed_url.as_ref().map(Url::scheme) != Some(scheme) =>
                {
                    last_problem = Some(format!(
                        "bootstrap at {scheme}://{host_and_port} from DNS for {service} has scheme mismatch \
                         with expected peer {url}"
                    ));
                }
                _ => members.push(format!("{member_name}={scheme}://{host_and_port}")),
            }
        }

        // Unusable records are an error only if no record is usable.
        match last_problem {
            Some(problem) if members.is_empty() => Err(query_error(&LookupError(problem))),
            _ => Ok(members),
        }
    }

    /// The client endpoints in the SRV records of `domain`.
    ///
    /// # Errors
    /// No endpoint was found. The text is etcd's.
    pub async fn lookup_endpoints(
        &self,
        domain: &str,
        service_suffix: &str,
    ) -> Result<Clients, LookupError> {
        let mut all_endpoints = Clients::default();
        let mut problems = Vec::new();
        for scheme in ["https", "http"] {
            let service = srv_service(CLIENT_SERVICE, service_suffix, scheme);
            match self.lookup(&service, domain).await {
                Ok(records) => {
                    let endpoints = records.into_iter().map(|record| (record, scheme));
                    all_endpoints.0.extend(endpoints);
                }
                Err(LookupError(problem)) => problems.push(problem),
            }
        }
        // The lookup fails only if it failed for both schemes.
        match problems.as_slice() {
            [secure, plain] => Err(LookupError(format!(
                "dns lookup errors: {secure} and {plain}"
            ))),
            _ => Ok(all_endpoints),
        }
    }
}

/// The full name of an SRV service, such as `etcd-server-ssl-x` for the scheme `https` and the suffix `x`.
fn srv_service(service: &str, service_suffix: &str, scheme: &str) -> String {
    let tls_suffix = if scheme == "https" { TLS_SUFFIX } else { "" };
    match service_suffix {
        "" => format!("{service}{tls_suffix}"),
        name => format!("{service}{tls_suffix}-{name}"),
    }
}

/// Go's text for a failed query.
fn go_error_text(error: &NetError) -> String {
    match error {
        NetError::Timeout => "i/o timeout".to_owned(),
        NetError::Dns(DnsError::NoRecordsFound(no_records))
            if matches!(
                no_records.response_code,
                ResponseCode::NoError | ResponseCode::NXDomain
            ) =>
        {
            "no such host".to_owned()
        }
        NetError::Dns(_) => "server misbehaving".to_owned(),
        NetError::Io(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// Orders records by priority, and within a priority randomly by weight, as RFC 2782 specifies. `random(bound)` returns
/// a number in `0..bound`.
fn order_records(mut records: Vec<Record>, mut random: impl FnMut(u32) -> u32) -> Vec<Record> {
    records.sort_by_key(|record| (record.priority, record.weight));
    let mut ordered: Vec<Record> = Vec::with_capacity(records.len());
    while let Some(first) = records.first() {
        let priority = first.priority;
        let total_weight: u32 = records
            .iter()
            .take_while(|record| record.priority == priority)
            .map(|record| u32::from(record.weight))
            .sum();
        let index = match total_weight {
            0 => 0,
            total_weight => {
                // Choose the first record at which the running sum of weights reaches the random number.
                let mut remaining = random(total_weight + 1);
                let reaches_random_number = |record: &Record| {
                    let weight = u32::from(record.weight);
                    let is_chosen = remaining <= weight;
                    remaining = remaining.saturating_sub(weight);
                    is_chosen
                };
                records
                    .iter()
                    .position(reaches_random_number)
                    .unwrap_or_default()
            }
        };
        ordered.push(records.remove(index));
    }
    ordered
}

/// Resolves a host and port. As in Go, an IPv4 address is preferred.
async fn resolve_one(host: &str, port: u16) -> io::Result<SocketAddr> {
    let addresses = resolve(host, port).await?;
    let v4 = addresses.iter().find(|address| address.is_ipv4());
    v4.or(addresses.first())
        .copied()
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such host"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(target: &str, priority: u16, weight: u16) -> Record {
        Record {
            target: target.to_owned(),
            port: 2380,
            priority,
            weight,
        }
    }

    #[test]
    fn service_names_match_etcd() {
        assert_eq!(srv_service(SERVER_SERVICE, "", "https"), "etcd-server-ssl");
        assert_eq!(
            srv_service(SERVER_SERVICE, "x", "https"),
            "etcd-server-ssl-x"
        );
        assert_eq!(srv_service(CLIENT_SERVICE, "x", "http"), "etcd-client-x");
    }

    #[test]
    fn records_are_ordered_by_priority_and_weight() {
        // The arguments are (target, priority, weight).
        let records = vec![
            record("c.", 20, 5),
            record("a.", 10, 0),
            record("b.", 10, 3),
        ];
        let names = |records: Vec<Record>| -> String {
            records
                .iter()
                .map(|record| record.target.as_str())
                .collect()
        };
        // Within priority 10, the highest random number chooses "b" and the lowest "a". "c" always comes last.
        let with_highest_draws = order_records(records.clone(), |bound| bound - 1);
        assert_eq!(names(with_highest_draws), "b.a.c.");
        assert_eq!(names(order_records(records, |_| 0)), "a.b.c.");

        // Records without weights keep their order, and no random number is drawn.
        let equal = vec![record("b.", 0, 0), record("a.", 0, 0)];
        let unchanged = order_records(equal, |_| panic!("nothing is left to chance"));
        assert_eq!(names(unchanged), "b.a.");
    }

    #[tokio::test]
    async fn host_resolves_with_trailing_dot() {
        let port = 5;
        assert!(resolve_one("127.0.0.1", port).await.unwrap().is_ipv4());
        assert_eq!(
            resolve_one("localhost.", port).await.unwrap(),
            resolve_one("localhost", port).await.unwrap()
        );
        assert!(resolve_one("nothing.invalid.", port).await.is_err());
    }

    /// A lookup times out if the name server never responds.
    #[tokio::test]
    async fn unresponsive_name_server_times_out() {
        let silent_socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut server = NameServerConfig::udp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        for connection in &mut server.connections {
            connection.port = silent_socket.local_addr().unwrap().port();
        }
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let mut options = ResolverOpts::default();
        options.timeout = std::time::Duration::from_millis(20);
        options.attempts = 1;
        let resolver = Resolver::new(config, options).unwrap();
        let (service_suffix, member_name) = ("", "a");
        let error = resolver
            .lookup_members("example.com", service_suffix, member_name, &[])
            .await
            .unwrap_err()
            .to_string();
        let address = silent_socket.local_addr().unwrap();
        let timeout_message = |service: &str| {
            format!(
                "error querying DNS SRV records for _{service} lookup \
                 _{service}._tcp.example.com on {address}: i/o timeout"
            )
        };
        let expected = [
            timeout_message("etcd-server-ssl"),
            timeout_message("etcd-server"),
        ]
        .join("\n");
        assert_eq!(error, expected);
    }
}
