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
const SERVERS: &str = "etcd-server";
const CLIENTS: &str = "etcd-client";
/// The suffix of a service that uses TLS.
const SECURE: &str = "-ssl";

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
    /// The host for URLs, without the trailing dot.
    fn host(&self) -> String {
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
    /// The lookup error, if one of the two services has no records.
    pub missing: Option<LookupError>,
}

/// The client endpoints of a cluster, from SRV records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Clients(pub Vec<(Record, &'static str)>);

impl Clients {
    /// Their URLs. As in etcd, hosts keep the trailing dot.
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
        let settings = read_system_conf().unwrap_or_else(|_| {
            let own = NameServerConfig::udp_and_tcp(IpAddr::V4(Ipv4Addr::LOCALHOST));
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![own]);
            (config, ResolverOpts::default())
        });
        Self::of(settings.0, settings.1)
    }

    fn of(config: ResolverConfig, options: ResolverOpts) -> Result<Self, LookupError> {
        let server = config.name_servers().first().map(|server| {
            let port = server.connections.first().map_or(53, |how| how.port);
            SocketAddr::new(server.ip, port).to_string()
        });
        let runtime = TokioRuntimeProvider::default();
        let builder = TokioResolver::builder_with_config(config, runtime).with_options(options);
        let dns = builder.build();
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
        let failed = |why: &str| LookupError(format!("lookup {name} on {}: {why}", self.server));
        let answer = self.dns.srv_lookup(name.as_str()).await;
        let answer = answer.map_err(|error| failed(&reason(&error)))?;
        let records = answer
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(found) => Some(Record {
                    target: found.target.to_ascii(),
                    port: found.port,
                    priority: found.priority,
                    weight: found.weight,
                }),
                _ => None,
            });
        let records: Vec<Record> = records.collect();
        if records.is_empty() {
            Err(failed("no such host"))
        } else {
            Ok(in_order(records, |below| rand::random_range(0..below)))
        }
    }

    /// The members in the SRV records of `domain`. The one whose address matches an `advertised` URL is called `name`;
    /// the others are numbered.
    ///
    /// # Errors
    /// No member was found. The text is etcd's.
    pub async fn lookup_members(
        &self,
        domain: &str,
        service_name: &str,
        name: &str,
        advertised: &[String],
    ) -> Result<Servers, LookupError> {
        let mut cluster = Vec::new();
        let mut missing = Vec::new();
        for scheme in ["https", "http"] {
            let service = service(SERVERS, service_name, scheme);
            let found = self
                .scheme(scheme, &service, domain, name, advertised)
                .await;
            let problem = found.as_ref().err().map(|error| error.0.clone());
            info!(
                "service-scheme" = scheme,
                "service-name" = service,
                "server-name" = name,
                "discovery-srv" = domain,
                "advertise-peer-urls" = ?advertised,
                "found-cluster" = ?found.as_deref().unwrap_or_default(),
                error = problem,
                "get cluster for {} SRV",
                if scheme == "https" { "etcd-server-ssl" } else { SERVERS },
            );
            match found {
                Ok(found) => cluster.extend(found),
                Err(LookupError(why)) => missing.push(why),
            }
        }
        let missing = (!missing.is_empty()).then(|| LookupError(missing.join("\n")));
        match (cluster.is_empty(), missing) {
            (true, missing) => Err(missing.unwrap_or_else(|| {
                LookupError(format!("no usable SRV records of members in {domain}"))
            })),
            (false, missing) => Ok(Servers {
                secure: cluster.iter().any(|member| member.contains("https://")),
                cluster: cluster.join(","),
                missing,
            }),
        }
    }

    /// Like `lookup_members`, for one scheme.
    async fn scheme(
        &self,
        scheme: &str,
        service: &str,
        domain: &str,
        name: &str,
        advertised: &[String],
    ) -> Result<Vec<String>, LookupError> {
        let mut own = Vec::new();
        for url in advertised {
            let parsed = Url::parse(url).ok();
            let place = parsed
                .as_ref()
                .and_then(|url| Some((url.host_str()?.to_owned(), url.port_or_known_default()?)));
            let (host, port) = place.ok_or_else(|| LookupError(format!("{url} has no address")))?;
            let address = address(&host, port).await;
            let address =
                address.map_err(|error| LookupError(format!("lookup {host}: {error}")))?;
            own.push((address, url, parsed));
        }
        let queried = |error: &LookupError| {
            LookupError(format!(
                "error querying DNS SRV records for _{service} {error}"
            ))
        };
        let records = self.lookup(service, domain).await;
        let records = records.map_err(|error| queried(&error))?;
        let (mut found, mut problem) = (Vec::new(), None);
        let mut unnamed = 0;
        for record in records {
            let address = match address(&record.target, record.port).await {
                Ok(address) => address,
                Err(error) => {
                    problem = Some(format!("lookup {}: {error}", record.target));
                    continue;
                }
            };
            let is_own = own.iter().rfind(|(own, ..)| *own == address);
            let member = match is_own {
                Some(_) => name.to_owned(),
                None => {
                    unnamed += 1;
                    (unnamed - 1).to_string()
                }
            };
            let host = record.host();
            match is_own {
                Some((_, url, parsed)) if parsed.as_ref().map(Url::scheme) != Some(scheme) => {
                    problem = Some(format!(
                        "bootstrap at {scheme}://{host} from DNS for {service} has scheme mismatch \
                         with expected peer {url}"
                    ));
                }
                _ => found.push(format!("{member}={scheme}://{host}")),
            }
        }
        match (found.is_empty(), problem) {
            (true, Some(problem)) => Err(queried(&LookupError(problem))),
            _ => Ok(found),
        }
    }

    /// The client endpoints in the SRV records of `domain`.
    ///
    /// # Errors
    /// No endpoint was found. The text is etcd's.
    pub async fn lookup_endpoints(
        &self,
        domain: &str,
        service_name: &str,
    ) -> Result<Clients, LookupError> {
        let mut clients = Clients::default();
        let mut problems = Vec::new();
        for scheme in ["https", "http"] {
            let service = service(CLIENTS, service_name, scheme);
            match self.lookup(&service, domain).await {
                Ok(found) => {
                    let found = found.into_iter().map(|record| (record, scheme));
                    clients.0.extend(found);
                }
                Err(error) => problems.push(error.0),
            }
        }
        match problems.as_slice() {
            [secure, plain] => Err(LookupError(format!(
                "dns lookup errors: {secure} and {plain}"
            ))),
            _ => Ok(clients),
        }
    }
}

