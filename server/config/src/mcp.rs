//! The command line of `cairn mcp`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use address::{Url, split_host_port};

use crate::{
    Client, Command, Error, KeyPair,
    calls::{
        CACERT, CERT, COMMAND_TIMEOUT, DIAL_TIMEOUT, ENDPOINTS, INSECURE_SKIP_TLS_VERIFY, KEY,
        PASSWORD, USER,
    },
    pflags::{PCommand, PFlag, PValues, ValueType},
};

/// The sub-command's name.
pub(crate) const MCP: &str = "mcp";

/// A parsed `cairn mcp` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mcp {
    /// How to connect to the store.
    pub client: Client,
    /// What all keys of the tools begin with. It ends with a slash.
    pub prefix: String,
    /// Whether the tool `delete` exists.
    pub allow_delete: bool,
    /// The HTTP listener; stdio when `None`.
    pub http: Option<McpHttp>,
}

/// The HTTP listener of `cairn mcp`. Beyond loopback it has a certificate, and `trusted_ca` or `require_user`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct McpHttp {
    /// The address to listen on.
    pub address: SocketAddr,
    /// The certificate, if it uses TLS.
    pub certificate: Option<KeyPair>,
    /// The CA bundle that clients' certificates must be from.
    pub trusted_ca: Option<PathBuf>,
    /// Whether each request must have the name and password of an etcd user.
    pub require_user: bool,
    /// The allowed values of `Host`, besides loopback and the listen address.
    pub hosts: Vec<String>,
    /// The allowed values of `Origin`, each with its port.
    pub origins: Vec<String>,
}

/// The flags that need `--listen-addr`.
const OF_HTTP: [&str; 6] = [
    "allowed-hosts",
    "allowed-origins",
    "cert-file",
    "key-file",
    "require-user",
    "trusted-ca-file",
];

const COMMAND: PCommand = PCommand {
    group: "",
    name: MCP,
    words: "",
    short: "Serve claims, keys and services of a Cairn or etcd cluster to agents, over the Model Context Protocol",
    flags: &[
        PFlag::new(
            "allow-delete",
            ValueType::Bool,
            "false",
            "offer the tool that deletes keys",
        ),
        PFlag::new(
            "allowed-hosts",
            ValueType::Texts,
            "",
            "host names that HTTP clients use for this server, besides localhost and the listen address",
        ),
        PFlag::new(
            "allowed-origins",
            ValueType::Texts,
            "",
            "values of the Origin header to accept, such as https://app.example.com",
        ),
        CACERT,
        CERT,
        PFlag::new(
            "cert-file",
            ValueType::Text,
            "",
            "serve HTTPS with this TLS certificate file",
        ),
        COMMAND_TIMEOUT,
        DIAL_TIMEOUT,
        ENDPOINTS,
        INSECURE_SKIP_TLS_VERIFY,
        KEY,
        PFlag::new(
            "key-file",
            ValueType::Text,
            "",
            "serve HTTPS with this TLS key file",
        ),
        PFlag::new(
            "listen-addr",
            ValueType::Text,
            "",
            "serve Streamable HTTP on this address, such as 127.0.0.1:2390, instead of standard input and output",
        ),
        PASSWORD,
        PFlag::new(
            "prefix",
            ValueType::Text,
            "mcp/",
            "the tools see and change only keys with this prefix",
        ),
        PFlag::new(
            "require-user",
            ValueType::Bool,
            "false",
            "require the name and password of an etcd user in each HTTP request, and run its calls as that user",
        ),
        PFlag::new(
            "trusted-ca-file",
            ValueType::Text,
            "",
            "require a client certificate from this CA bundle of each HTTP client",
        ),
        USER,
    ],
};

