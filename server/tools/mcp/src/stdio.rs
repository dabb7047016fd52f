//! The stdio transport: one client, which has started this process.

use std::{io, os::fd::AsFd, sync::Arc, time::Duration};

use rmcp::{ServiceExt, service::ServerInitializeError, transport::async_rw::AsyncRwTransport};
use tokio::{fs::File, time::sleep};
use tokio_util::io::InspectReader;

use crate::{Server, identity::Identity, limits::MAX_REQUEST_BYTES, server::Handler};

/// How long calls may continue after a signal.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

impl Server {
    /// Serves standard input and output until the input ends or `signalled` completes. A blocking thread may still
    /// be reading afterwards, so do not wait for the runtime's threads.
    ///
    /// Processes with the same `caller_id` recognize each other's `claim` calls when they are repeated. Without an ID,
    /// only this process recognizes its calls.
    ///
    /// # Errors
    /// The streams are unusable, or the client does not speak MCP.
    pub async fn serve_stdio(
        &self,
        caller_id: Option<String>,
        signalled: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let input = File::from_std(io::stdin().as_fd().try_clone_to_owned()?.into());
        let output = File::from_std(io::stdout().as_fd().try_clone_to_owned()?.into());
        let server = self.clone();
        // An empty read is the end of the input. Stop then, or a waiting call could claim a name for a client that is
        // gone.
        let input = InspectReader::new(input, move |read: &[u8]| {
            if read.is_empty() {
                server.stop();
            }
        });

        let transport =
            AsyncRwTransport::new_server(input, output).with_max_line_length(MAX_REQUEST_BYTES);
        let handler = Handler {
            shared: Arc::clone(&self.shared),
            identity: Some(Identity {
                caller_id: caller_id.or_else(|| Some(self.shared.process_id.clone())),
                ..self.shared.authenticator.local()
            }),
        };

        let serving = async {
            match handler.serve(transport).await {
                Ok(running) => running.waiting().await.map(drop).map_err(io::Error::other),
                Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            }
        };
        let drain_after_signal = async {
            signalled.await;
            self.stop();
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            ended = serving => ended,
            () = drain_after_signal => Ok(()),
        }
    }
}
