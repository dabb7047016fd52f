//! Writes log lines to the systemd journal, with the same fields as etcd.

use std::{
    io::{self, Write},
    os::unix::net::UnixDatagram,
    path::Path,
};

use anyhow::Context;
use serde_json::Value;

/// The socket of the journal.
const SOCKET_PATH: &str = "/run/systemd/journal/socket";
/// The `SYSLOG_IDENTIFIER` if the process has no name.
const DEFAULT_PROGRAM_NAME: &str = "cairn";
/// syslog priorities.
const DEBUG: u8 = 7;
const INFO: u8 = 6;
const WARNING: u8 = 4;
const ERROR: u8 = 3;

/// Writes each line as a journal entry. Falls back to standard error if the journal refuses it.
pub struct Journal {
    socket: UnixDatagram,
    program: String,
}

impl Journal {
    /// Connects to the journal.
    ///
    /// # Errors
    /// The machine has no journal.
    pub fn open() -> anyhow::Result<Self> {
        let connect = || {
            let socket = UnixDatagram::unbound()?;
            socket.connect(SOCKET_PATH)?;
            // A stalled journal must not block the server. The line goes to standard error instead.
            socket.set_nonblocking(true)?;
            io::Result::Ok(socket)
        };
        let socket = connect().with_context(|| {
            format!("can't find journal ({SOCKET_PATH}): give other --log-outputs, as stderr")
        })?;

        let program = std::env::args_os()
            .next()
            .as_deref()
            .and_then(|path| Path::new(path).file_name())
            .map(|name| name.to_string_lossy().into_owned());
        Ok(Self {
            socket,
            program: program.unwrap_or_else(|| DEFAULT_PROGRAM_NAME.to_owned()),
        })
    }

    /// Encodes a log line as a datagram for the journal.
    fn encode_entry(&self, line: &[u8]) -> Vec<u8> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let fields: Value = serde_json::from_slice(line).unwrap_or_default();
        let string_field = |name: &str| fields[name].as_str().unwrap_or_default();
        let priority = match string_field("level") {
            "debug" => DEBUG,
            "warn" => WARNING,
            "error" => ERROR,
            _ => INFO,
        };
        // etcd reports the Go package of the caller. The equivalent here is the folder of the source file.
        let package = Path::new(string_field("caller"))
            .parent()
            .map(|folder| folder.to_string_lossy().into_owned());

        // 128 bytes are a guess for the other fields and the field names.
        let mut entry = Vec::with_capacity(line.len() + 128);
        encode_field(&mut entry, "PRIORITY", priority.to_string().as_bytes());
        encode_field(&mut entry, "MESSAGE", line);
        encode_field(
            &mut entry,
            "PACKAGE",
            package.unwrap_or_default().as_bytes(),
        );
        encode_field(&mut entry, "SYSLOG_IDENTIFIER", self.program.as_bytes());
        entry
    }
}

/// Encodes a field in the journal's format. A value with a newline needs a length prefix.
fn encode_field(entry: &mut Vec<u8>, name: &str, value: &[u8]) {
    entry.extend(name.as_bytes());
    if value.contains(&b'\n') {
        entry.push(b'\n');
        entry.extend((value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend(value);
    entry.push(b'\n');
}

impl Write for Journal {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match self.socket.send(&self.encode_entry(line)) {
            Ok(_) => Ok(line.len()),
            Err(_) => io::stderr().write_all(line).map(|()| line.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn entries_use_native_journal_protocol() {
        let (socket, _other) = UnixDatagram::pair().unwrap();
        let journal = Journal {
            socket,
            program: "x".to_owned(),
        };
        let line = b"{\"level\":\"warn\",\"caller\":\"node/raft.rs:1\",\"msg\":\"m\"}\n";
        let entry = String::from_utf8(journal.encode_entry(line)).unwrap();
        assert_eq!(
            entry,
            "PRIORITY=4\nMESSAGE={\"level\":\"warn\",\"caller\":\"node/raft.rs:1\",\"msg\":\"m\"}\n\
             PACKAGE=node\nSYSLOG_IDENTIFIER=x\n"
        );

        // A line that is not JSON has priority 6 (info). With a newline in it, its length (3) precedes it in 8 bytes.
        let entry = journal.encode_entry(b"a\nb\n");
        assert!(entry.starts_with(b"PRIORITY=6\nMESSAGE\n\x03\0\0\0\0\0\0\0a\nb\nPACKAGE=\n"));
    }
}
