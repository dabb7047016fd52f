//! A connection from a chosen address, whose process can read slowly or stop reading.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, ReadBuf},
    net::{TcpSocket, tcp::OwnedReadHalf},
    time::{Instant, Sleep, sleep},
};
use tonic::transport::{Channel, Endpoint, Error};

/// The time that each byte takes, once it is set.
pub(super) type Pace = Arc<OnceLock<Duration>>;

struct PacedReader {
    socket: OwnedReadHalf,
    pace: Pace,
    pause: Pin<Box<Sleep>>,
}

impl AsyncRead for PacedReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(byte_time) = self.pace.get().copied() else {
            return Pin::new(&mut self.socket).poll_read(cx, buffer);
        };
        ready!(self.pause.as_mut().poll(cx));
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        let took = byte_time * (buffer.filled().len() - before) as u32;
        self.pause.as_mut().reset(Instant::now() + took);
        Poll::Ready(Ok(()))
    }
}

/// Connects from the loopback address with this number.
pub(super) async fn connect(
    endpoint: &Endpoint,
    address: usize,
    pace: &Pace,
) -> Result<Channel, Error> {
    let source = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + address as u32);
    let target = SocketAddr::from((Ipv4Addr::LOCALHOST, endpoint.uri().port_u16().unwrap()));
    let pace = Arc::clone(pace);
    let connector = tower::service_fn(move |_| {
        let pace = Arc::clone(&pace);
        async move {
            let socket = TcpSocket::new_v4()?;
            // The closed connections of the last population still have their ports.
            socket.set_reuseaddr(true)?;
            // Binding searches for a port that no connection has, which is slow when thousands share an address.
            if address > 0 {
                socket.bind((source, 0).into())?;
            }
            let stream = socket.connect(target).await?;
            stream.set_nodelay(true)?;
            stream.set_zero_linger()?;
            let (socket, writer) = stream.into_split();
            let pause = Box::pin(sleep(Duration::ZERO));
            let reader = PacedReader {
                socket,
                pace,
                pause,
            };
            io::Result::Ok(TokioIo::new(tokio::io::join(reader, writer)))
        }
    });
    endpoint.connect_with_connector(connector).await
}