/// The name of a service with its suffixes.
fn service(service: &str, service_name: &str, scheme: &str) -> String {
    let secure = if scheme == "https" { SECURE } else { "" };
    match service_name {
        "" => format!("{service}{secure}"),
        name => format!("{service}{secure}-{name}"),
    }
}

/// Go's text for a failed query.
fn reason(error: &NetError) -> String {
    match error {
        NetError::Timeout => "i/o timeout".to_owned(),
        NetError::Dns(DnsError::NoRecordsFound(none))
            if matches!(
                none.response_code,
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

/// Orders records by priority, and within a priority randomly by weight, as RFC 2782 specifies. `random(below)` returns
/// a number in `0..below`.
fn in_order(mut records: Vec<Record>, mut random: impl FnMut(u32) -> u32) -> Vec<Record> {
    records.sort_by_key(|record| (record.priority, record.weight));
    let mut ordered: Vec<Record> = Vec::with_capacity(records.len());
    while let Some(first) = records.first() {
        let priority = first.priority;
        let others = records
            .iter()
            .take_while(|record| record.priority == priority);
        let sum: u32 = others.map(|record| u32::from(record.weight)).sum();
        let at = match sum {
            0 => 0,
            sum => {
                let mut left = random(sum + 1);
                let is_it = |record: &Record| {
                    let weight = u32::from(record.weight);
                    let is_it = left <= weight;
                    left = left.saturating_sub(weight);
                    is_it
                };
                records.iter().position(is_it).unwrap_or_default()
            }
        };
        ordered.push(records.remove(at));
    }
    ordered
}

/// Resolves a host and port. As in Go, an IPv4 address is preferred.
async fn address(host: &str, port: u16) -> io::Result<SocketAddr> {
    let found = resolve(host, port).await?;
    let v4 = found.iter().find(|address| address.is_ipv4());
    let first = v4.or(found.first()).copied();
    first.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such host"))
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
    fn services_have_etcds_names() {
        assert_eq!(service(SERVERS, "", "https"), "etcd-server-ssl");
        assert_eq!(service(SERVERS, "x", "https"), "etcd-server-ssl-x");
        assert_eq!(service(CLIENTS, "x", "http"), "etcd-client-x");
    }

    #[test]
    fn records_come_by_priority_and_by_weight() {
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
        let greatest = in_order(records.clone(), |below| below - 1);
        assert_eq!(names(greatest), "b.a.c.");
        assert_eq!(names(in_order(records, |_| 0)), "a.b.c.");
        let equal = vec![record("b.", 0, 0), record("a.", 0, 0)];
        let unchanged = in_order(equal, |_| panic!("nothing is left to chance"));
        assert_eq!(names(unchanged), "b.a.");
    }

    #[tokio::test]
    async fn a_name_is_found_with_its_dot() {
        assert!(address("127.0.0.1", 5).await.unwrap().is_ipv4());
        assert_eq!(
            address("localhost.", 5).await.unwrap(),
            address("localhost", 5).await.unwrap()
        );
        assert!(address("nothing.invalid.", 5).await.is_err());
    }

    /// A lookup times out if the name server never responds.
    #[tokio::test]
    async fn a_silent_name_server_is_an_error() {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let mut server = NameServerConfig::udp(IpAddr::V4(Ipv4Addr::LOCALHOST));
        for how in &mut server.connections {
            how.port = silent.local_addr().unwrap().port();
        }
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let mut options = ResolverOpts::default();
        options.timeout = std::time::Duration::from_millis(20);
        options.attempts = 1;
        let resolver = Resolver::of(config, options).unwrap();
        let error = resolver.lookup_members("example.com", "", "a", &[]).await;
        let error = error.unwrap_err().to_string();
        let address = silent.local_addr().unwrap();
        let expected = |service: &str| {
            format!(
                "error querying DNS SRV records for _{service} lookup \
                 _{service}._tcp.example.com on {address}: i/o timeout"
            )
        };
        let expected = [expected("etcd-server-ssl"), expected("etcd-server")].join("\n");
        assert_eq!(error, expected);
    }
}
