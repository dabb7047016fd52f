//! What a member needs of its disk while it copies another cluster, as a follower or as a standby.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use anyhow::Context;
use bytesize::ByteSize;
use config::{Credentials, Follow};

use crate::{create_private_folder, free_bytes, paths::default_segment_bytes, read_small_file};

/// The WAL segments that must fit beside the copy: for the new log, and for the mark below which a member raises NOSPACE.
const RESERVED_SEGMENTS: u64 = 6;
/// The suffix of the log's folder until it is complete.
const STAGING_SUFFIX: &str = ".promoting";

/// The settings of the client for another cluster, with the password from its file. `flag` names its endpoints.
///
/// # Errors
/// The file cannot be read.
pub fn with_password(follow: &Follow, flag: &str) -> anyhow::Result<config::Client> {
    let mut settings = follow.source.clone();
    if let Some(path) = &follow.password_file {
        let password = read_small_file(path)?
            .with_context(|| format!("{flag}-password-file={} does not exist", path.display()))?;
        settings.credentials = Some(Credentials::Password {
            name: follow.user.clone(),
            // Editors and `echo` end a file with a line break.
            password: password.trim_end_matches(['\r', '\n']).to_owned(),
        });
    }
    Ok(settings)
}

/// Checks that `bytes` fit into `folder` beside the reserve. Returns the bytes that would remain.
///
/// # Errors
/// They do not.
pub fn check_disk(folder: &Path, bytes: u64) -> anyhow::Result<u64> {
    let free =
        free_bytes(folder).with_context(|| format!("could not inspect {}", folder.display()))?;
    let needed = bytes.saturating_add(RESERVED_SEGMENTS * default_segment_bytes(folder));
    free.checked_sub(needed).with_context(|| {
        format!(
            "the copy needs {} free in {}. Free space there, or enlarge the disk",
            ByteSize(needed),
            folder.display()
        )
    })
}

/// Removes what an interrupted promotion has left, and tries the steps that could fail because of `--wal-dir`. Such a
/// failure must come at the start, and not after the source is stopped.
///
/// # Errors
/// The log could not be created.
pub fn prepare_log_folder(log: &Path) -> anyhow::Result<()> {
    let staged_log = staged(log);
    let try_steps = || -> anyhow::Result<()> {
        ignore_missing(fs::remove_dir_all(&staged_log))?;
        create_private_folder(&staged_log)?;
        fs::rename(&staged_log, log)?;
        Ok(fs::remove_dir(log)?)
    };
    try_steps().with_context(|| {
        format!(
            "could not create the log {}. Give a --wal-dir that is empty and no mount point, in a folder of this user",
            log.display()
        )
    })
}

/// The folder in which a log is written before it gets its name.
pub fn staged(log: &Path) -> PathBuf {
    // Collecting the components drops a trailing slash.
    let mut path = log.components().collect::<PathBuf>().into_os_string();
    path.push(STAGING_SUFFIX);
    path.into()
}

/// Counts the removal of something that does not exist as a success.
///
/// # Errors
/// Any other error.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
