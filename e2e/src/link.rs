//! A slow network that can be partitioned, as TCP proxies on loopback.

use std::{io, net::TcpListener as StdListener, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    runtime::{Builder, Runtime},
    sync::{mpsc, watch},
    time::{Instant, sleep_until},
};

use crate::free_port;

/// At most this many chunks of this size are on their way in each direction, like a TCP window.
const WINDOW_CHUNKS: usize = 256;
const CHUNK_BYTES: usize = 64 << 10;

/// One proxy for each server. Dropping it closes all connections.
pub struct Link {
    urls: Vec<String>,
    is_cut: watch::Sender<bool>,
    runtime: Option<Runtime>,
}

impl Link {
    /// Leads to these URLs, and adds `round_trip` to each request.
    pub fn to(urls: &[String], round_trip: Duration) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let is_cut = watch::Sender::new(false);
        let open = |url: &String| {
            let (scheme, address) = url.split_once("://").unwrap();
            let listener = StdListener::bind(("127.0.0.1", free_port())).unwrap();
            let url = format!("{scheme}://{}", listener.local_addr().unwrap());
            runtime.spawn(serve(
                listener,
                address.to_owned(),
                round_trip / 2,
                is_cut.subscribe(),
            ));
            url
        };
        Self {
            urls: urls.iter().map(open).collect(),
            is_cut,
            runtime: Some(runtime),
        }
    }

    /// The URLs of the proxies, separated by commas.
    pub fn endpoints(&self) -> String {
        self.urls.join(",")
    }

    /// Begins or ends a partition. Connections stay open in it, and nothing arrives.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        // A plain drop would panic in an asynchronous test.
        self.runtime.take().unwrap().shutdown_background();
    }
}

async fn serve(
    listener: StdListener,
    address: String,
    delay: Duration,
    is_cut: watch::Receiver<bool>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (client, _) = listener.accept().await?;
        let Ok(server) = TcpStream::connect(&address).await else {
            continue;
        };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        let ((from_client, to_client), (from_server, to_server)) =
            (client.into_split(), server.into_split());
        tokio::spawn(forward(from_client, to_server, delay, is_cut.clone()));
        tokio::spawn(forward(from_server, to_client, delay, is_cut.clone()));
    }
}

async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    mut is_cut: watch::Receiver<bool>,
) {
    let (sender, mut on_the_way) = mpsc::channel(WINDOW_CHUNKS);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if sender
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .await
                .is_err()
            {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = on_the_way.recv().await {
            sleep_until(due).await;
            let is_open = is_cut.wait_for(|is_cut| !is_cut).await.is_ok();
            if !is_open || to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
