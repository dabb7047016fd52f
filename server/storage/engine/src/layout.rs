//! The engine's folder: which database is in use and in which format it is.

use std::{
    fmt,
    fs::{self, DirBuilder, File, Permissions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
};

use mvcc::EngineError;

/// The database format that this build reads and writes. A newer one is refused: its rows may mean something else.
pub const FORMAT_VERSION: u32 = 1;

/// The file that names the database in use.
const CURRENT_FILE: &str = "CURRENT";
const FORMAT_FILE: &str = "CAIRN_FORMAT";
const OWNER_FILE: &str = "CAIRN_OWNER";
/// The name of a folder's first database. Later ones are named after the raft index they were imported at, in hex.
const FIRST_DATABASE: &str = "0000000000000000";
const DATABASE_NAME_LENGTH: usize = 16;
/// Mode of new folders: only their owner has access, as in etcd.
const FOLDER_MODE: u32 = 0o700;
/// Permission bits of the group and of others, and the setgid bit: new files in a setgid folder belong to its group.
const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const SETGID: u32 = 0o2000;
/// The unit in which the system reports the disk usage of a file.
const BLOCK_BYTES: u64 = 512;

/// Why an engine's folder could not be opened. Nothing in it was changed.
#[derive(Debug)]
#[non_exhaustive]
pub enum OpenError {
    /// An operating system call failed.
    Io {
        /// What was being done.
        action: &'static str,
        /// To which file or folder.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// `CURRENT` names no database, or `CAIRN_FORMAT` no version.
    Damaged {
        /// The file.
        path: PathBuf,
        /// What it holds.
        found: String,
    },
    /// Written by a newer Cairn.
    Newer {
        /// The database.
        path: PathBuf,
        /// Its version.
        version: u32,
    },
    /// The engine belongs to another member.
    Foreign {
        /// The engine's folder.
        path: PathBuf,
        /// Its owner.
        found: String,
        /// The member that tried to open it.
        wanted: String,
    },
    /// The database that was to be built is the one in use.
    InUse {
        /// The database.
        path: PathBuf,
    },
    /// The folder holds no engine.
    Missing {
        /// The engine's folder.
        path: PathBuf,
    },
    /// Another process has it open.
    Busy {
        /// The database.
        path: PathBuf,
    },
    /// A power cut tore the unsynced end of a manifest. A normal start repairs that; a read-only open does not.
    Torn {
        /// The manifest.
        path: PathBuf,
    },
    /// RocksDB failed.
    Engine(EngineError),
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io {
                action,
                path,
                cause,
            } => write!(f, "could not {action} {}: {cause}", path.display()),
            Self::Damaged { path, found } => write!(
                f,
                "{} holds {found:?}, which Cairn never writes there; restore the data directory \
                 from a backup, or remove this member and add a new one",
                path.display()
            ),
            Self::Newer { path, version } => write!(
                f,
                "{} has engine format {version}, this cairn knows up to {FORMAT_VERSION}; start \
                 the newer cairn that wrote it",
                path.display()
            ),
            Self::Foreign {
                path,
                found,
                wanted,
            } => write!(
                f,
                "the engine in {} is that of {found}, and the log beside it that of {wanted}; put \
                 the right folder back, or move this one away: the engine is then rebuilt if the \
                 log is complete",
                path.display()
            ),
            Self::InUse { path } => write!(
                f,
                "{} is the database in use, and cannot be rebuilt; import a snapshot of a \
                 later entry, or move the engine's folder away",
                path.display()
            ),
            Self::Missing { path } => write!(
                f,
                "there is no engine in {}; specify the data directory of a cairn server",
                path.display()
            ),
            Self::Busy { path } => write!(
                f,
                "another process has {} open; end the server that runs on it first",
                path.display()
            ),
            Self::Torn { path } => write!(
                f,
                "a power cut tore the end of {}, which is not damage; start cairn on it once \
                 to repair it, then stop it again",
                path.display()
            ),
            Self::Engine(cause) => cause.fmt(f),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Io { cause, .. } => Some(cause),
            Self::Engine(cause) => Some(cause),
            Self::Damaged { .. }
            | Self::Newer { .. }
            | Self::Foreign { .. }
            | Self::InUse { .. }
            | Self::Missing { .. }
            | Self::Busy { .. }
            | Self::Torn { .. } => None,
        }
    }
}

