//! Classifies operating system errors as disk faults.

use std::io;

use mvcc::Fault;
use rustix::io::Errno;

const FULL: [Errno; 2] = [Errno::NOSPC, Errno::DQUOT];
/// The device fails or is gone, its file system is damaged and has become read-only, or the server of a network disk is
/// unreachable. Restarting the process on the same mount does not help.
const FAILED: [Errno; 7] = [
    Errno::IO,
    Errno::ROFS,
    Errno::NXIO,
    Errno::NODEV,
    Errno::UCLEAN,
    Errno::STALE,
    Errno::NOTCONN,
];

/// The fault that an operating system error indicates.
pub fn fault_of(error: &io::Error) -> Fault {
    let found = Errno::from_io_error(error);
    first(|errno| found == Some(errno))
}

/// The same from the error's text, which is all that RocksDB passes on.
pub(crate) fn fault_of_message(message: &str) -> Fault {
    first(|errno| {
        let words = io::Error::from(errno).to_string();
        let words = words.split(" (os error").next().unwrap_or(&words);
        message.contains(words)
    })
}

fn first(is_it: impl Fn(Errno) -> bool) -> Fault {
    if FULL.into_iter().any(&is_it) {
        Fault::FullDisk
    } else if FAILED.into_iter().any(&is_it) {
        Fault::FailedDisk
    } else {
        Fault::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_disk_is_distinguished_from_a_full_one() {
        for (errno, expected) in [
            (Errno::NOSPC, Fault::FullDisk),
            (Errno::IO, Fault::FailedDisk),
            (Errno::NODEV, Fault::FailedDisk),
            (Errno::NOENT, Fault::Other),
            (Errno::ADDRINUSE, Fault::Other),
        ] {
            let error = io::Error::from(errno);
            assert_eq!(fault_of(&error), expected, "{error}");
            let message = format!("IO error: While appending to file: /data/000001.log: {error}");
            assert_eq!(fault_of_message(&message), expected, "{message}");
        }
        let message = "IO error: No space left on device: While appending to file: /x.log";
        assert_eq!(fault_of_message(message), Fault::FullDisk);
    }
}
