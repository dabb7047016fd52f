//! Files of settings that change while the server runs.
//!
//! Owns: the bounded read of such a file, and when a change of it is complete.
//!
//! Must never know: what a file means.
//!
//! Start reading at [`Changes`].

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{task::spawn_blocking, time::sleep};

/// How often a file is read.
pub const POLL: Duration = Duration::from_millis(500);

/// Reads a whole file.
///
/// # Errors
/// It is unreadable. With more than `max_bytes`, the kind is [`io::ErrorKind::FileTooLarge`].
pub fn read(path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(max_bytes as u64 + 1);
    if file.read_to_end(&mut bytes)? > max_bytes {
        let problem = format!("it has more than {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// The content of a file, or why it is unreadable.
pub type Content = Result<Vec<u8>, String>;

/// The changes of a file. It compares contents, because Kubernetes swaps a symlink, and file times can be equal.
pub struct Changes {
    path: PathBuf,
    max_bytes: usize,
    reported: Option<Content>,
}

impl Changes {
    /// Follows a file. Without a `known` content, the first one counts as a change.
    pub fn new(path: PathBuf, max_bytes: usize, known: Option<Vec<u8>>) -> Self {
        Self {
            path,
            max_bytes,
            reported: known.map(Ok),
        }
    }

    /// Waits until two reads in a row find the same new content. An editor that writes in place leaves the file empty
    /// or cut for a moment, and that can be valid: without any limit, or without an issuer's required claims.
    pub async fn wait(&mut self) -> Content {
        let mut previous = None;
        loop {
            sleep(POLL).await;
            let path = self.path.clone();
            let max_bytes = self.max_bytes;
            let content = spawn_blocking(move || read(&path, max_bytes))
                .await
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| format!("could not read it: {error}"));
            if previous.as_ref() == Some(&content) && self.reported != previous {
                self.reported = previous;
                return content;
            }
            previous = Some(content);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stable_content_is_reported_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("settings");
        fs::write(&path, "old").unwrap();
        let mut changes = Changes::new(path.clone(), 3, Some("old".into()));
        assert!(timeout(9 * POLL / 2, changes.wait()).await.is_err());

        fs::write(&path, "ne").unwrap();
        let finish = async {
            sleep(3 * POLL / 2).await;
            fs::write(&path, "new").unwrap();
        };
        assert_eq!(tokio::join!(changes.wait(), finish).0, Ok("new".into()));

        fs::write(&path, "long").unwrap();
        let problem = changes.wait().await.unwrap_err();
        assert_eq!(problem, "could not read it: it has more than 3 bytes");
        assert!(timeout(9 * POLL / 2, changes.wait()).await.is_err());
    }
}
