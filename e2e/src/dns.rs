//! A DNS server for processes that must resolve only the names of a test. It needs root, for its port and for a mount
//! that only those processes see.

use std::{
    fs,
    net::{Ipv4Addr, UdpSocket},
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use hickory_resolver::proto::{
    op::{Message, OpCode, ResponseCode},
    rr::{
        Name, RData, Record,
        rdata::{A, SRV},
    },
};
use parking_lot::Mutex;

const PORT: u16 = 53;
const MAX_QUERY_BYTES: usize = 4096;
/// The interval at which the server checks whether to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The TTL of all records, in seconds.
const TTL: u32 = 1;

/// A DNS server on its own address. Dropping it stops it.
pub struct NameServer {
    ip: Ipv4Addr,
    folder: tempfile::TempDir,
    records: Arc<Mutex<Vec<Record>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl NameServer {
    /// Starts a server without records.
    #[expect(clippy::new_without_default, reason = "it starts a thread")]
    pub fn new() -> Self {
        static NEXT_ATTEMPT: AtomicU16 = AtomicU16::new(1);
        // The port must be 53, so each server needs its own loopback address. Try addresses in 127.53.0.0/16, derived
        // from the PID, until one is free. Each attempt changes the third byte, and the last byte is never 0.
        let (socket, address) = loop {
            let [high, low] = (std::process::id() as u16)
                .wrapping_add(NEXT_ATTEMPT.fetch_add(1, Ordering::Relaxed) << 8)
                .to_be_bytes();
            let address = Ipv4Addr::new(127, 53, high, low.max(1));
            match UdpSocket::bind((address, PORT)) {
                Ok(socket) => break (socket, address),
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {}
                Err(error) => panic!("{address}: {error}"),
            }
        };

        socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let resolv_conf = format!("nameserver {address}\noptions timeout:2 attempts:2\n");
        fs::write(folder.path().join("resolv.conf"), resolv_conf).unwrap();

        let records = Arc::<Mutex<Vec<Record>>>::default();
        let stop = Arc::<AtomicBool>::default();
        let known_records = Arc::clone(&records);
        let should_stop = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut packet = [0; MAX_QUERY_BYTES];
            while !should_stop.load(Ordering::Acquire) {
                let Ok((length, client_address)) = socket.recv_from(&mut packet) else {
                    continue;
                };
                if let Some(response) = respond(&packet[..length], &known_records.lock()) {
                    // A failed send is harmless: the client may have exited.
                    let _ = socket.send_to(&response, client_address);
                }
            }
        });

        Self {
            ip: address,
            folder,
            records,
            stop,
            thread: Some(thread),
        }
    }

    /// The server's address and port, as resolvers print them in errors.
    pub fn address(&self) -> String {
        format!("{}:{PORT}", self.ip)
    }

    /// Adds an A record.
    pub fn host(&self, name: &str, address: Ipv4Addr) {
        self.add(name, RData::A(A(address)));
    }

    /// Adds an SRV record, for a name such as `_etcd-server._tcp.example.test`.
    pub fn service(&self, name: &str, target: &str, port: u16, priority: u16) {
        let target = Name::from_ascii(format!("{target}.")).unwrap();
        let weight = 0;
        self.add(name, RData::SRV(SRV::new(priority, weight, port, target)));
    }

    fn add(&self, name: &str, data: RData) {
        let name = Name::from_ascii(format!("{name}.")).unwrap();
        self.records
            .lock()
            .push(Record::from_rdata(name, TTL, data));
    }

    /// Builds a command that runs `program` with this server as its only resolver, by a bind mount over `resolv.conf`
    /// in a private mount namespace. The shell uses `exec`, so the PID of the spawned child is that of `program`.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("/usr/bin/unshare");
        command
            .args(["-m", "/bin/sh", "-c"])
            .arg("mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"")
            .arg(self.folder.path().join("resolv.conf"))
            .arg(program);
        command
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

/// Builds the response to the DNS query in `packet`. Returns `None` if the packet is not a query.
fn respond(packet: &[u8], records: &[Record]) -> Option<Vec<u8>> {
    let request = Message::from_vec(packet).ok()?;
    let query = request.queries.first()?.clone();
    let has_name = |record: &&Record| record.name.to_lowercase() == query.name().to_lowercase();

    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.metadata.authoritative = true;
    response.metadata.recursion_desired = request.metadata.recursion_desired;
    response.metadata.recursion_available = true;
    if !records.iter().any(|record| has_name(&record)) {
        response.metadata.response_code = ResponseCode::NXDomain;
    }

    let has_type = |record: &&Record| record.record_type() == query.query_type();
    let answers = records.iter().filter(has_name).filter(has_type);
    response.add_answers(answers.map(|record| {
        let mut record = record.clone();
        // Some resolvers check that the response has the name in the letter case of their query.
        record.name = query.name().clone();
        record
    }));
    response.add_query(query);
    response.to_vec().ok()
}
