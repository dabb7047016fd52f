//! Tries a location before it is needed: each kind of request once, on objects in a folder of its own.

use bytes::Bytes;
use futures::TryStreamExt;
use jiff::{SignedDuration, fmt::rfc2822};
use object_store::{ObjectStoreExt, PutMode, path::Path as ObjectPath};
use serde::Serialize;

use crate::{
    Archive, Error, Keys, Location, Provider, Variables,
    cloud::Connection,
    deadline::{STALL_TIMEOUT, with_timeout},
    layout::FORMAT_FOLDER,
    policy::{self, Right},
};

/// The folder of the test objects, beside that of the format.
const FOLDER: &str = "check";
const CONTENT: Bytes =
    Bytes::from_static(b"Written by cairn backup check. Delete it if it stays.\n");
/// A larger difference between the clocks is a warning. A store's time has only seconds, and a response takes a while.
const MAX_SILENT_SKEW: SignedDuration = SignedDuration::from_secs(30);
/// From this difference on, tokens can expire before they are renewed. At 15 minutes stores refuse signatures.
const MAX_SKEW: SignedDuration = SignedDuration::from_mins(4);
/// The headers in which stores say until when an object cannot be deleted.
const LOCK_HEADERS: [&str; 3] = [
    "x-amz-object-lock-retain-until-date",
    "x-goog-object-lock-retain-until-date",
    "x-ms-immutability-policy-until-date",
];
/// The headers that only a store with versioning sends.
const VERSION_HEADERS: [&str; 2] = ["x-amz-version-id", "x-ms-version-id"];

/// How one test has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It works.
    Ok,
    /// Backups work, and a user should know.
    Warning,
    /// Backups or restores would fail.
    Failed,
    /// It could not be tried or seen.
    Unknown,
}

/// One test.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// What was tried.
    pub name: &'static str,
    /// How it has ended.
    pub outcome: Outcome,
    /// What was seen, or what to do. May be empty.
    pub detail: String,
}

/// What [`check`] has found.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Where the credentials come from; `None` for a folder.
    pub credentials: Option<String>,
    /// The tests, in their order.
    pub findings: Vec<Finding>,
    /// The smallest policy that is enough, in the provider's language; `None` for a folder.
    pub policy: Option<String>,
}

/// Tries what backups and restores need. With `is_read_only` it tries only what restores need, and writes nothing.
///
/// # Errors
/// The settings are incomplete. A failed request is a finding.
pub async fn check(
    location: &Location,
    variables: &Variables,
    keys: Keys,
    is_read_only: bool,
) -> Result<Report, Error> {
    let new_folder = match location {
        Location::Folder(path) if !path.exists() => Some(path),
        _ => None,
    };
    let (archive, connection, formats) =
        Archive::connect(location, variables, !is_read_only).await?;
    let mut trial = Trial {
        archive: archive.with_keys(keys),
        connection,
        findings: Vec::new(),
    };

    // If the store is not reached, or does not know the user, all other requests would fail for the same reason.
    let is_reached = formats.as_ref().err().is_none_or(Error::is_denial);
    let formats = trial.record("list", Right::List, formats);
    trial.compare_clocks();
    if is_reached {
        let has_archive = formats.map(|formats| formats.iter().any(|name| name == FORMAT_FOLDER));
        if !is_read_only {
            let folder = ObjectPath::from(FOLDER).join(format!("{:016x}", rand::random::<u64>()));
            trial.try_writes(&folder).await;
            if let Location::Folder(root) = location {
                // Each fails unless the folder is empty, as it may not be while another check runs.
                let _ = std::fs::remove_dir(root.join(folder.as_ref()));
                let _ = std::fs::remove_dir(root.join(FOLDER));
            }
        }
        trial.read_missing_object().await;
        match has_archive {
            Some(true) => trial.try_existing_archive(is_read_only).await,
            Some(false) if is_read_only => {
                trial.add("archive", Outcome::Failed, "there is none to restore")
            }
            Some(false) => trial.add("archive", Outcome::Ok, "there is none yet"),
            None => {}
        }
    }

    // The archiver may run as another user, and could not use a folder that this process has made.
    if let Some(path) = new_folder {
        let _ = std::fs::remove_dir(path);
    }
    Ok(Report {
        credentials: trial.connection.credentials_source,
        findings: trial.findings,
        policy: policy::smallest(location, variables, is_read_only),
    })
}

