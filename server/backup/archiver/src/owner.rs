//! Reads and writes the records by which an archive has one owner. [`contract::owner`] has the rules.

use std::{convert::Infallible, time::Duration};

use archive::Archive;
use contract::{
    backup::{TAKE_ARCHIVE, WRITER_VARIABLE, Writer},
    owner::{Next, NotOwned, Record, decide},
};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How often the records are read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long an owner has to object.
const OBJECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of records. A rebuild adds two, and so does a refused copy with the owner's name.
const MAX_RECORDS: usize = 10_000;

/// Why a cluster may not write.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Archive(#[from] archive::Error),
    #[error(
        "the archive belongs to the EtcdCluster {owner} with the UID {uid}, so nothing is written to it. Give spec.backup \
         another prefix or volume. If this cluster replaces that one, set its annotation {TAKE_ARCHIVE} to {token}"
    )]
    NotOwned {
        owner: String,
        uid: String,
        token: String,
    },
}

/// One cluster's view of the records.
pub(super) struct Ownership {
    archive: Archive,
    writer: Writer,
    records: Vec<Record>,
}

impl Ownership {
    /// `None` without an operator: the user has then chosen the archive for this very command.
    pub fn from_environment(archive: &Archive) -> Result<Option<Self>, Error> {
        let Ok(json) = std::env::var(WRITER_VARIABLE) else {
            return Ok(None);
        };
        let writer = serde_json::from_str(&json)
            .map_err(|error| archive::Error::Config(format!("{WRITER_VARIABLE}: {error}")))?;
        Ok(Some(Self::new(archive, writer)))
    }

    fn new(archive: &Archive, writer: Writer) -> Self {
        Self {
            archive: archive.clone(),
            writer,
            records: Vec::new(),
        }
    }

    /// Returns when the cluster owns the archive.
    pub async fn acquire(&mut self) -> Result<(), Error> {
        let mut asked_at = None;
        loop {
            self.read().await?;
            let next = decide(&self.records, &self.writer);
            match next.map_err(|NotOwned { owner, uid, token }| Error::NotOwned {
                owner,
                uid,
                token,
            })? {
                Next::Write => return Ok(()),
                Next::Ask => self.append(false).await?,
                Next::AwaitObjection
                    if asked_at.get_or_insert_with(Instant::now).elapsed() < OBJECTION_TIMEOUT =>
                {
                    sleep(POLL_INTERVAL).await
                }
                Next::Own | Next::Object | Next::AwaitObjection => self.append(true).await?,
            }
        }
    }

