//! The command line of `cairn mcp`.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use address::{Url, split_host_port};
use clap::{ArgMatches, Parser};
use config::{Client, Environment, KeyPair, values::non_empty_path};
use syntax::{
    EarlyExit,
    clap_parser::{self, is_set},
    client_flags,
    pflags::{parse_duration, split_list},
};

pub(crate) const MCP: &str = "mcp";

/// A parsed `cairn mcp` command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mcp {
    /// How to connect to the store.
    pub client: Client,
    /// The prefix of all keys that the MCP tools see and change. It ends with a slash.
    pub prefix: String,
    /// Whether the tool `delete` exists.
    pub allow_delete: bool,
    /// Whether the tools that only read may see keys outside the prefix.
    pub allow_inspect: bool,
    /// How many finished jobs a queue keeps; 0 for all.
    pub keep_jobs: u32,
    /// For how long it keeps them; 0 for ever.
    pub keep_jobs_for: Duration,
    /// The folder of a store that is started if none runs there. It replaces the endpoints of `client`.
    pub data_dir: Option<PathBuf>,
    /// Identifies the agent over stdio. With the same ID, a restarted process can retry a request idempotently.
    pub caller_id: Option<String>,
    /// The HTTP listener; stdio when `None`.
    pub http: Option<McpHttp>,
}

/// The HTTP listener of `cairn mcp`. Unless it listens on loopback, it has a certificate and identifies its clients by
/// `trusted_ca`, `require_user` or `oauth`.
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
    /// The file with the secret that clients need if there is no other login; `None` for the default file.
    pub secret_file: Option<PathBuf>,
    /// The allowed values of `Host`, besides loopback and the listen address.
    pub hosts: Vec<String>,
    /// The allowed values of `Origin`, each with its port.
    pub origins: Vec<String>,
}

/// The settings of `cairn mcp` as an OAuth resource server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct McpOAuth {
    /// The file that lists the trusted OIDC issuers.
    pub file: PathBuf,
    /// The URL that clients use for the MCP endpoint.
    pub resource: String,
    /// The users that may call without restriction. A final `*` matches any rest.
    pub users: Vec<String>,
    /// Pairs of a group and an etcd role. The members of the group may do what the role allows.
    pub group_roles: Vec<(String, String)>,
    /// The scopes that clients should request.
    pub scopes: Vec<String>,
}

/// The flags that need `--listen-addr`.
const HTTP_FLAGS: [&str; 12] = [
    "allowed-hosts",
    "allowed-origins",
    "allowed-users",
    "cert-file",
    "group-roles",
    "key-file",
    "oidc-file",
    "require-user",
    "resource-url",
    "scopes",
    "secret-file",
    "trusted-ca-file",
];

/// Serve claims, jobs, keys and services of a Cairn or etcd cluster to agents, over the Model Context Protocol
#[derive(Parser)]
#[command(name = MCP, args = client_flags::clap_args())]
pub(crate) struct McpArgs {
    /// Use the store in this directory instead of --endpoints, and start it if none runs there
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// The tools see and change only keys with this prefix
    #[arg(long, default_value = "mcp/")]
    prefix: String,
    /// Offer the tool that deletes keys
    #[arg(long)]
    allow_delete: bool,
    /// Let the tools ls, du, history and diff read all keys of the store, not only those with the prefix
    #[arg(long)]
    allow_inspect: bool,
    /// How many finished jobs each queue keeps; 0 for no limit
    #[arg(long, value_name = "N", default_value = "10000")]
    keep_jobs: u32,
    /// For how long it keeps them; 0 for no limit
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = parse_duration)]
    keep_jobs_for: Duration,
    /// Over stdio, a name that only this agent uses, so that a new process can recover its claims
    #[arg(long, value_name = "NAME")]
    caller_id: Option<String>,
    /// Serve Streamable HTTP on this address, such as 127.0.0.1:2390, instead of standard input and output
    #[arg(long, value_name = "ADDRESS")]
    listen_addr: Option<String>,
    /// Without another login, require the secret in this file of each HTTP client, and create the file if it is missing; by default ~/.local/state/cairn/mcp-PORT.secret
    #[arg(long, value_name = "FILE")]
    secret_file: Option<String>,
    /// The host names that HTTP clients use for this server, besides localhost and the listen address
    #[arg(long, value_name = "HOSTS")]
    allowed_hosts: Vec<String>,
    /// The values of the Origin header to accept, such as https://app.example.com
    #[arg(long, value_name = "ORIGINS")]
    allowed_origins: Vec<String>,
    /// Serve HTTPS with this TLS certificate file
    #[arg(long, value_name = "FILE")]
    cert_file: Option<String>,
    /// Serve HTTPS with this TLS key file
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
    /// Require a client certificate from this CA bundle of each HTTP client
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<String>,
    /// Require the name and password of an etcd user in each HTTP request, and run its calls as that user
    #[arg(long)]
    require_user: bool,
    /// Require a bearer token of one of the issuers in this file in each HTTP request
    #[arg(long, value_name = "FILE")]
    oidc_file: Option<String>,
    /// With --oidc-file, the URL that clients use for this server, such as https://mcp.example.com/mcp
    #[arg(long, value_name = "URL")]
    resource_url: Option<String>,
    /// With --oidc-file, the users of tokens that may call, such as corp:ann; a final * matches any rest
    #[arg(long, value_name = "USERS")]
    allowed_users: Vec<String>,
    /// With --oidc-file, the etcd role that a group of the tokens gets, such as corp:agents=worker
    #[arg(long, value_name = "GROUP=ROLE")]
    group_roles: Vec<String>,
    /// With --oidc-file, the OAuth scopes that clients should request
    #[arg(long)]
    scopes: Vec<String>,
}

