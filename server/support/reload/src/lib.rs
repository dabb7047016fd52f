//! Files of settings that change while the server runs.
//!
//! Owns: reading such a file with a size limit, and deciding when its writer has finished changing it.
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
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reads a whole file.
///
/// # Errors
/// The file is unreadable. If it has more than `max_bytes`, the error's kind is [`io::ErrorKind::FileTooLarge`].
pub fn read(path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // Read one byte beyond the limit, to detect a file that is too large.
    let mut file = File::open(path)?.take(max_bytes as u64 + 1);
    if file.read_to_end(&mut bytes)? > max_bytes {
        let problem = format!("it has more than {max_bytes} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// The content of a file, or why it is unreadable.
pub type Content = Result<Vec<u8>, String>;

/// Polls a file for changes. It compares contents, because Kubernetes swaps a symlink, and file times can be equal.
pub struct Changes {
    path: PathBuf,
    max_bytes: usize,
    last_reported: Option<Content>,
}

impl Changes {
    /// Starts to follow a file whose content is `known`. With `None`, the first content counts as a change.
    pub fn new(path: PathBuf, max_bytes: usize, known: Option<Vec<u8>>) -> Self {
        Self {
            path,
            max_bytes,
            last_reported: known.map(Ok),
        }
    }

    /// Waits until two reads in a row find the same new content. One read is not enough: an editor that writes in place
    /// leaves the file empty or truncated for a moment, and a truncated file can be valid but lack a restriction.
    pub async fn wait(&mut self) -> Content {
        let mut previous = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let path = self.path.clone();
            let max_bytes = self.max_bytes;
            let content = spawn_blocking(move || read(&path, max_bytes))
                .await
                .unwrap_or_else(|error| Err(error.into()))
                .map_err(|error| format!("could not read it: {error}"));
            let is_stable = previous.as_ref() == Some(&content);
            if is_stable && self.last_reported != previous {
                self.last_reported = previous;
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
        let max_bytes = 3;
        let mut changes = Changes::new(path.clone(), max_bytes, Some("old".into()));

        // The known content is not reported during four polls. The extra half interval avoids a tie with the last one.
        let four_polls = 9 * POLL_INTERVAL / 2;
        assert!(timeout(four_polls, changes.wait()).await.is_err());

        // A half-written content that only one poll sees is skipped.
        fs::write(&path, "ne").unwrap();
        let finish_writing = async {
            sleep(3 * POLL_INTERVAL / 2).await;
            fs::write(&path, "new").unwrap();
        };
        let (content, ()) = tokio::join!(changes.wait(), finish_writing);
        assert_eq!(content, Ok("new".into()));

        // An error is reported like a content: once.
        fs::write(&path, "long").unwrap();
        let problem = changes.wait().await.unwrap_err();
        assert_eq!(problem, "could not read it: it has more than 3 bytes");
        assert!(timeout(four_polls, changes.wait()).await.is_err());
    }
}