struct Trial {
    archive: Archive,
    connection: Connection,
    findings: Vec<Finding>,
}

impl Trial {
    fn add(&mut self, name: &'static str, outcome: Outcome, detail: impl Into<String>) {
        self.findings.push(Finding {
            name,
            outcome,
            detail: detail.into(),
        });
    }

    /// Adds the result of using a right.
    fn record<T>(
        &mut self,
        name: &'static str,
        right: Right,
        result: Result<T, Error>,
    ) -> Option<T> {
        match (&result, self.archive.location()) {
            (Ok(_), _) => self.add(name, Outcome::Ok, ""),
            (Err(error), Location::Bucket { provider, .. }) if error.is_denial() => {
                let detail = format!("needs {}: {}", right.permission(*provider), error.reason());
                self.add(name, Outcome::Failed, detail);
            }
            (Err(error), _) => self.add(name, Outcome::Failed, error.reason()),
        }
        result.ok()
    }

    fn is_folder(&self) -> bool {
        matches!(self.archive.location(), Location::Folder(_))
    }

    /// Compares this machine's clock with the time in the store's last response, which may have been a refusal.
    fn compare_clocks(&mut self) {
        let Some((date, received)) = self.connection.last_response.header("date") else {
            return;
        };
        let Ok(store_time) = rfc2822::parse(&date) else {
            return self.add("clock", Outcome::Unknown, "the store's time cannot be read");
        };
        let skew = store_time.timestamp().duration_until(received);
        let direction = if skew.is_negative() {
            "behind"
        } else {
            "ahead of"
        };
        let detail = format!(
            "this machine is {} s {direction} the store: set its clock",
            skew.as_secs().abs()
        );
        match skew.abs() {
            skew if skew > MAX_SKEW => self.add("clock", Outcome::Failed, detail),
            skew if skew > MAX_SILENT_SKEW => self.add("clock", Outcome::Warning, detail),
            _ => self.add("clock", Outcome::Ok, ""),
        }
    }

    async fn try_writes(&mut self, folder: &ObjectPath) {
        let [whole, in_parts, aborted] =
            ["whole", "parts", "aborted"].map(|name| folder.clone().join(name));

        let written = self.archive.put(&whole, CONTENT).await;
        if self.record("write", Right::Write, written).is_none() {
            return self.add("other writes", Outcome::Unknown, "not tried");
        }
        let read = self.read_back(&whole).await;
        if self.record("read", Right::Read, read).is_some() && !self.is_folder() {
            self.report_lock();
        }
        // The result of a verification replaces an earlier one. Google asks for the right to delete.
        let replaced = self.archive.put(&whole, CONTENT).await;
        let is_google = matches!(
            self.archive.location(),
            Location::Bucket {
                provider: Provider::Gcs,
                ..
            }
        );
        self.record(
            "overwrite",
            if is_google {
                Right::Delete
            } else {
                Right::Write
            },
            replaced,
        );
        self.try_conditional_write(&whole).await;

        let store = self.archive.store();
        let upload = async {
            let mut upload = store.put_multipart(&in_parts).await?;
            let completed = match upload.put_part(CONTENT.into()).await {
                Ok(()) => upload.complete().await.map(drop),
                failed => failed,
            };
            if completed.is_err() {
                let _ = upload.abort().await;
            }
            completed
        };
        let uploaded = with_timeout(STALL_TIMEOUT, "upload", upload).await;
        if self
            .record("upload in parts", Right::UploadInParts, uploaded)
            .is_some()
        {
            let store = self.archive.store();
            let abort = async { store.put_multipart(&aborted).await?.abort().await };
            let abort = with_timeout(STALL_TIMEOUT, "abort an upload", abort).await;
            self.record("abort an upload", Right::AbortUpload, abort);
        }

        let deleted = self.archive.delete(vec![whole, in_parts]).await;
        if self.record("delete", Right::Delete, deleted).is_none() {
            let detail = format!(
                "test objects remain in {}/{folder}",
                self.archive.location()
            );
            self.add("clean up", Outcome::Warning, detail);
        }
    }

