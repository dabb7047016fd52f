//! The limit of open files and its share for connections. Also the permissions of files and folders.

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::LazyLock};

use anyhow::ensure;
use rustix::{
    fs::Mode,
    process::{Resource, Rlimit, getrlimit, setrlimit, umask},
};
use tracing::warn;

/// As in etcd, the server does not start with this limit or a lower one.
const REFUSED_LIMIT: u64 = 150;
/// File descriptors reserved for the WAL, the engine and other essential files. With a low limit, half of it is
/// reserved.
const RESERVED: u64 = 1024;

/// With at least this limit, the engine keeps all of its files open.
const AMPLE_LIMIT: u64 = 10_000;

/// The mode that etcd recommends for a data directory.
const PRIVATE_MODE: u32 = 0o700;
/// The letters that Go prints for permission bits, and for the special bits before them.
const PERMISSION_LETTERS: &str = "rwxrwxrwx";
const SPECIAL_BITS: [(u32, char); 3] = [(0o4000, 'u'), (0o2000, 'g'), (0o1000, 't')];

/// The limit of open files. The soft limit is raised to the hard limit first, as in Go programs.
static LIMIT: LazyLock<u64> = LazyLock::new(|| {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let limit = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    limit.unwrap_or(u64::MAX)
});

/// Raises the limit of open files as far as allowed.
///
/// # Errors
/// The limit is still too low for a server.
pub fn raise_limit() -> anyhow::Result<()> {
    ensure!(
        *LIMIT > REFUSED_LIMIT,
        "file descriptor limit of etcd process is too low; please set higher: it is {}, and {RESERVED} \
         and one for each client are good",
        *LIMIT
    );
    Ok(())
}

/// The number of file descriptors for connections.
pub fn for_connections() -> usize {
    let free = connection_share(*LIMIT);
    usize::try_from(free).unwrap_or(usize::MAX)
}

/// Maximum number of open engine files under a low limit: half of the reserved descriptors. The engine can have
/// hundreds of small files while the WAL is long, and a write that cannot open a file is fatal.
pub fn for_engine() -> Option<i32> {
    let engine_share = (*LIMIT - connection_share(*LIMIT)) / 2;
    (*LIMIT < AMPLE_LIMIT).then(|| i32::try_from(engine_share).unwrap_or(i32::MAX))
}

/// Makes new files and folders accessible by their owner only, whatever the umask was. Call it after unix sockets are
/// bound: their permissions follow the umask that the server was started with, as in etcd.
pub fn keep_private() {
    umask(Mode::RWXG | Mode::RWXO);
}

/// Warns in etcd's words if other users have access to a folder. The folder is not changed: a pod's `fsGroup` may need
/// that access.
pub fn warn_of_access(folder: &Path) {
    // A missing folder is created private. Other errors are reported when it is opened.
    let Ok(metadata) = fs::metadata(folder) else {
        return;
    };
    if metadata.mode() & 0o777 != PRIVATE_MODE {
        let error = format!(
            "directory {folder:?} exist, but the permission is \"{}\". The recommended permission is \"{}\" to \
             prevent possible unprivileged access to the data",
            format_go_mode(metadata.mode(), "d"),
            format_go_mode(PRIVATE_MODE, "")
        );
        warn!(error, "check file permission");
    }
}

/// A mode as Go prints it.
fn format_go_mode(mode: u32, kind: &str) -> String {
    let special = SPECIAL_BITS.iter().filter(|(bit, _)| mode & bit != 0);
    let mut text: String = kind
        .chars()
        .chain(special.map(|(_, letter)| *letter))
        .collect();
    if text.is_empty() {
        text.push('-');
    }
    let bits = PERMISSION_LETTERS
        .chars()
        .zip((0..PERMISSION_LETTERS.len()).rev());
    text.extend(bits.map(|(letter, bit)| if mode & (1 << bit) != 0 { letter } else { '-' }));
    text
}

fn connection_share(limit: u64) -> u64 {
    limit.saturating_sub(RESERVED).max(limit / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_written_as_in_go() {
        let format = |mode| format_go_mode(mode, "d");
        let modes = [0o755, 0o2770, 0o1777, 0o4001].map(format);
        assert_eq!(
            modes,
            ["drwxr-xr-x", "dgrwxrwx---", "dtrwxrwxrwx", "du--------x"]
        );
        assert_eq!(format_go_mode(PRIVATE_MODE, ""), "-rwx------");
    }

    #[test]
    fn connection_share_excludes_reserved_files() {
        let shares = [0, 1024, 2048, 4096, u64::MAX].map(connection_share);
        assert_eq!(shares, [0, 512, 1024, 3072, u64::MAX - RESERVED]);
    }
}
