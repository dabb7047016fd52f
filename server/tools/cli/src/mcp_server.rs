//! `cairn mcp`: connects the crate `mcp` to the store, and to stdio or an HTTP listener.

pub(crate) mod grammar;

use std::{env, net::SocketAddr, path::PathBuf, process::ExitCode, sync::Arc, thread};

use anyhow::Context;
use api::CommonName;
use client::{Failover, Login};
use config::Client;
use listen::{BoundSockets, TlsMode};
use mcp::{HttpOptions, OAuth, Required, Server};
use oidc::Verifier;
use process::{
    command::{self, wait_for_signal},
    format_error, systemd,
};
use tls::{Acceptor, Pair, Tls};
use tokio::sync::watch;
use tracing::{error, info};

use self::grammar::{Mcp, McpHttp};
use crate::{
    local_store::LocalStore,
    secret::{Secret, own_home},
};

/// Maximum number of requests on one HTTP/2 connection.
const MAX_STREAMS: u32 = 1024;

/// Runs the server until a signal, or until standard input ends. Logs and errors go to standard error.
pub fn start(settings: &Mcp) -> ExitCode {
    command::run_to_end(async {
        let verbose = false;
        logging::init_default(verbose)?;
        Ok(run(settings).await?)
    })
}

async fn run(settings: &Mcp) -> anyhow::Result<()> {
    let mut client = settings.client.clone();
    if let Some(folder) = &settings.data_dir {
        let store = LocalStore::open(folder)?;
        // The variables of etcdctl may describe another cluster.
        client = Client {
            endpoints: vec![store.endpoint()],
            certificate: None,
            ca: None,
            ..client
        };
        thread::spawn(move || {
            error!(
                error = format_error(&store.keep_running()),
                "stopping the MCP server"
            );
            logging::flush();
            std::process::exit(command::FAILED.into());
        });
    }
    let server = Server::new(mcp::Options {
        store: Failover::from_settings(&client)?,
        login: Login::from_settings(&client)?,
        prefix: settings.prefix.clone(),
        allow_delete: settings.allow_delete,
        allow_inspect: settings.allow_inspect,
        retention: mcp::Retention {
            jobs: settings.keep_jobs,
            age: settings.keep_jobs_for,
        },
    });

    let shutdown_signal = async {
        if let Err(error) = wait_for_signal().await {
            error!(error = format_error(&error), "stopping the MCP server");
        }
    };
    info!(endpoints = ?client.endpoints, prefix = settings.prefix, "starting an MCP server");
    match &settings.http {
        Some(http) => serve_http(&server, http, shutdown_signal).await,
        None => {
            let served = server
                .serve_stdio(settings.caller_id.clone(), shutdown_signal)
                .await;
            served.context("could not serve MCP on standard input and output")
        }
    }
}

async fn serve_http(
    server: &Server,
    http: &McpHttp,
    shutdown_signal: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let tls_mode = load_tls(http)?;
    let oauth = load_oauth(http)?;
    let reuse_port = false;
    let listener = listen::bind_tcp(http.address, reuse_port).with_context(|| {
        let address = http.address;
        format!("could not listen on {address}; is another server running on that port?")
    })?;
    let address = SocketAddr::new(http.address.ip(), listener.local_addr()?.port());
    let scheme = if http.certificate.is_some() {
        "https"
    } else {
        "http"
    };

    let mut options = HttpOptions {
        required: if http.require_user {
            Required::User
        } else if oauth.is_some() {
            Required::Token
        } else if http.trusted_ca.is_some() {
            Required::Certificate
        } else {
            Required::Secret
        },
        has_secret: None,
        oauth,
        certificate_name: |extensions| Some(extensions.get::<CommonName>()?.0.to_string()),
        hosts: http.hosts.clone(),
        origins: http.origins.clone(),
    };
    if options.required == Required::Secret {
        let secret = load_secret(http)?;
        options.has_secret = Some(Box::new(move |headers, uri| secret.is_in(headers, uri)));
    }
    if !address.ip().is_unspecified() {
        options.hosts.push(address.ip().to_string());
        // Allowing the server's own origin is safe: it serves no pages, so no script has that origin.
        options.origins.push(format!("{scheme}://{address}"));
    }

    let listen_options = listen::Options {
        max_concurrent_streams: MAX_STREAMS,
        ..listen::Options::PAGES
    };
    let (stop, stopped) = watch::channel(false);
    // Drain the body of a refused request. Otherwise its stream is reset, and curl loses the error response.
    let router = api::with_draining(server.router(options));
    let bound = BoundSockets::Tcp(listener);

    let stopping = async {
        shutdown_signal.await;
        server.stop();
        stop.send_replace(true);
    };
    let serving = async {
        let url = format!("{scheme}://{address}{}", mcp::PATH);
        info!(url, "serving MCP over HTTP");
        systemd::notify_ready();
        listen::serve(
            bound,
            listen::CLIENT,
            tls_mode,
            router,
            listen_options,
            stopped,
        )
        .await;
    };
    // `join` polls `stopping` first, which installs the signal handlers before `serving` reports readiness.
    futures::future::join(stopping, serving).await;
    Ok(())
}

/// The secret is in a file, so that a host's configuration survives a restart.
fn load_secret(http: &McpHttp) -> anyhow::Result<Secret> {
    // Each port has its own file, so the secret that one instance is sent opens no other.
    let default_path = || {
        let state = env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
            .or_else(|| Some(own_home()?.join(".local/state")))?;
        Some(state.join(format!("cairn/mcp-{}.secret", http.address.port())))
    };
    let path = http.secret_file.clone().or_else(default_path).context(
        "HTTP clients need a secret, and this user has no home to keep it in: give --secret-file",
    )?;
    let file = path.display().to_string();
    let secret = Secret::from_file(&path)
        .with_context(|| format!("{file} cannot be used as --secret-file"))?;
    info!(
        file,
        "clients must send the secret in this file, as 'Authorization: Bearer SECRET'"
    );
    Ok(secret)
}

/// Loads the OAuth settings.
fn load_oauth(http: &McpHttp) -> anyhow::Result<Option<OAuth>> {
    let Some(settings) = http.oauth.clone() else {
        return Ok(None);
    };
    // This server has no data directory, so the issuers' keys are not cached on disk.
    let key_cache = None;
    let verifier =
        Verifier::open(&settings.file, key_cache).context("--oidc-file cannot be used")?;
    tokio::spawn(Arc::clone(&verifier).run());
    let oauth = OAuth::new(
        verifier,
        settings.resource,
        settings.users,
        settings.group_roles,
        settings.scopes,
    );
    oauth.context("--resource-url is not a valid URL").map(Some)
}

fn load_tls(http: &McpHttp) -> anyhow::Result<TlsMode> {
    let Some(pair) = &http.certificate else {
        return Ok(TlsMode::Plain);
    };
    let options = tls::Options {
        certificate: Some(Pair {
            certificate: pair.certificate.clone(),
            key: pair.key.clone(),
        }),
        trusted_ca: http.trusted_ca.clone(),
        ..tls::Options::default()
    };
    let tls = Tls::load("mcp", options)?;
    tokio::spawn(Arc::clone(&tls).reload_on_change());
    let check_addresses = false;
    let verifies_client_certificates = http.trusted_ca.is_some();
    let acceptor =
        Acceptor::new(tls, check_addresses).with_common_name_auth(verifies_client_certificates);
    Ok(TlsMode::Tls(acceptor))
}
