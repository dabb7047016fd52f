//! What errors of the operating system say of the disk.

use std::io;

use mvcc::Fault;
use rustix::io::Errno;

const FULL: [Errno; 2] = [Errno::NOSPC, Errno::DQUOT];
/// The device fails or is gone, its file system is damaged and so takes no writes any more, or the server of
/// a network's disk is away. No start of the process on the same mount helps.
const FAILED: [Errno; 7] = [
    Errno::IO,
    Errno::ROFS,
    Errno::NXIO,
    Errno::NODEV,
    Errno::UCLEAN,
    Errno::STALE,
    Errno::NOTCONN,
];

/// What is at fault by an error of the system's.
pub fn fault_of(error: &io::Error) -> Fault {
    let told = Errno::from_io_error(error);
    first(|errno| told == Some(errno))
}

/// The same by its words: RocksDB hands on nothing else.
pub(crate) fn fault_by_words(said: &str) -> Fault {
    first(|errno| {
        let words = io::Error::from(errno).to_string();
        let words = words.split(" (os error").next().unwrap_or(&words);
        said.contains(words)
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
    fn a_disk_that_fails_is_told_from_a_full_one() {
        for (errno, expected) in [
            (Errno::NOSPC, Fault::FullDisk),
            (Errno::IO, Fault::FailedDisk),
            (Errno::NODEV, Fault::FailedDisk),
            (Errno::NOENT, Fault::Other),
            (Errno::ADDRINUSE, Fault::Other),
        ] {
            let error = io::Error::from(errno);
            assert_eq!(fault_of(&error), expected, "{error}");
            let said = format!("IO error: While appending to file: /data/000001.log: {error}");
            assert_eq!(fault_by_words(&said), expected, "{said}");
        }
        let said = "IO error: No space left on device: While appending to file: /x.log";
        assert_eq!(fault_by_words(said), Fault::FullDisk);
    }
}