impl From<EngineError> for OpenError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}

pub(crate) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    move |cause| OpenError::Io {
        action,
        path: path.to_owned(),
        cause,
    }
}

/// Creates a folder and its missing parents, accessible by their owner only.
pub(crate) fn create_private_folder(folder: &Path) -> Result<(), OpenError> {
    let created = DirBuilder::new()
        .recursive(true)
        .mode(FOLDER_MODE)
        .create(folder);
    created.map_err(io_error("create the folder", folder))
}

/// Removes permissions that earlier versions left on the engine's folder. The group of a setgid folder keeps its
/// access: Kubernetes sets that bit for a pod's `fsGroup`, and a later pod may run as another user of the group.
fn restrict_access(folder: &Path) -> Result<(), OpenError> {
    let metadata = fs::metadata(folder).map_err(io_error("look at", folder))?;
    let mode = metadata.mode() & 0o7777;
    let forbidden = match mode & SETGID {
        0 => GROUP | OTHERS,
        _ => OTHERS,
    };
    if mode & forbidden == 0 {
        return Ok(());
    }
    match fs::set_permissions(folder, Permissions::from_mode(mode & !forbidden)) {
        // Another user owns the folder, and this process has access through the group.
        Err(cause) if cause.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result.map_err(io_error("restrict the permissions of", folder)),
    }
}

pub(crate) fn sync_folder(folder: &Path) -> Result<(), OpenError> {
    File::open(folder)
        .and_then(|file| file.sync_all())
        .map_err(io_error("sync the folder", folder))
}

/// Writes a small file atomically: a crash leaves either the old content or all of `content`.
fn write_atomically(path: &Path, folder: &Path, content: &str) -> Result<(), OpenError> {
    let draft = path.with_extension("tmp");
    let written = File::create(&draft).and_then(|mut file| {
        file.write_all(content.as_bytes())?;
        // Before the rename: otherwise a power cut can leave the new name on an empty file.
        file.sync_all()
    });
    written.map_err(io_error("write", &draft))?;
    failpoint::ENGINE_BEFORE_RENAME.hit();
    fs::rename(&draft, path).map_err(io_error("put in place", path))?;
    failpoint::ENGINE_BEFORE_DIR_SYNC.hit();
    sync_folder(folder)
}

fn read_one_line_file(path: &Path) -> Result<Option<String>, OpenError> {
    // Cairn never writes invalid UTF-8, so such bytes are converted lossily and the caller rejects the content.
    match fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()) {
        Ok(text) => Ok(Some(text.strip_suffix('\n').unwrap_or(&text).to_owned())),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(io_error("read", path)(cause)),
    }
}

/// The folder of the database in use. If `folder` is new, creates it and its first database.
///
/// A crash at any step is harmless: a database folder that `CURRENT` does not name yet is empty, and is reused.
pub(crate) fn ensure_database(folder: &Path) -> Result<PathBuf, OpenError> {
    create_private_folder(folder)?;
    restrict_access(folder)?;
    if let Some(database) = current_database(folder)? {
        return Ok(database);
    }
    // The folder may be new, so make its own name durable.
    if let Some(parent) = folder.parent() {
        sync_folder(parent)?;
    }
    let database = folder.join(FIRST_DATABASE);
    create_database_folder(&database)?;
    write_current_file(folder, FIRST_DATABASE)?;
    Ok(database)
}

/// Makes a database folder, in the format of this build.
fn create_database_folder(database: &Path) -> Result<(), OpenError> {
    create_private_folder(database)?;
    let format = format!("{FORMAT_VERSION}\n");
    write_atomically(&database.join(FORMAT_FILE), database, &format)
}

/// Names a database in the file `CURRENT`. The database's folder name and all its content must be durable already.
fn write_current_file(folder: &Path, name: &str) -> Result<(), OpenError> {
    write_atomically(&folder.join(CURRENT_FILE), folder, &format!("{name}\n"))
}

/// The folder of the database for a raft index.
pub(crate) fn database_path(folder: &Path, index: u64) -> PathBuf {
    folder.join(format!("{index:016x}"))
}

