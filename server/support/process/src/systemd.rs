//! Notifies systemd that the process is ready.

use std::{
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
};

use tracing::{error, info};

/// The environment variable with the path of systemd's socket. It is unset if systemd did not start the process.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Sends the readiness notification, and logs that in the same words as etcd.
pub fn notify_ready() {
    info!("notifying init daemon");
    match notify(b"READY=1") {
        Ok(()) => info!("successfully notified init daemon"),
        Err(error) => error!(%error, "failed to notify systemd for readiness"),
    }
}

fn notify(state: &[u8]) -> io::Result<()> {
    let Some(path) = std::env::var_os(SOCKET_VARIABLE) else {
        return Ok(());
    };
    // A leading @ means a socket in the abstract namespace.
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state, &address)?;
    Ok(())
}