/// Parses the arguments after `mcp`.
pub(crate) fn parse(args: &[String], env: &BTreeMap<String, String>) -> Result<Command, Error> {
    let values = match COMMAND.parse(args)? {
        Ok(values) => values,
        Err(said) => return Ok(said),
    };
    let refused = |text: String| Error::Command(format!("Error: {text}\nSee 'cairn mcp --help'."));
    let prefix = COMMAND.text(&values, "prefix");
    // Without the slash, the prefixes "team" and "teamkeys/" would share keys.
    if !prefix.ends_with('/') {
        let text = "--prefix must end with a slash, as in --prefix=agents/";
        return Err(refused(text.to_owned()));
    }
    Ok(Command::Mcp(Box::new(Mcp {
        client: Client::of(&COMMAND, &values, env)?,
        prefix,
        allow_delete: COMMAND.get_bool(&values, "allow-delete"),
        http: parse_http(&values).map_err(refused)?,
    })))
}

fn parse_http(values: &PValues) -> Result<Option<McpHttp>, String> {
    if !values.is_set("listen-addr") {
        return match OF_HTTP.iter().find(|name| values.is_set(name)) {
            Some(name) => Err(format!("--{name} is for HTTP: also give --listen-addr")),
            None => Ok(None),
        };
    }
    let address = parse_address(&COMMAND.text(values, "listen-addr"))
        .ok_or("--listen-addr must be an IP address and a port, such as 127.0.0.1:2390")?;
    let path = |name| {
        let text = COMMAND.text(values, name);
        (!text.is_empty()).then(|| PathBuf::from(text))
    };
    let certificate = match (path("cert-file"), path("key-file")) {
        (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
        (None, None) => None,
        _ => return Err("--cert-file and --key-file belong together: give both".to_owned()),
    };
    let hosts = COMMAND.get_list(values, "allowed-hosts").into_iter();
    let origins = COMMAND.get_list(values, "allowed-origins").into_iter();
    let http = McpHttp {
        address,
        certificate,
        trusted_ca: path("trusted-ca-file"),
        require_user: COMMAND.get_bool(values, "require-user"),
        hosts: hosts.map(check_host).collect::<Result<_, _>>()?,
        origins: origins.map(parse_origin).collect::<Result<_, _>>()?,
    };
    if http.trusted_ca.is_some() && http.certificate.is_none() {
        return Err("--trusted-ca-file needs TLS: also give --cert-file and --key-file".to_owned());
    }
    let has_identity = http.require_user || http.trusted_ca.is_some();
    if !(address.ip().is_loopback() || http.certificate.is_some() && has_identity) {
        return Err(format!(
            "other machines can reach {address}, so clients need TLS and an identity. Give --cert-file and \
             --key-file, and also --require-user (passwords of etcd users) or --trusted-ca-file (client \
             certificates). Or listen on 127.0.0.1:{}",
            address.port()
        ));
    }
    if address.ip().is_unspecified() && http.hosts.is_empty() {
        return Err(format!(
            "{address} does not name this server: give the host names that clients use in --allowed-hosts"
        ));
    }
    Ok(Some(http))
}

/// No name but localhost is accepted, so that it is known here whether the address is loopback.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = split_host_port(text)?;
    let ip: IpAddr = match host {
        "" => Ipv4Addr::UNSPECIFIED.into(),
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.parse().ok()?,
    };
    Some(SocketAddr::new(ip.to_canonical(), port.parse().ok()?))
}

fn check_host(host: String) -> Result<String, String> {
    if host.is_empty() || host.contains(['/', '*', ' ']) {
        return Err(format!(
            "--allowed-hosts has {host:?}: give names such as mcp.example.com, without a scheme or wildcard"
        ));
    }
    Ok(host)
}

/// Adds the default port, because an origin without one would match every port.
fn parse_origin(origin: String) -> Result<String, String> {
    let parse = || {
        let url = Url::parse(&origin).ok()?;
        let (scheme, authority) = (url.scheme(), url.authority());
        if url.host_str()?.contains('*') || !matches!(url.path(), "" | "/") {
            return None;
        }
        Some(match (url.port(), url.port_or_known_default()) {
            (None, Some(port)) => format!("{scheme}://{authority}:{port}"),
            _ => format!("{scheme}://{authority}"),
        })
    };
    parse().ok_or_else(|| {
        format!("--allowed-origins has {origin:?}: give origins such as https://app.example.com")
    })
}
