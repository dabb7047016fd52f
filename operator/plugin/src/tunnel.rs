//! A port on this machine that leads to a port of a pod, by `kubectl port-forward`.

use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use planner::names::CLIENT_PORT;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader, copy, sink},
    process::Child,
};

use crate::{platform::in_own_process_group, session::Session};

/// The local address that a tunnel listens on.
pub const LOOPBACK_IP: &str = "127.0.0.1";

/// A running `kubectl port-forward` to one pod. Dropping it kills kubectl and so closes the tunnel.
pub struct Tunnel {
    pub port: u16,
    _kubectl: Child,
}

impl Tunnel {
    /// A tunnel from a free port to the client port.
    pub async fn open(session: &Session, pod: &str) -> Result<Self> {
        Self::forward(session, pod, &format!(":{CLIENT_PORT}")).await
    }

    /// `ports` is `LOCAL:REMOTE`, or `:REMOTE` for a free local port.
    pub async fn forward(session: &Session, pod: &str, ports: &str) -> Result<Self> {
        // kubectl gets its own process group, so that ctrl-C does not kill it: etcdctl still needs the tunnel to
        // release a lock.
        let mut kubectl = in_own_process_group(&mut session.kubectl())
            .args(["port-forward", "--address", LOOPBACK_IP])
            .args([&format!("pod/{pod}"), ports])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("could not run kubectl")?;

        let pipes = kubectl.stdout.take().zip(kubectl.stderr.take());
        let (stdout, mut stderr) = pipes.context("kubectl has no pipes")?;
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            if let Some(port) = parse_port(&line) {
                // Keep draining both pipes: kubectl logs each connection, and would block on a full pipe.
                let mut stdout = lines.into_inner();
                tokio::spawn(async move { copy(&mut stdout, &mut sink()).await });
                tokio::spawn(async move { copy(&mut stderr, &mut sink()).await });
                return Ok(Self {
                    port,
                    _kubectl: kubectl,
                });
            }
        }

        // kubectl ended without reporting a port.
        let mut message = String::new();
        stderr.read_to_string(&mut message).await?;
        let last_line = message
            .lines()
            .last()
            .unwrap_or("it ended without a message");
        bail!("kubectl port-forward to the pod {pod} failed: {last_line}")
    }
}

/// The local port in kubectl's line `Forwarding from 127.0.0.1:40123 -> 2379`.
fn parse_port(line: &str) -> Option<u16> {
    let (address, _) = line.strip_prefix("Forwarding from ")?.split_once(' ')?;
    let (_, port) = address.rsplit_once(':')?;
    port.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_read_from_the_output_of_kubectl() {
        let line = "Forwarding from 127.0.0.1:40123 -> 2379";
        assert_eq!(parse_port(line), Some(40123));
        assert_eq!(parse_port("Handling connection for 40123"), None);
    }
}
