//! The command line of `cairn mcp`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use address::{Url, split_host_port};

use crate::{
    Client, Command, Error, KeyPair,
    client::CLIENT_FLAGS,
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
    /// Over stdio, the name under which a later process can repeat this one's claims.
    pub caller_id: Option<String>,
    /// The HTTP listener; stdio when `None`.
    pub http: Option<McpHttp>,
}

/// The HTTP listener of `cairn mcp`. Beyond loopback it has a certificate, and `trusted_ca`, `require_user` or `oauth`.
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
    /// Which bearer tokens are accepted. With `require_user`, a request needs a token or a password.
    pub oauth: Option<McpOAuth>,
    /// The allowed values of `Host`, besides loopback and the listen address.
    pub hosts: Vec<String>,
    /// The allowed values of `Origin`, each with its port.
    pub origins: Vec<String>,
}

/// The settings of `cairn mcp` as an OAuth resource server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct McpOAuth {
    /// The file of issuers.
    pub file: PathBuf,
    /// The URL that clients use for the MCP endpoint.
    pub resource: String,
    /// The users that may call, at least one. A final `*` matches any rest.
    pub users: Vec<String>,
    /// The scopes that clients should request.
    pub scopes: Vec<String>,
}

/// The flags that need `--listen-addr`.
const OF_HTTP: [&str; 10] = [
    "allowed-hosts",
    "allowed-origins",
    "allowed-users",
    "cert-file",
    "key-file",
    "oidc-file",
    "require-user",
    "resource-url",
    "scopes",
    "trusted-ca-file",
];

pub(crate) const COMMAND: PCommand = PCommand {
    group: "",
    name: MCP,
    words: "",
    shared: CLIENT_FLAGS,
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
        PFlag::new(
            "allowed-users",
            ValueType::Texts,
            "",
            "with --oidc-file, the users of tokens that may call, such as corp:ann; a final * matches any rest",
        ),
        PFlag::new(
            "caller-id",
            ValueType::Text,
            "",
            "over stdio, a name that only this agent uses, so that a new process can repeat a claim with its idempotency key",
        ),
        PFlag::new(
            "cert-file",
            ValueType::Text,
            "",
            "serve HTTPS with this TLS certificate file",
        ),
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
        PFlag::new(
            "oidc-file",
            ValueType::Text,
            "",
            "require a bearer token of one of the issuers in this file in each HTTP request",
        ),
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
            "resource-url",
            ValueType::Text,
            "",
            "with --oidc-file, the URL that clients use for this server, such as https://mcp.example.com/mcp",
        ),
        PFlag::new(
            "scopes",
            ValueType::Texts,
            "",
            "with --oidc-file, the OAuth scopes that clients should request",
        ),
        PFlag::new(
            "trusted-ca-file",
            ValueType::Text,
            "",
            "require a client certificate from this CA bundle of each HTTP client",
        ),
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
    let caller_id = Some(COMMAND.text(&values, "caller-id")).filter(|id| !id.is_empty());
    if caller_id.is_some() && values.is_set("listen-addr") {
        let text =
            "--caller-id is for stdio: over HTTP, give each agent its own user or certificate";
        return Err(refused(text.to_owned()));
    }
    Ok(Command::Mcp(Box::new(Mcp {
        client: Client::of(&COMMAND, &values, env)?,
        prefix,
        allow_delete: COMMAND.get_bool(&values, "allow-delete"),
        caller_id,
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
    let mut http = McpHttp {
        address,
        certificate,
        trusted_ca: path("trusted-ca-file"),
        require_user: COMMAND.get_bool(values, "require-user"),
        oauth: None,
        hosts: hosts.map(check_host).collect::<Result<_, _>>()?,
        origins: origins.map(parse_origin).collect::<Result<_, _>>()?,
    };
    if let Some((oauth, host)) = parse_oauth(values)? {
        http.oauth = Some(oauth);
        http.hosts.push(host);
    }
    if http.trusted_ca.is_some() && http.certificate.is_none() {
        return Err("--trusted-ca-file needs TLS: also give --cert-file and --key-file".to_owned());
    }
    let has_identity = http.require_user || http.trusted_ca.is_some() || http.oauth.is_some();
    if !(address.ip().is_loopback() || http.certificate.is_some() && has_identity) {
        return Err(format!(
            "other machines can reach {address}, so clients need TLS and an identity. Give --cert-file and \
             --key-file, and also --require-user (passwords of etcd users), --oidc-file (OAuth tokens) or \
             --trusted-ca-file (client certificates). Or listen on 127.0.0.1:{}",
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

/// Also returns the host of the resource's URL, which clients send as `Host`.
fn parse_oauth(values: &PValues) -> Result<Option<(McpOAuth, String)>, String> {
    let flags = ["oidc-file", "resource-url", "allowed-users", "scopes"];
    if !flags.iter().any(|name| values.is_set(name)) {
        return Ok(None);
    }
    let (file, resource) = (
        COMMAND.text(values, flags[0]),
        COMMAND.text(values, flags[1]),
    );
    let users = COMMAND.get_list(values, flags[2]);
    if file.is_empty() {
        return Err(
            "--resource-url, --allowed-users and --scopes are for tokens: also give --oidc-file"
                .to_owned(),
        );
    }
    let host = resource_host(&resource).ok_or(
        "--oidc-file needs --resource-url with the URL that clients use, such as https://mcp.example.com/mcp: \
         https unless on loopback, and without a query or a fragment",
    )?;
    // Many issuers give a token for any audience to each of their users, so the audience alone admits too many.
    let is_pattern =
        |user: &String| !user.is_empty() && !user.strip_suffix('*').unwrap_or(user).contains('*');
    if users.is_empty() || !users.iter().all(is_pattern) {
        return Err(
            "--oidc-file needs --allowed-users with the users that may call, such as corp:ann,kubernetes:*; \
             a * can stand only at the end"
                .to_owned(),
        );
    }
    let oauth = McpOAuth {
        file: file.into(),
        resource,
        users,
        scopes: parse_scopes(&COMMAND.get_list(values, flags[3]))?,
    };
    Ok(Some((oauth, host)))
}

/// Issuers show scopes as a list with spaces, so spaces separate them too. RFC 6749 has the allowed characters.
fn parse_scopes(lists: &[String]) -> Result<Vec<String>, String> {
    let check = |scope: &str| {
        if scope.contains(|c: char| !c.is_ascii_graphic() || "\"\\".contains(c)) {
            return Err(format!(
                "--scopes has {scope:?}: give scopes in ASCII, without quotes and backslashes"
            ));
        }
        Ok(scope.to_owned())
    };
    let scopes = lists.iter().flat_map(|list| list.split_whitespace());
    scopes.map(check).collect()
}

/// The host of a valid resource identifier, without its port. An IPv6 address keeps its brackets.
fn resource_host(resource: &str) -> Option<String> {
    let url = Url::parse(resource).ok()?;
    let host = url.host_str()?;
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_secure = url.scheme() == "https" || url.scheme() == "http" && is_loopback;
    let is_plain = |c: char| c.is_ascii_graphic() && !"?#@*\"\\".contains(c);
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    (is_secure && resource.chars().all(is_plain)).then_some(host)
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
