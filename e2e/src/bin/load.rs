//! Runs clients, watchers and lease holders against one address until standard input closes, then checks their history.
//! The operator's tests run it inside Kubernetes, where it reaches a cluster through its Service, as applications do.

#![allow(clippy::unwrap_used)]

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use clap::Parser;
use e2e::{
    client::endpoint,
    load::{Load, Options, Targets},
};
use tokio::{
    sync::oneshot,
    time::{interval, sleep},
};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// The maximum run time, in case standard input never closes.
const MAX_RUN_TIME: Duration = Duration::from_secs(1800);
/// The interval at which the number of operations is printed.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Reads and writes until standard input closes, then checks all responses.
#[derive(Parser)]
struct Arguments {
    /// One URL that reaches all members of the cluster.
    url: String,
    /// The folder with ca.crt, tls.crt and tls.key, for a cluster with TLS. Changed files are reloaded.
    #[arg(long)]
    certificates: Option<PathBuf>,
    /// The seed of all random choices.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Contents of ca.crt, tls.crt and tls.key.
type TlsFiles = [Vec<u8>; 3];

fn read_tls_files(folder: &Path) -> TlsFiles {
    ["ca.crt", "tls.crt", "tls.key"].map(|file| fs::read(folder.join(file)).unwrap())
}

/// The endpoint for `url`, with mutual TLS if there are `files`.
fn secured_endpoint(
    url: &str,
    files: Option<&TlsFiles>,
) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = endpoint(url);
    let Some([ca_bundle, certificate, key]) = files else {
        return Ok(endpoint);
    };
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(ca_bundle))
        .identity(Identity::from_pem(certificate, key));
    endpoint.tls_config(tls)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Arguments::parse();
    let folder = arguments.certificates.as_deref();
    let mut files = folder.map(read_tls_files);
    let targets = Arc::new(Targets::default());
    let endpoint = secured_endpoint(&arguments.url, files.as_ref()).unwrap();
    targets.set_service("service", endpoint);

    let options = Options {
        clients: 3,
        watchers: 2,
        lease_holders: 1,
        // A whole Kubernetes runs on the same cores.
        max_pause: Duration::from_millis(100),
        // Compaction and defragmentation are left to the operator.
        runs_maintenance: false,
        seed: arguments.seed,
        ..Options::default()
    };

    // The thread reads standard input to its end, and then drops the sender, which completes `stdin_closed`.
    let (stdin_open, stdin_closed) = oneshot::channel::<()>();
    thread::spawn(move || {
        let _stdin_open = stdin_open;
        io::copy(&mut io::stdin(), &mut io::sink())
    });

    let load = Load::start(Arc::clone(&targets), options).await;
    // Print the number of operations regularly, and switch to renewed certificates when the files change.
    let report_progress = async {
        let mut ticks = interval(REPORT_INTERVAL);
        loop {
            ticks.tick().await;
            println!("{}", load.operations());
            let current_files = folder.map(read_tls_files);
            // While the files are being replaced, certificate and key may not match. The next tick then tries again.
            if current_files != files
                && let Ok(endpoint) = secured_endpoint(&arguments.url, current_files.as_ref())
            {
                targets.set_service("service", endpoint);
                files = current_files;
            }
        }
    };

    tokio::select! {
        () = report_progress => {}
        () = sleep(MAX_RUN_TIME) => {}
        _ = stdin_closed => {}
    }
    println!("{:?}", load.finish().await);
}
