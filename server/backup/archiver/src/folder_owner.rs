//! Keeps root from writing files into an archive that its owner could not read or replace.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::ensure;
use archive::Location;

/// Call it before the first write. It creates a file and looks at its owner, because NFS may map root to another user.
///
/// # Errors
/// New files would belong to root, and the archive does not.
pub(super) fn check(location: &Location) -> anyhow::Result<()> {
    let Location::Folder(folder) = location else {
        return Ok(());
    };
    // A folder that is missing or read-only fails later, with its own message.
    let archive =
        fs::metadata(folder.join(archive::FORMAT_FOLDER)).or_else(|_| fs::metadata(folder));
    let probe = tempfile::tempfile_in(folder).and_then(|file| file.metadata());
    if let (Ok(archive), Ok(probe)) = (archive, probe) {
        let owner = archive.uid();
        ensure!(
            probe.uid() != 0 || owner == 0,
            "{location} belongs to the user {owner}, whose archiver could not use files of root. Run the command as that \
             user: put sudo -u '#{owner}' before it"
        );
    }
    Ok(())
}