/// Creates a folder, with only a format file, for a database that is built beside the one in use for the raft `index`.
/// First removes what an earlier attempt left.
///
/// A crash at any step leaves a folder that the pointer does not name, which [`remove_unused`] removes.
pub(crate) fn create_unused_database(folder: &Path, index: u64) -> Result<PathBuf, OpenError> {
    let database = database_path(folder, index);
    if current_database(folder)?.as_ref() == Some(&database) {
        return Err(OpenError::InUse { path: database });
    }
    remove(&database)?;
    create_database_folder(&database)?;
    sync_folder(folder)?;
    Ok(database)
}

/// Makes a database the one in use, with one rename: after a crash either this one or the previous one is in use. The
/// database's content must be durable.
pub(crate) fn switch_to(database: &Path) -> Result<(), OpenError> {
    check_format(database)?;
    let name = database.file_name().and_then(|name| name.to_str());
    match (database.parent(), name) {
        (Some(folder), Some(name)) if is_database_name(name) => {
            // The database's name must be durable before the pointer that refers to it.
            sync_folder(folder)?;
            failpoint::ENGINE_BEFORE_SWITCH.hit();
            write_current_file(folder, name)?;
            failpoint::ENGINE_AFTER_SWITCH.hit();
            Ok(())
        }
        _ => Err(OpenError::Damaged {
            path: database.to_owned(),
            found: name.unwrap_or_default().to_owned(),
        }),
    }
}

/// Removes databases that are not in use: a crash may have left one that was being built, or the one from before a
/// switch. No other process may have the folder open.
pub(crate) fn remove_unused(folder: &Path) -> Result<(), OpenError> {
    for database in list_unused(folder)? {
        remove(&database)?;
    }
    Ok(())
}

/// Whether the pointer names this database.
pub(crate) fn is_in_use(database: &Path) -> Result<bool, OpenError> {
    let used = database.parent().map(current_database).transpose()?;
    Ok(used.flatten().is_some_and(|used| used == database))
}

/// The databases that are not in use. Empty if no database is in use.
fn list_unused(folder: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let Some(used) = current_database(folder)? else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    let entries = fs::read_dir(folder).map_err(io_error("list", folder))?;
    for entry in entries {
        let path = entry.map_err(io_error("list", folder))?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        if name.is_some_and(is_database_name) && path != used {
            found.push(path);
        }
    }
    Ok(found)
}

/// Disk usage in bytes of the databases that are not in use: one that is being built, and one that was replaced and
/// still has readers. The `open` one never counts, although the pointer does not name it between the parts of a batch.
///
/// # Errors
/// As [`check`].
pub fn spare_bytes(folder: &Path, open: &Path) -> Result<u64, OpenError> {
    let mut bytes = 0;
    for database in list_unused(folder)?.into_iter().filter(|path| path != open) {
        // Files, or the whole database, may disappear meanwhile.
        let files = fs::read_dir(database)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|file| file.metadata().ok());
        bytes += files.map(|file| file.blocks() * BLOCK_BYTES).sum::<u64>();
    }
    Ok(bytes)
}

/// Switches to an empty database and removes all others. Use it before building a database on a disk without space for
/// two. After a crash either the old database or the empty one is in use. No process may have the folder open.
///
/// # Errors
/// I/O errors.
pub fn clear(folder: &Path) -> Result<(), OpenError> {
    let is_first_in_use =
        current_database(folder)?.is_some_and(|used| used.ends_with(FIRST_DATABASE));
    // Databases are named by raft index. Take index 0, or if that is in use `u64::MAX`, which no log reaches.
    switch_to(&create_unused_database(
        folder,
        if is_first_in_use { u64::MAX } else { 0 },
    )?)?;
    remove_unused(folder)
}

/// Removes a database that is closed, if another one is in use. What cannot be removed now is
/// left for [`remove_unused`].
pub(crate) fn discard(database: &Path) {
    let folder = database.parent();
    if let Some(Ok(Some(used))) = folder.map(current_database)
        && used != database
    {
        let _ = remove(database);
    }
}

fn remove(database: &Path) -> Result<(), OpenError> {
    if database.exists() {
        failpoint::ENGINE_BEFORE_REMOVE.hit();
    }
    match fs::remove_dir_all(database) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            Err(io_error("remove", database)(cause))
        }
        _ => Ok(()),
    }
}

