//! Delays packets between the addresses of one network namespace. Many kernels lack netem, so they take a detour through
//! a TUN device.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap},
    fs::File,
    io::{Read, Write},
    net::Ipv4Addr,
    os::fd::AsRawFd,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use nix::libc;
use parking_lot::Mutex;

use super::run;

const DEVICE: &str = "detour";
const MAX_PACKET_BYTES: usize = 65_535;
/// Where an IPv4 header has its source and its destination.
const ADDRESS_OFFSETS: [usize; 2] = [12, 16];

type Delays = Arc<Mutex<HashMap<Ipv4Addr, Duration>>>;

/// Dropping it ends its threads.
pub(super) struct Router {
    delays: Delays,
}

impl Router {
    /// Starts in the namespace of the calling thread.
    pub fn start() -> Self {
        let mut device = open_device();
        run(&format!("ip link set {DEVICE} mtu {MAX_PACKET_BYTES} up"));
        run(&format!("ip route add default dev {DEVICE} table 100"));
        // The rules for delayed addresses must come before the local table.
        run("ip rule add pref 20 lookup local");
        run("ip rule del pref 0");
        // Packets come back from the device with a local source.
        for (setting, value) in [("accept_local", "1"), ("rp_filter", "0")] {
            for interface in ["all", DEVICE] {
                let path = format!("/proc/sys/net/ipv4/conf/{interface}/{setting}");
                std::fs::write(path, value).unwrap();
            }
        }

        let router = Self {
            delays: Delays::default(),
        };
        let (delays, output) = (Arc::clone(&router.delays), device.try_clone().unwrap());
        let (sender, packets) = mpsc::channel();
        thread::spawn(move || deliver(&packets, output));
        thread::spawn(move || {
            let mut buffer = vec![0; MAX_PACKET_BYTES];
            while let Ok(length) = device.read(&mut buffer) {
                let delay_at = |offset: usize| {
                    let octets: [u8; 4] = buffer[offset..offset + 4].try_into().unwrap();
                    delays.lock().get(&octets.into()).copied()
                };
                let delay: Duration = ADDRESS_OFFSETS.into_iter().filter_map(delay_at).sum();
                let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
            }
        });
        router
    }

    /// Delays all packets from and to an address.
    pub fn set_delay(&self, address: Ipv4Addr, millis: u32) {
        let delay = Duration::from_millis(millis.into());
        if self.delays.lock().insert(address, delay).is_none() {
            for end in ["from", "to"] {
                run(&format!(
                    "ip rule add pref 10 iif lo {end} {address} lookup 100"
                ));
            }
        }
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        run(&format!("ip link del {DEVICE}"));
    }
}

#[allow(unsafe_code)]
fn open_device() -> File {
    let options = File::options().read(true).write(true).clone();
    let device = options.open("/dev/net/tun").unwrap();
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
    let flags = (libc::IFF_TUN | libc::IFF_NO_PI) as u16;
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the device is open, and the call uses only the bytes of one `ifreq`.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
    device
}

/// Writes each packet to the device at its time.
fn deliver(packets: &Receiver<(Instant, Vec<u8>)>, mut device: File) {
    let mut waiting: BinaryHeap<Reverse<(Instant, Vec<u8>)>> = BinaryHeap::new();
    loop {
        let pause = match waiting.peek() {
            Some(Reverse((due, _))) => due.saturating_duration_since(Instant::now()),
            None => Duration::MAX,
        };
        match packets.recv_timeout(pause) {
            Ok(packet) => waiting.push(Reverse(packet)),
            Err(RecvTimeoutError::Timeout) => {
                let Reverse((_, packet)) = waiting.pop().unwrap();
                // Fails only after the device is deleted.
                let _ = device.write_all(&packet);
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
