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
    classify(|errno| found == Some(errno))
}

/// The fault that an error message indicates. RocksDB passes on only the text of an operating system error.
pub(crate) fn fault_of_message(message: &str) -> Fault {
    classify(|errno| {
        let text = io::Error::from(errno).to_string();
        let description = text.split(" (os error").next().unwrap_or(&text);
        message.contains(description)
    })
}

fn classify(matches: impl Fn(Errno) -> bool) -> Fault {
    if FULL.into_iter().any(&matches) {
        Fault::FullDisk
    } else if FAILED.into_iter().any(&matches) {
        Fault::FailedDisk
    } else {
        Fault::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_disk_differs_from_full_disk() {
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