/// Whether `name` is that of a database folder: 16 lowercase hex digits.
fn is_database_name(name: &str) -> bool {
    let hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    name.len() == DATABASE_NAME_LENGTH && name.bytes().all(hex)
}

/// The database that the pointer names, in a format that this build knows.
fn current_database(folder: &Path) -> Result<Option<PathBuf>, OpenError> {
    let pointer = folder.join(CURRENT_FILE);
    let Some(name) = read_one_line_file(&pointer)? else {
        return Ok(None);
    };
    if !is_database_name(&name) {
        return Err(OpenError::Damaged {
            path: pointer,
            found: name,
        });
    }
    let database = folder.join(name);
    check_format(&database)?;
    Ok(Some(database))
}

/// The folder of the database in use, which must already exist.
pub(crate) fn existing_database(folder: &Path) -> Result<PathBuf, OpenError> {
    current_database(folder)?.ok_or_else(|| OpenError::Missing {
        path: folder.to_owned(),
    })
}

/// The owner of the engine in `folder`; `None` when it is unclaimed.
///
/// # Errors
/// When it cannot be read.
pub fn owner(folder: &Path) -> Result<Option<String>, OpenError> {
    read_one_line_file(&folder.join(OWNER_FILE))
}

/// Whether there is an engine in `folder`.
pub fn exists(folder: &Path) -> bool {
    folder.join(CURRENT_FILE).exists()
}

/// Checks whether the engine in `folder` could be opened. It changes nothing, so a caller can refuse a data directory
/// before touching it.
///
/// # Errors
/// A format that this build does not know.
pub fn check(folder: &Path) -> Result<(), OpenError> {
    current_database(folder).map(|_| ())
}

/// Permanently records which member owns the engine in `folder`, so that a raft log is never applied to another
/// member's state. `owner` is one line.
///
/// # Errors
/// [`OpenError::Foreign`] when it has another owner; nothing is changed then.
pub fn record_owner(folder: &Path, owner: &str) -> Result<(), OpenError> {
    create_private_folder(folder)?;
    let path = folder.join(OWNER_FILE);
    match read_one_line_file(&path)? {
        Some(found) if found == owner => Ok(()),
        Some(found) => Err(OpenError::Foreign {
            path: folder.to_owned(),
            found,
            wanted: owner.to_owned(),
        }),
        // The owner is recorded before the first row is written, so a crash never leaves rows without an owner.
        None => write_atomically(&path, folder, &format!("{owner}\n")),
    }
}

/// Removes the owner, because the engine's member leaves its cluster with the data.
///
/// # Errors
/// I/O errors.
pub fn forget_owner(folder: &Path) -> Result<(), OpenError> {
    let path = folder.join(OWNER_FILE);
    match fs::remove_file(&path) {
        Ok(()) => sync_folder(folder),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(io_error("remove", &path)(cause)),
    }
}