/// Parses the arguments after `mcp`.
pub(crate) fn parse(args: Vec<String>, env: &Environment) -> Result<Mcp, EarlyExit> {
    clap_parser::parse(args, |args: McpArgs, matches| {
        // Without the slash, the prefixes "team" and "teamkeys/" would share keys.
        if !args.prefix.ends_with('/') {
            return Err("--prefix must end with a slash, as in --prefix=agents/".to_owned());
        }
        let caller_id = args.caller_id.clone().filter(|id| !id.is_empty());
        if caller_id.is_some() && args.listen_addr.is_some() {
            return Err(
                "--caller-id is for stdio: over HTTP, give each agent its own user or certificate"
                    .to_owned(),
            );
        }

        if args.data_dir.is_some() && is_set(matches, "endpoints") {
            return Err("--data-dir and --endpoints name two stores: give one of them".to_owned());
        }

        Ok(Mcp {
            client: client_flags::from_clap(matches, env)?,
            http: parse_http(&args, matches)?,
            prefix: args.prefix,
            allow_delete: args.allow_delete,
            allow_inspect: args.allow_inspect,
            keep_jobs: args.keep_jobs,
            keep_jobs_for: args.keep_jobs_for,
            data_dir: args.data_dir,
            caller_id,
        })
    })
}

fn parse_http(args: &McpArgs, matches: &ArgMatches) -> Result<Option<McpHttp>, String> {
    let Some(listen_addr) = &args.listen_addr else {
        // Over stdio, refuse any flag for HTTP. clap's IDs have underscores instead of dashes.
        return match HTTP_FLAGS
            .iter()
            .find(|name| is_set(matches, &name.replace('-', "_")))
        {
            Some(name) => Err(format!("--{name} is for HTTP: also give --listen-addr")),
            None => Ok(None),
        };
    };

    let address = parse_address(listen_addr)
        .ok_or("--listen-addr must be an IP address and a port, such as 127.0.0.1:2390")?;
    let path = |value: &Option<String>| value.clone().and_then(non_empty_path);
    let certificate = match (path(&args.cert_file), path(&args.key_file)) {
        (Some(certificate), Some(key)) => Some(KeyPair { certificate, key }),
        (None, None) => None,
        _ => return Err("--cert-file and --key-file belong together: give both".to_owned()),
    };

    let mut http = McpHttp {
        address,
        certificate,
        trusted_ca: path(&args.trusted_ca_file),
        require_user: args.require_user,
        oauth: None,
        secret_file: path(&args.secret_file),
        hosts: list_items(&args.allowed_hosts)
            .map(check_host)
            .collect::<Result<_, _>>()?,
        origins: list_items(&args.allowed_origins)
            .map(parse_origin)
            .collect::<Result<_, _>>()?,
    };
    if let Some((oauth, host)) = parse_oauth(args)? {
        http.oauth = Some(oauth);
        http.hosts.push(host);
    }
    check_exposure(&http)?;
    Ok(Some(http))
}

/// The items of a flag that takes a comma-separated list and may be repeated.
fn list_items(lists: &[String]) -> impl Iterator<Item = String> {
    lists.iter().flat_map(|list| split_list(list))
}

