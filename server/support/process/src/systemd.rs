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

/// The variable with systemd's socket. Other launchers do not set it.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Sends the readiness notification, and logs etcd's messages.
pub fn notify_ready() {
    info!("notifying init daemon");
    match notify(b"READY=1") {
        Ok(()) => info!("successfully notified init daemon"),
        Err(error) => error!(%error, "failed to notify systemd for readiness"),
    }
}

fn notify(state: &[u8]) -> io::Result<()> {
    let Some(path) = std::env::var_os(SOCKET) else {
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