fn check_format(database: &Path) -> Result<(), OpenError> {
    let path = database.join(FORMAT_FILE);
    let found = read_one_line_file(&path)?.unwrap_or_default();
    match found.parse() {
        Ok(version) if version > FORMAT_VERSION => Err(OpenError::Newer {
            path: database.to_owned(),
            version,
        }),
        Ok(FORMAT_VERSION) => Ok(()),
        // When you raise the version, migrate older formats here.
        Ok(_) | Err(_) => Err(OpenError::Damaged { path, found }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn new_folder_reopens_same_database() {
        let folder = tempfile::tempdir().unwrap();
        let engine_folder = folder.path().join("member/engine");
        let database = ensure_database(&engine_folder).unwrap();
        assert!(database.ends_with(FIRST_DATABASE));
        assert_eq!(ensure_database(&engine_folder).unwrap(), database);
    }

    #[test]
    fn only_owner_and_setgid_group_have_access() {
        let outer = tempfile::tempdir().unwrap();
        let folder = outer.path().join("engine");
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        let database = ensure_database(&folder).unwrap();
        assert_eq!((mode(&folder), mode(&database)), (0o700, 0o700));
        // (mode before opening, mode after); 0o2000 is the setgid bit.
        for (before, after) in [
            (0o755, 0o700),
            (0o777, 0o700),
            (0o2775, 0o2770),
            (0o2770, 0o2770),
        ] {
            fs::set_permissions(&folder, Permissions::from_mode(before)).unwrap();
            ensure_database(&folder).unwrap();
            assert_eq!(mode(&folder), after, "{before:o}");
        }
    }

    #[test]
    fn crash_before_pointer_is_recovered() {
        let folder = tempfile::tempdir().unwrap();
        let database = ensure_database(folder.path()).unwrap();
        fs::remove_file(folder.path().join(CURRENT_FILE)).unwrap();
        fs::remove_file(database.join(FORMAT_FILE)).unwrap();
        assert_eq!(ensure_database(folder.path()).unwrap(), database);
    }

    #[test]
    fn unknown_format_is_refused_with_advice() {
        // (file, its content, expected part of the error)
        for (file, content, expected) in [
            (
                "0000000000000000/CAIRN_FORMAT",
                "2\n",
                "has engine format 2",
            ),
            ("0000000000000000/CAIRN_FORMAT", "0\n", "holds \"0\""),
            (
                "0000000000000000/CAIRN_FORMAT",
                "",
                "restore the data directory",
            ),
            ("CURRENT", "../elsewhere", "holds \"../elsewhere\""),
            ("CURRENT", "", "holds \"\""),
        ] {
            let folder = tempfile::tempdir().unwrap();
            ensure_database(folder.path()).unwrap();
            fs::write(folder.path().join(file), content).unwrap();
            let error = ensure_database(folder.path()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            let kept = fs::read_to_string(folder.path().join(file)).unwrap();
            assert_eq!(kept, content, "the refused file was changed");
        }
    }

    #[test]
    fn invalid_utf8_is_refused_with_advice() {
        let folder = tempfile::tempdir().unwrap();
        ensure_database(folder.path()).unwrap();
        for file in ["0000000000000000/CAIRN_FORMAT", "CURRENT"] {
            let path = folder.path().join(file);
            let before = fs::read(&path).unwrap();
            fs::write(&path, b"\xb0\n").unwrap();
            let error = ensure_database(folder.path()).unwrap_err().to_string();
            assert!(error.contains("restore the data directory"), "{error}");
            assert!(error.contains(file), "{error}");
            fs::write(&path, before).unwrap();
        }
    }

    /// Lists the databases in a folder without leading zeros, so database 0 has an empty name. A star marks the one in
    /// use: "* 1f" is database 0 in use beside 1f, and " 1f*" is the reverse.
    fn describe_databases(folder: &Path) -> String {
        let used = current_database(folder).unwrap().unwrap();
        let paths = fs::read_dir(folder).unwrap().map(|e| e.unwrap().path());
        let mut names: Vec<String> = paths
            .filter(|path| path.is_dir())
            .map(|path| {
                let name = path
                    .file_name()
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .trim_start_matches('0');
                format!("{name}{}", if path == used { "*" } else { "" })
            })
            .collect();
        names.sort();
        names.join(" ")
    }

    #[test]
    fn switch_replaces_the_current_database() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path();
        let first = ensure_database(folder).unwrap();
        let next = create_unused_database(folder, 0x1f).unwrap();
        assert_eq!(describe_databases(folder), "* 1f");
        // A second attempt at the same index starts from an empty folder.
        fs::write(next.join("leftover"), "").unwrap();
        assert_eq!(create_unused_database(folder, 0x1f).unwrap(), next);
        assert!(
            !next.join("leftover").exists(),
            "an earlier attempt's file remains"
        );
        assert_eq!(ensure_database(folder).unwrap(), first);
        // After the switch, the new database cannot be built again, and the old one can be removed.
        switch_to(&next).unwrap();
        assert_eq!(describe_databases(folder), " 1f*");
        let error = create_unused_database(folder, 0x1f)
            .unwrap_err()
            .to_string();
        assert!(error.contains("is the database in use"), "{error}");
        remove_unused(folder).unwrap();
        assert_eq!(describe_databases(folder), "1f*");
        assert_eq!(ensure_database(folder).unwrap(), next);
        assert!(switch_to(&folder.join("elsewhere")).is_err());
        assert_eq!(describe_databases(folder), "1f*");
    }

    #[test]
    fn only_unused_databases_are_removed() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path();
        record_owner(folder, "member 1").unwrap();
        remove_unused(folder).unwrap();
        let first = ensure_database(folder).unwrap();
        let next = create_unused_database(folder, 7).unwrap();
        discard(&first);
        // A star marks the database in use, and database 0 has an empty name.
        assert_eq!(
            describe_databases(folder),
            "* 7",
            "the database in use must stay"
        );
        // Files and folders that are not named like a database are never removed.
        fs::write(folder.join("a file of the operator"), "").unwrap();
        fs::create_dir(folder.join("a folder")).unwrap();
        discard(&next);
        remove_unused(folder).unwrap();
        assert_eq!(describe_databases(folder), "* a folder");
        record_owner(folder, "member 1").unwrap();
    }

    #[test]
    fn clearing_leaves_only_an_empty_database() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path();
        let first = ensure_database(folder).unwrap();
        fs::write(first.join("rows"), vec![1; 100_000]).unwrap();
        create_unused_database(folder, 7).unwrap();
        // The empty database alternates between the indexes `u64::MAX` and 0. A star marks the one in use.
        for name in ["ffffffffffffffff*", "*", "ffffffffffffffff*"] {
            clear(folder).unwrap();
            assert_eq!(describe_databases(folder), name);
        }
        assert_eq!(spare_bytes(folder, folder).unwrap(), 0);
        let next = create_unused_database(folder, 7).unwrap();
        fs::write(next.join("rows"), vec![1; 100_000]).unwrap();
        assert!(spare_bytes(folder, folder).unwrap() >= 100_000);
        switch_to(&next).unwrap();
        assert_eq!(describe_databases(folder), "7* ffffffffffffffff");
    }

    /// Simulates a crash between any two steps of a switch, by creating the files that the earlier steps leave.
    #[test]
    fn crash_during_switch_leaves_one_database() {
        // The steps: 0 an empty folder, 1 its temporary format file, 2 that file, 3 a temporary `CURRENT`, 4 the
        // switch.
        for step in 0..5 {
            let temp = tempfile::tempdir().unwrap();
            let folder = temp.path();
            let first = ensure_database(folder).unwrap();
            let next = folder.join("0000000000000009");
            fs::create_dir(&next).unwrap();
            if step >= 1 {
                fs::write(next.join("CAIRN_FORMAT.tmp"), "").unwrap();
            }
            if step >= 2 {
                create_database_folder(&next).unwrap();
            }
            if step >= 3 {
                // The temporary `CURRENT` is only partly written.
                fs::write(folder.join("CURRENT.tmp"), "00000").unwrap();
            }
            if step >= 4 {
                switch_to(&next).unwrap();
            }

            let (used, other) = match step {
                4 => (next, first),
                _ => (first, next),
            };
            assert_eq!(ensure_database(folder).unwrap(), used, "step {step}");
            remove_unused(folder).unwrap();
            assert_eq!(ensure_database(folder).unwrap(), used, "step {step}");
            assert!(used.exists() && !other.exists(), "step {step}");
            // If the crash came before the switch, a second attempt must succeed.
            if other.ends_with("0000000000000009") {
                switch_to(&create_unused_database(folder, 9).unwrap()).unwrap();
                assert_eq!(ensure_database(folder).unwrap(), other);
            }
        }
    }

    #[test]
    fn second_owner_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let engine_folder = folder.path().join("engine");
        check(&engine_folder).unwrap();
        assert!(!engine_folder.exists(), "the check created the folder");
        // Recording the same owner again succeeds.
        for _ in 0..2 {
            record_owner(&engine_folder, "member 1 of cluster 2").unwrap();
        }
        let error = record_owner(&engine_folder, "member 3 of cluster 2").unwrap_err();
        assert!(error.to_string().contains("is that of member 1"), "{error}");
        record_owner(&engine_folder, "member 1 of cluster 2").unwrap();
        ensure_database(&engine_folder).unwrap();
        check(&engine_folder).unwrap();
    }

    #[test]
    fn file_in_place_of_folder_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("engine");
        fs::write(&file, "").unwrap();
        let error = ensure_database(&file).unwrap_err().to_string();
        assert!(error.starts_with("could not create the folder"), "{error}");
    }
}
