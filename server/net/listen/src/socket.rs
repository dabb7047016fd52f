//! Binds and accepts sockets, over TCP or unix.

use std::{
    net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    os::fd::AsRawFd,
    time::Duration,
};

use anyhow::{Context, bail};
use config::Url;
use rustix::io::Errno;
use spans::LocalAddress;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

use super::Options;

/// Idle time and interval of TCP keepalive probes, as in etcd.
const TCP_KEEPALIVE_PERIOD: Duration = Duration::from_secs(30);
/// Linux's socket option for the margin that a retransmission timeout adds to the round trip. The libc crate lacks it.
const TCP_RTO_MIN_US: libc::c_int = 45;
/// That margin between members: above the 40 ms of a delayed acknowledgement, and a quarter of the default.
const PEER_RTO_MIN_MICROS: libc::c_int = 50_000;
/// The listen backlog. The kernel lowers it to `net.core.somaxconn`, which Go's servers use too. All clients share this
/// queue, and one that finds it full connects a second later.
const BACKLOG: i32 = i32::MAX;

/// An accepted TCP or unix socket, without TLS.
pub(super) type RawSocket = Either<TcpStream, UnixStream>;

/// Sockets that are bound and do not accept yet.
pub enum BoundSockets {
    /// A TCP port.
    Tcp(TcpListener),
    /// A unix socket.
    Unix(UnixListener),
}

/// Binds the address of a URL.
pub fn bind(url: &Url, options: Options) -> anyhow::Result<BoundSockets> {
    if let Some(path) = url.socket_path() {
        // Remove a stale socket of an earlier process.
        let _ = std::fs::remove_file(&path);
        let listener =
            UnixListener::bind(path).with_context(|| format!("could not listen on {url}"))?;
        return Ok(BoundSockets::Unix(listener));
    }

    let (Some(host), Some(port)) = (url.host_str(), url.port_or_known_default()) else {
        bail!("{url} has no host and port to listen on");
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let addresses = (host, port)
        .to_socket_addrs()
        .with_context(|| format!("could not find the address of {url}"))?;
    // Use one address, as Go's net.Listen does: the first IPv4 address, if there is one.
    let address = addresses
        .min_by_key(SocketAddr::is_ipv6)
        .with_context(|| format!("{url} has no address"))?;

    let listener = bind_tcp(address, options.reuse_port).with_context(|| {
        format!("could not listen on {url}; is another server running on that port?")
    })?;
    Ok(BoundSockets::Tcp(listener))
}

/// Binds an address. As with Go's `net.Listen`, both `0.0.0.0` and `[::]` listen on IPv4 and IPv6. On a machine without
/// IPv6, `0.0.0.0` listens on IPv4 only.
pub fn bind_tcp(mut address: SocketAddr, reuse_port: bool) -> std::io::Result<TcpListener> {
    if let ip @ IpAddr::V4(_) = address.ip().to_canonical() {
        // Bind an IPv4-mapped IPv6 address as plain IPv4.
        address.set_ip(ip);
    }
    if address.ip().is_unspecified() {
        let dual_stack = SocketAddr::from((Ipv6Addr::UNSPECIFIED, address.port()));
        let bound = bind_exact_address(dual_stack, reuse_port);
        let lacks_ipv6 = |error: &std::io::Error| {
            let code = error.raw_os_error().map(Errno::from_raw_os_error);
            matches!(code, Some(Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL))
        };
        // Only `0.0.0.0` on a machine without IPv6 falls back to an IPv4 socket.
        let needs_ipv4_socket = address.is_ipv4() && bound.as_ref().is_err_and(lacks_ipv6);
        if !needs_ipv4_socket {
            return bound;
        }
    }
    bind_exact_address(address, reuse_port)
}

fn bind_exact_address(address: SocketAddr, reuse_port: bool) -> std::io::Result<TcpListener> {
    use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        // Only the wildcard address `[::]` also accepts IPv4.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    // Accepted connections inherit the keepalive settings from the listener.
    let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE_PERIOD);
    socket.set_tcp_keepalive(&keepalive.with_interval(TCP_KEEPALIVE_PERIOD))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Resends lost packets sooner. Raft's messages are few and small, so often only the timeout notices a loss, and all
/// requests wait for it. Linux before 6.15 refuses the option, and keeps its default.
#[allow(unsafe_code)]
pub(super) fn retransmit_sooner(socket: &RawSocket) {
    if let Either::Left(stream) = socket {
        let micros = PEER_RTO_MIN_MICROS;
        let length = size_of_val(&micros) as libc::socklen_t;
        // SAFETY: the socket is open, and the call only reads `length` bytes of `micros`.
        unsafe {
            libc::setsockopt(
                stream.as_raw_fd(),
                libc::IPPROTO_TCP,
                TCP_RTO_MIN_US,
                (&raw const micros).cast(),
                length,
            )
        };
    }
}

/// Accepts a connection, and returns it with the remote address. A unix socket has no remote address.
pub(super) async fn accept(
    listener: &BoundSockets,
    write_timeout: Option<Duration>,
) -> std::io::Result<(RawSocket, Option<SocketAddr>)> {
    match listener {
        BoundSockets::Tcp(listener) => {
            let (stream, remote) = listener.accept().await?;
            stream.set_nodelay(true)?;
            if write_timeout.is_some() {
                // TCP_USER_TIMEOUT also covers a closed receive window, so it disconnects a client that stops reading.
                socket2::SockRef::from(&stream).set_tcp_user_timeout(write_timeout)?;
            }
            // A dual-stack listener reports IPv4 clients as IPv4-mapped IPv6 addresses.
            let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
            Ok((Either::Left(stream), Some(remote)))
        }
        BoundSockets::Unix(listener) => {
            let (stream, _) = listener.accept().await?;
            Ok((Either::Right(stream), None))
        }
    }
}

/// The local address of a connection.
pub(super) fn local_address(stream: &RawSocket) -> Option<LocalAddress> {
    match stream {
        Either::Left(stream) => stream.local_addr().ok().map(LocalAddress::from),
        Either::Right(stream) => {
            let address = stream.local_addr().ok()?;
            address.as_pathname().map(LocalAddress::from)
        }
    }
}