/// Refuses a listener that other machines could use without TLS and an identity.
fn check_exposure(http: &McpHttp) -> Result<(), String> {
    let address = http.address;
    if http.trusted_ca.is_some() && http.certificate.is_none() {
        return Err("--trusted-ca-file needs TLS: also give --cert-file and --key-file".to_owned());
    }
    let has_identity = http.require_user || http.trusted_ca.is_some() || http.oauth.is_some();
    if has_identity && http.secret_file.is_some() {
        return Err(
            "--secret-file is for a server without --require-user, --oidc-file and --trusted-ca-file: give only one kind of login"
                .to_owned(),
        );
    }
    let is_protected = http.certificate.is_some() && has_identity;
    if !address.ip().is_loopback() && !is_protected {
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
    Ok(())
}

/// Reads the OAuth flags; `None` if none is set. Also returns the host of `--resource-url`, which clients send as
/// `Host`.
fn parse_oauth(args: &McpArgs) -> Result<Option<(McpOAuth, String)>, String> {
    let has_oauth_flags = args.oidc_file.is_some()
        || args.resource_url.is_some()
        || !args.allowed_users.is_empty()
        || !args.group_roles.is_empty()
        || !args.scopes.is_empty();
    if !has_oauth_flags {
        return Ok(None);
    }
    let Some(file) = args.oidc_file.clone().and_then(non_empty_path) else {
        return Err(
            "--resource-url, --allowed-users, --group-roles and --scopes are for tokens: also give --oidc-file"
                .to_owned(),
        );
    };

    let resource = args.resource_url.clone().unwrap_or_default();
    let host = resource_host(&resource).ok_or(
        "--oidc-file needs --resource-url with the URL that clients use, such as https://mcp.example.com/mcp: \
         https unless on loopback, and without a query or a fragment",
    )?;

    // A list of users or groups is required: many issuers give any of their users a token for any audience.
    let users: Vec<String> = list_items(&args.allowed_users).collect();
    let is_valid_pattern =
        |user: &String| !user.is_empty() && !user.strip_suffix('*').unwrap_or(user).contains('*');
    if (users.is_empty() && args.group_roles.is_empty()) || !users.iter().all(is_valid_pattern) {
        return Err(
            "--oidc-file needs --allowed-users with the users that may call, such as corp:ann,kubernetes:*, or \
             --group-roles; a * can stand only at the end"
                .to_owned(),
        );
    }

    let oauth = McpOAuth {
        file,
        resource,
        users,
        group_roles: list_items(&args.group_roles)
            .map(parse_group_role)
            .collect::<Result<_, _>>()?,
        scopes: parse_scopes(&args.scopes)?,
    };
    Ok(Some((oauth, host)))
}

/// The name of a group may have an equals sign, as one from LDAP does.
fn parse_group_role(pair: String) -> Result<(String, String), String> {
    match pair.rsplit_once('=') {
        Some((group, role)) if !group.is_empty() && !role.is_empty() => {
            Ok((group.to_owned(), role.to_owned()))
        }
        _ => Err(format!(
            "--group-roles has {pair:?}: give GROUP=ROLE, such as corp:agents=worker"
        )),
    }
}

/// Splits `--scopes` at commas and at spaces, because issuers show scopes separated by spaces. RFC 6749 defines the
/// allowed characters.
fn parse_scopes(lists: &[String]) -> Result<Vec<String>, String> {
    let check_scope = |scope: &str| {
        if scope.contains(|c: char| !c.is_ascii_graphic() || "\"\\".contains(c)) {
            return Err(format!(
                "--scopes has {scope:?}: give scopes in ASCII, without quotes and backslashes"
            ));
        }
        Ok(scope.to_owned())
    };
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .flat_map(str::split_whitespace)
        .map(check_scope)
        .collect()
}

/// The host of `--resource-url`, without its port; `None` if the URL is not valid as an OAuth resource identifier. An
/// IPv6 address keeps its brackets.
fn resource_host(resource: &str) -> Option<String> {
    let url = Url::parse(resource).ok()?;
    let host = url.host_str()?;
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let is_secure = url.scheme() == "https" || url.scheme() == "http" && is_loopback;
    let is_allowed_char = |c: char| c.is_ascii_graphic() && !"?#@*\"\\".contains(c);
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    (is_secure && resource.chars().all(is_allowed_char)).then_some(host)
}

/// Parses `--listen-addr`. The only accepted host name is localhost: for others, only DNS could say whether they are
/// loopback.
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

/// Validates an item of `--allowed-origins`, and adds the default port: an origin without one would match every port.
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

#[cfg(test)]
mod tests {
    use crate::command_line::tests::parse_args;

    #[test]
    fn public_mcp_listener_needs_tls_and_identity() {
        let parse = |line: &str| {
            let args: Vec<&str> = ["mcp"].into_iter().chain(line.split(' ')).collect();
            parse_args(&args).map_err(|error| error.to_string())
        };
        // Loopback addresses need neither TLS nor an identity.
        for host in ["127.0.0.2", "localhost", "[::1]", "[::ffff:127.0.0.1]"] {
            parse(&format!("--listen-addr={host}:1")).unwrap();
        }

        // Other addresses need TLS and a client identity. `--user` is only the server's own login at the cluster.
        let tls = "--cert-file=c --key-file=k";
        for host in ["", "0.0.0.0", "[::]", "192.0.2.1"] {
            let listen = format!("--listen-addr={host}:1 --allowed-hosts=h");
            for extra in ["--user=a:b", "--require-user", tls] {
                let error = parse(&format!("{listen} {extra}")).unwrap_err();
                assert!(error.contains("need TLS and an identity"), "{error}");
            }
            // An identity without TLS is not enough either.
            parse(&format!("{listen} --trusted-ca-file=t")).unwrap_err();
            for identity in ["--require-user", "--trusted-ca-file=t"] {
                parse(&format!("{listen} {tls} {identity}")).unwrap();
            }
        }

        // Allowed hosts take no wildcard or scheme. Allowed origins need a scheme, and take no wildcard.
        for invalid in [
            "hosts=*",
            "hosts=https://h",
            "origins=*",
            "origins=https://*.a",
            "origins=a",
        ] {
            parse(&format!("--listen-addr=localhost:1 --allowed-{invalid}")).unwrap_err();
        }
    }
}