    /// Objects to each request for an archive that the cluster owns, and takes no other.
    pub async fn object(&mut self) -> Infallible {
        loop {
            if self.read().await.is_ok()
                && matches!(decide(&self.records, &self.writer), Ok(Next::Object))
            {
                // The next round tries again.
                let _ = self.append(true).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Objects to each request for the archive. Returns when another cluster has got it.
    pub async fn keep(mut self) -> Error {
        loop {
            match self.acquire().await {
                Ok(()) => {}
                Err(Error::Archive(error)) => {
                    warn!(%error, "could not check the owner of the archive")
                }
                Err(lost) => return lost,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads the new records. The last known one is read again, because the archive may have been emptied.
    async fn read(&mut self) -> Result<(), archive::Error> {
        let known = self.records.len();
        if known > 0 && self.record(known).await?.is_none() {
            self.records.clear();
        }
        while let Some(record) = self.record(self.records.len() + 1).await? {
            if self.records.len() >= MAX_RECORDS {
                return Err(archive::Error::Config(format!(
                    "the archive has more than {MAX_RECORDS} objects v1/sites/owner-*.json: delete all of them"
                )));
            }
            self.records.push(record);
        }
        Ok(())
    }

    /// A damaged record counts as a request, which the owner answers with an intact one.
    async fn record(&self, number: usize) -> Result<Option<Record>, archive::Error> {
        match self.archive.owner_record(number).await {
            Err(error) if error.is_damage() => Ok(Some(Record::default())),
            read => read,
        }
    }

    async fn append(&self, owns: bool) -> Result<(), archive::Error> {
        let number = self.records.len() + 1;
        info!(number, owns, "claiming the archive");
        let writer = self.writer.clone();
        self.archive
            .add_owner_record(number, &Record { writer, owns })
            .await?;

        // Without this check, a store that drops writes would be asked without end.
        match self.record(number).await? {
            Some(_) => Ok(()),
            None => Err(archive::Error::Store {
                action: "record the owner of the archive".to_owned(),
                reason: "the object was written, and does not exist".to_owned(),
                kind: archive::Failure::Other,
            }),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    async fn new_archive() -> (TempDir, Archive) {
        let folder = tempfile::tempdir().unwrap();
        let location = folder.path().to_str().unwrap().parse().unwrap();
        let archive = Archive::open(&location, &Default::default(), true).await;
        (folder, archive.unwrap())
    }

    fn cluster(archive: &Archive, name: &str, uid: &str) -> Ownership {
        let writer = Writer {
            name: name.to_owned(),
            uid: uid.repeat(8),
            ..Writer::default()
        };
        Ownership::new(archive, writer)
    }

    async fn refusal_token(cluster: &mut Ownership) -> String {
        match cluster.acquire().await {
            Err(Error::NotOwned { token, .. }) => token,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_name_needs_token_which_works_once() {
        let (_folder, archive) = new_archive().await;
        let mut original = cluster(&archive, "prod/db", "a");
        original.acquire().await.unwrap();

        // A backup tool copies the UID in the labels too.
        let mut copy = cluster(&archive, "staging/db", "a");
        copy.writer.takes_over = Some(refusal_token(&mut copy).await);
        copy.acquire().await.unwrap();

        original.writer.takes_over = Some(refusal_token(&mut original).await);
        original.acquire().await.unwrap();
        refusal_token(&mut copy).await;
    }

    #[tokio::test(start_paused = true)]
    async fn same_name_inherits_only_from_silent_owner() {
        let (_folder, archive) = new_archive().await;
        let mut original = cluster(&archive, "prod/db", "a");
        original.acquire().await.unwrap();
        let keeping = tokio::spawn(original.keep());
        refusal_token(&mut cluster(&archive, "prod/db", "b")).await;
        assert!(!keeping.is_finished());
        keeping.abort();

        // The copy stays refused, while a rebuild inherits. The original does not get the archive back.
        refusal_token(&mut cluster(&archive, "prod/db", "b")).await;
        cluster(&archive, "prod/db", "c").acquire().await.unwrap();
        let lost = cluster(&archive, "prod/db", "a").keep().await;
        assert!(lost.to_string().contains("cccccccc"), "{lost}");
    }

    #[tokio::test(start_paused = true)]
    async fn archiver_without_members_only_objects() {
        let (_folder, archive) = new_archive().await;
        let mut original = cluster(&archive, "prod/db", "a");
        let _ = tokio::time::timeout(OBJECTION_TIMEOUT, original.object()).await;
        assert!(original.records.is_empty());

        original.acquire().await.unwrap();
        let objecting = tokio::spawn(async move { original.object().await });
        refusal_token(&mut cluster(&archive, "prod/db", "b")).await;
        objecting.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn owner_renews_damaged_or_lost_records() {
        let (folder, archive) = new_archive().await;
        let mut original = cluster(&archive, "prod/db", "a");
        original.acquire().await.unwrap();
        let sites = folder.path().join("v1/sites");

        std::fs::remove_dir_all(&sites).unwrap();
        original.acquire().await.unwrap();
        refusal_token(&mut cluster(&archive, "staging/db", "b")).await;

        std::fs::write(sites.join("owner-1.json"), "damaged").unwrap();
        cluster(&archive, "prod/db", "a").acquire().await.unwrap();
        refusal_token(&mut cluster(&archive, "staging/db", "b")).await;
    }
}
