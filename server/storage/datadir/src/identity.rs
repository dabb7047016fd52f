//! The identity file, which records the member and cluster that a data directory belongs to.

use std::{fs, io::ErrorKind, path::Path};

use anyhow::{Context, bail};
use contract::{IDENTITY_FILE, Identity};

/// Maximum size of a bootstrap record or an identity file.
const MAX_SMALL_FILE_BYTES: u64 = 64 << 10;

/// Reads the identity of a data directory, if it has one.
pub fn read_identity(data_dir: &Path) -> anyhow::Result<Option<Identity>> {
    let path = data_dir.join(IDENTITY_FILE);
    let Some(text) = read_small_file(&path)? else {
        return Ok(None);
    };
    let identity = serde_json::from_str(&text).with_context(|| {
        format!(
            "the identity file {} is damaged; it says whose data these are. Restore it, or remove \
             this member and add a new one",
            path.display()
        )
    })?;
    Ok(Some(identity))
}

/// Reads a bootstrap record or an identity file. `None` if it does not exist.
pub fn read_small_file(path: &Path) -> anyhow::Result<Option<String>> {
    let context = || format!("could not read {}", path.display());
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).with_context(context),
        Ok(metadata) if metadata.len() > MAX_SMALL_FILE_BYTES => {
            bail!("{} is longer than 64 KiB", path.display())
        }
        Ok(_) => {}
    }
    let bytes = fs::read(path).with_context(context)?;
    let text = units::decode_text(&bytes).with_context(context)?;
    Ok(Some(text.into_owned()))
}