    /// A base that is not verified yet lacks an object. A store that hides this behind a refusal fails every listing.
    async fn read_missing_object(&mut self) {
        let path = ObjectPath::from(FOLDER).join("missing");
        let read = match self.archive.get(&path, 0).await {
            Err(error) if error.is_missing() => Ok(()),
            read => read.map(drop),
        };
        self.record("read a missing object", Right::List, read);
    }

    async fn read_back(&self, path: &ObjectPath) -> Result<(), Error> {
        if self.archive.get(path, CONTENT.len() as u64).await? == CONTENT {
            return Ok(());
        }
        Err(Error::Config(
            "the store returns other bytes than it was given".to_owned(),
        ))
    }

    /// Reports what the response to the last read says about locks and versions.
    fn report_lock(&mut self) {
        let last_response = &self.connection.last_response;
        let find = |names: &[&str]| {
            names
                .iter()
                .find_map(|name| Some(last_response.header(name)?.0))
        };
        let is_versioned = find(&VERSION_HEADERS).is_some_and(|version| version != "null");
        match (find(&LOCK_HEADERS), is_versioned) {
            (Some(until), _) => {
                let detail =
                    format!("a new object is locked until {until}, and takes space until then");
                self.add("object lock", Outcome::Ok, detail);
            }
            (None, true) => {
                let detail = "the bucket keeps versions: expire old ones, or retention frees nothing. S3 shows a lock \
                              only with s3:GetObjectRetention";
                self.add("object lock", Outcome::Unknown, detail);
            }
            (None, false) => self.add("object lock", Outcome::Ok, "the store reports none"),
        }
    }

    /// Tries to create an object that exists.
    async fn try_conditional_write(&mut self, path: &ObjectPath) {
        let store = self.archive.store();
        let create = async {
            match store
                .put_opts(path, CONTENT.into(), PutMode::Create.into())
                .await
            {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(true),
                result => result.map(|_| false),
            }
        };
        let problem = match with_timeout(STALL_TIMEOUT, "write", create).await {
            Ok(true) => return self.add("conditional write", Outcome::Ok, ""),
            Ok(false) => "the store ignores the condition".to_owned(),
            Err(error) => error.reason(),
        };
        let detail =
            format!("backups do not need it, but two standbys could both be promoted: {problem}");
        self.add("conditional write", Outcome::Warning, detail);
    }

    /// Reads from the backups that are there, and checks that the keys fit them.
    async fn try_existing_archive(&mut self, is_read_only: bool) {
        if is_read_only {
            let mut objects = self.archive.store().list(Some(&FORMAT_FOLDER.into()));
            let store = self.archive.store();
            let read = async {
                match objects.try_next().await? {
                    Some(object) => store.get(&object.location).await.map(drop),
                    None => Ok(()),
                }
            };
            let read = with_timeout(STALL_TIMEOUT, "read", read).await;
            self.record("read", Right::Read, read);
        }

        let archive = &self.archive;
        let histories = async {
            if !is_read_only {
                archive.check_encryption().await?;
            }
            archive.list_histories().await
        };
        let (outcome, detail) = match histories.await {
            Err(error) => (Outcome::Failed, error.to_string()),
            Ok(histories) if histories.is_empty() && is_read_only => (
                Outcome::Failed,
                "it has no history that can be read".to_owned(),
            ),
            Ok(histories) => {
                // An earlier history may need a former key. So may the newest one, if the key is about to change.
                let mut errors = histories
                    .iter()
                    .rev()
                    .map(|history| archive.check_key(history).err());
                match (errors.next().flatten(), errors.flatten().next()) {
                    (Some(error), _) if is_read_only => (Outcome::Failed, error.to_string()),
                    (Some(error), _) | (_, Some(error)) => (Outcome::Warning, error.to_string()),
                    (None, None) => (
                        Outcome::Ok,
                        "it exists; 'cairn backup verify' checks its content".to_owned(),
                    ),
                }
            }
        };
        self.add("archive", outcome, detail);
    }
}
