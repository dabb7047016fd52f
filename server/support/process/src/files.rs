//! Divides the limit of open files between connections and storage, and keeps files and folders private.

use std::{fs, os::unix::fs::MetadataExt, path::Path, sync::LazyLock};

use anyhow::ensure;
use rustix::{
    fs::Mode,
    process::{Resource, Rlimit, getrlimit, setrlimit, umask},
};
use tracing::warn;

static ORIGINAL_UMASK: std::sync::OnceLock<Mode> = std::sync::OnceLock::new();

/// With this limit of open files or a lower one, the server refuses to start, as etcd does.
const TOO_FEW_OPEN_FILES: u64 = 150;
/// A sixteenth of the limit is reserved for the WAL, the engine and other essential files. It is at least and at most this
/// many file descriptors, but never more than half of the limit.
const MIN_RESERVED_DESCRIPTORS: u64 = 256;
const RESERVED_DESCRIPTORS: u64 = 1024;

/// With at least this limit, the engine keeps all of its files open.
const AMPLE_OPEN_FILES: u64 = 10_000;

/// The mode that etcd recommends for a data directory.
const PRIVATE_MODE: u32 = 0o700;
/// The letters that Go prints for the permission bits, the highest bit first.
const PERMISSION_LETTERS: &str = "rwxrwxrwx";
/// The setuid, setgid and sticky bits, with the letters that Go prints before the permissions.
const SPECIAL_BITS: [(u32, char); 3] = [(0o4000, 'u'), (0o2000, 'g'), (0o1000, 't')];

/// The limit of open files. The soft limit is raised to the hard limit first, as in Go programs.
static OPEN_FILES_LIMIT: LazyLock<u64> = LazyLock::new(|| {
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
    // The first read of `OPEN_FILES_LIMIT` raises the limit.
    ensure!(
        *OPEN_FILES_LIMIT > TOO_FEW_OPEN_FILES,
        "file descriptor limit of etcd process is too low; please set higher: it is {}, and {RESERVED_DESCRIPTORS} \
         and one for each client are good",
        *OPEN_FILES_LIMIT
    );
    Ok(())
}

/// The number of file descriptors for connections.
pub fn descriptors_for_connections() -> usize {
    let descriptors = connection_share(*OPEN_FILES_LIMIT);
    usize::try_from(descriptors).unwrap_or(usize::MAX)
}

/// Maximum number of files that the engine may keep open: half of the reserved descriptors, or `None` (unlimited) if
/// the limit is ample. The engine can have hundreds of small files, and a write that cannot open a file is fatal.
pub fn descriptors_for_engine() -> Option<i32> {
    let limit = *OPEN_FILES_LIMIT;
    if limit >= AMPLE_OPEN_FILES {
        return None;
    }
    let reserved = limit - connection_share(limit);
    Some(i32::try_from(reserved / 2).unwrap_or(i32::MAX))
}

/// Makes new files and folders accessible by their owner only, whatever the umask was. Call it after unix sockets are
/// bound: their permissions follow the umask that the server was started with, as in etcd.
pub fn set_private_umask() {
    let original = umask(Mode::RWXG | Mode::RWXO);
    ORIGINAL_UMASK.get_or_init(|| original);
}

/// Undoes [`set_private_umask`].
pub fn restore_umask() {
    if let Some(original) = ORIGINAL_UMASK.get() {
        umask(*original);
    }
}

/// Warns in etcd's words if other users have access to a folder. The folder is not changed: a pod's `fsGroup` may need
/// that access.
pub fn warn_if_not_private(folder: &Path) {
    // A missing folder is created private. Other errors are reported when it is opened.
    let Ok(metadata) = fs::metadata(folder) else {
        return;
    };
    if metadata.mode() & 0o777 != PRIVATE_MODE {
        let error = format!(
            "directory {folder:?} exist, but the permission is \"{}\". The recommended permission is \"{}\" to \
             prevent possible unprivileged access to the data",
            format_go_mode(metadata.mode(), "d"),
            // etcd prints the recommended mode without the "d" of a directory.
            format_go_mode(PRIVATE_MODE, "")
        );
        warn!(error, "check file permission");
    }
}

/// Formats a file mode as Go does, such as `drwxr-xr-x`. `type_letter` is "d" for a directory, and "" for a file.
fn format_go_mode(mode: u32, type_letter: &str) -> String {
    let special = SPECIAL_BITS.iter().filter(|(bit, _)| mode & bit != 0);
    let mut text: String = type_letter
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

/// The file descriptors that connections may use: all but the reserved ones, and at least half of the limit.
fn connection_share(limit: u64) -> u64 {
    let reserved = (limit / 16).clamp(MIN_RESERVED_DESCRIPTORS, RESERVED_DESCRIPTORS);
    limit.saturating_sub(reserved).max(limit / 2)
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
        let shares = [0, 256, 1024, 4096, u64::MAX].map(connection_share);
        assert_eq!(shares, [0, 128, 768, 3840, u64::MAX - RESERVED_DESCRIPTORS]);
    }
}
