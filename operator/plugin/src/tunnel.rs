//! A port on this machine that leads to a member's client port, by `kubectl port-forward`.

use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use planner::names::CLIENT_PORT;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader, copy, sink},
    process::Child,
};

use crate::session::Session;

/// The address that the port is on.
pub const HOST: &str = "127.0.0.1";

/// It is closed when it is dropped.
pub struct Tunnel {
    pub port: u16,
    _kubectl: Child,
}

impl Tunnel {
    pub async fn open(session: &Session, pod: &str) -> Result<Self> {
        let mut kubectl = session
            .kubectl()
            .args(["port-forward", "--address", HOST])
            .args([format!("pod/{pod}"), format!(":{CLIENT_PORT}")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C must not reach it: etcdctl still needs the tunnel to release a lock.
            .process_group(0)
            .spawn()
            .context("could not run kubectl")?;

        let pipes = kubectl.stdout.take().zip(kubectl.stderr.take());
        let (stdout, mut stderr) = pipes.context("kubectl has no pipes")?;
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            if let Some(port) = parse_port(&line) {
                // kubectl logs each connection, and would block on a full pipe.
                let mut stdout = lines.into_inner();
                tokio::spawn(async move { copy(&mut stdout, &mut sink()).await });
                tokio::spawn(async move { copy(&mut stderr, &mut sink()).await });
                return Ok(Self {
                    port,
                    _kubectl: kubectl,
                });
            }
        }

        let mut message = String::new();
        stderr.read_to_string(&mut message).await?;
        let last_line = message
            .lines()
            .last()
            .unwrap_or("it ended without a message");
        bail!("kubectl port-forward to the pod {pod} failed: {last_line}")
    }
}

fn parse_port(line: &str) -> Option<u16> {
    let (address, _) = line.strip_prefix("Forwarding from ")?.split_once(' ')?;
    address.rsplit_once(':')?.1.parse().ok()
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
