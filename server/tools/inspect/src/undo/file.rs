//! The file of a plan: [`MAGIC`], then records with the header, each step, and the end.
//!
//! A record has its outcome (8 bytes), length and CRC-32C (4 each, all little-endian), and a protobuf message that is padded
//! to 8 bytes. Only outcomes are overwritten. They are aligned, so a power cut tears none.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Seek},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes};
use prost::Message;
use proto::mvccpb::KeyValue;

use super::{Action, origin::Origin};

const MAGIC: &[u8; 16] = b"cairn undo plan1";
const EXTENSION: &str = "plan";
const FRAME_BYTES: u64 = 16;
/// The outcome of the header of a plan that is meant to run.
const WANTED: i64 = 1;
/// The outcome of the last record.
const END: i64 = i64::MIN;
/// Outcomes from this one downward mean [`Outcome::Sent`].
const SENT: i64 = -16;
/// A plan that has not changed for this long is deleted when another one is saved in its folder.
const RETENTION: Duration = Duration::from_hours(30 * 24);
const WRITE_ERROR: &str =
    "could not write the plan; free some space, or choose another --scratch-dir";
const DAMAGED: &str = "the file of the plan is damaged or incomplete; make a new plan";

#[derive(Clone, PartialEq, Message)]
pub(super) struct Header {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    #[prost(message, required, tag = "2")]
    pub origin: Origin,
    /// The key or the prefix.
    #[prost(bytes = "bytes", tag = "3")]
    pub name: Bytes,
    #[prost(bool, tag = "4")]
    pub is_prefix: bool,
    #[prost(int64, tag = "5")]
    pub to_revision: i64,
    #[prost(int64, tag = "6")]
    pub planned_at: i64,
    #[prost(bool, tag = "7")]
    pub is_revert: bool,
    #[prost(bool, tag = "8")]
    pub is_from_other_history: bool,
    #[prost(bool, tag = "9")]
    pub only_missing: bool,
    #[prost(string, tag = "10")]
    pub request: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Value {
    #[prost(bytes = "bytes", tag = "1")]
    pub bytes: Bytes,
    #[prost(int64, tag = "2")]
    pub lease: i64,
}

impl From<&KeyValue> for Value {
    fn from(kv: &KeyValue) -> Self {
        Self {
            bytes: kv.value.clone(),
            lease: kv.lease,
        }
    }
}

/// The write of one key.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Step {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// `None` deletes the key.
    #[prost(message, optional, tag = "2")]
    pub wanted: Option<Value>,
    #[prost(message, optional, tag = "3")]
    pub replaced: Option<Value>,
    /// The mod revision that the key must still have; 0 if it must still be missing.
    #[prost(int64, tag = "4")]
    pub guard: i64,
    /// The revision at which the guard held.
    #[prost(int64, tag = "5")]
    pub guarded_since: i64,
}

impl Step {
    pub fn action(&self) -> Action {
        match (&self.wanted, self.guard) {
            (None, _) => Action::Delete,
            (Some(_), 0) => Action::Recreate,
            (Some(_), _) => Action::Revert,
        }
    }

    pub fn value_bytes(&self) -> usize {
        self.wanted.as_ref().map_or(0, |value| value.bytes.len())
    }

    /// About the bytes that it adds to a transaction, which has the key three times.
    pub fn bytes(&self) -> usize {
        3 * self.key.len() + self.value_bytes()
    }

    pub fn is_unchanged(&self, kv: Option<&KeyValue>) -> bool {
        kv.map_or(0, |kv| kv.mod_revision) == self.guard
    }

    pub fn is_wanted(&self, kv: Option<&KeyValue>) -> bool {
        kv.map(Value::from) == self.wanted
    }
}

/// What has become of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Pending,
    /// It is in the one transaction that may have been applied after this revision.
    Sent(i64),
    /// This plan has written it, at this revision.
    Written(i64),
    Skipped(Action),
}

impl Outcome {
    fn encode(self) -> i64 {
        match self {
            Self::Pending => 0,
            Self::Sent(after) => SENT - after,
            Self::Written(revision) => revision,
            Self::Skipped(action) => -(action as i64),
        }
    }

    fn decode(number: i64) -> Option<Self> {
        Some(match number {
            0 => Self::Pending,
            1.. => Self::Written(number),
            ..=SENT => Self::Sent(SENT - number),
            _ => Self::Skipped(
                Action::SKIPS
                    .into_iter()
                    .find(|action| *action as i64 == -number)?,
            ),
        })
    }

    /// Whether the next run tries the step.
    pub fn is_open(self) -> bool {
        matches!(
            self,
            Self::Pending | Self::Sent(_) | Self::Skipped(Action::Refused)
        )
    }
}

/// A step in a file.
pub(super) struct Entry {
    pub step: Step,
    pub outcome: Outcome,
    offset: u64,
}

pub(super) struct PlanFile {
    pub header: Header,
    pub path: PathBuf,
    /// Until it is saved, the file has no name, and disappears with the process.
    is_saved: bool,
    /// The saved version that this one will replace. It stays locked.
    replaced: Option<File>,
    file: File,
    length: u64,
    first_step: u64,
}

/// Where the plan with this ID is saved.
pub fn plan_path(folder: &Path, id: u64) -> PathBuf {
    folder.join(format!("{id:016x}.{EXTENSION}"))
}

impl PlanFile {
    pub fn create(folder: &Path, header: Header) -> Result<Self> {
        let file = tempfile::tempfile_in(folder).context(WRITE_ERROR)?;
        file.write_all_at(MAGIC, 0).context(WRITE_ERROR)?;
        let encoded = header.encode_to_vec();
        let mut created = Self {
            path: plan_path(folder, header.id),
            header,
            is_saved: false,
            replaced: None,
            file,
            length: MAGIC.len() as u64,
            first_step: 0,
        };
        created.append(0, &encoded)?;
        created.first_step = created.length;
        Ok(created)
    }

    /// Opens and locks a saved plan.
    pub fn open(path: &Path) -> Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .open(path)
            .with_context(|| format!("could not open the plan {}", path.display()))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => bail!(
                "another command is using the plan {}; wait for its end",
                path.display()
            ),
            locked => locked?,
        }
        let mut magic = [0; MAGIC.len()];
        ensure!(
            file.read_exact_at(&mut magic, 0).is_ok() && magic == *MAGIC,
            "{} is no plan of 'cairn undo'",
            path.display()
        );

        let mut opened = Self {
            header: Header::default(),
            path: fs::canonicalize(path)?,
            is_saved: true,
            replaced: None,
            length: file.metadata()?.len(),
            file,
            first_step: 0,
        };
        let mut offset = MAGIC.len() as u64;
        opened.header = Header::decode(opened.read(&mut offset)?.1).context(DAMAGED)?;
        opened.first_step = offset;
        Ok(opened)
    }

    pub fn folder(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub fn push(&mut self, step: &Step, outcome: Outcome) -> Result<()> {
        self.append(outcome.encode(), &step.encode_to_vec())
    }

    pub fn finish(&mut self) -> Result<()> {
        self.append(END, &[])
    }

    /// Makes this the next version of `old`.
    pub fn replace(&mut self, old: Self) -> Result<()> {
        if old.is_wanted()? {
            self.mark_as_wanted()?;
        }
        self.path = old.path;
        self.replaced = old.is_saved.then_some(old.file);
        Ok(())
    }

    fn is_wanted(&self) -> Result<bool> {
        Ok(self.read(&mut (MAGIC.len() as u64))?.0 == WANTED)
    }

    /// Gives the file its name, durably and only for its owner.
    pub fn save(&mut self) -> Result<()> {
        if !self.is_saved {
            remove_expired(self.folder());
            self.file = self.copy_to_path().with_context(|| {
                format!(
                    "could not save the plan in {}; free some space, or choose another folder",
                    self.folder().display()
                )
            })?;
            self.is_saved = true;
        }
        Ok(())
    }

    pub fn mark_as_wanted(&self) -> Result<()> {
        self.file
            .write_all_at(&WANTED.to_le_bytes(), MAGIC.len() as u64)
            .and_then(|()| self.file.sync_data())
            .context(WRITE_ERROR)
    }

    fn copy_to_path(&mut self) -> io::Result<File> {
        let mut copy = tempfile::Builder::new()
            .suffix(&format!(".{EXTENSION}"))
            .tempfile_in(self.folder())?;
        self.file.rewind()?;
        io::copy(&mut self.file, copy.as_file_mut())?;
        copy.as_file().lock()?;
        copy.as_file().sync_all()?;
        let saved = if self.replaced.is_some() {
            copy.persist(&self.path)?
        } else {
            copy.persist_noclobber(&self.path)?
        };
        File::open(self.folder())?.sync_all()?;
        Ok(saved)
    }

    /// Reads one step at a time. The caller must stop at an error.
    pub fn entries(&self) -> impl Iterator<Item = Result<Entry>> {
        let mut next = self.first_step;
        std::iter::from_fn(move || self.read_entry(&mut next).transpose())
    }

    /// Stores the outcomes of these entries durably.
    pub fn record(&self, entries: &[Entry]) -> Result<()> {
        let write = |entry: &Entry| {
            self.file
                .write_all_at(&entry.outcome.encode().to_le_bytes(), entry.offset)
        };
        entries
            .iter()
            .try_for_each(write)
            .and_then(|()| self.file.sync_data())
            .context("could not record the progress in the plan")
    }

    fn append(&mut self, outcome: i64, message: &[u8]) -> Result<()> {
        let length = u32::try_from(message.len())?.to_le_bytes();
        let mut record = [
            &outcome.to_le_bytes()[..],
            &length,
            &crc32c::crc32c(message).to_le_bytes(),
            message,
        ]
        .concat();
        record.resize(record.len().next_multiple_of(8), 0);
        self.file
            .write_all_at(&record, self.length)
            .context(WRITE_ERROR)?;
        self.length += record.len() as u64;
        Ok(())
    }

    fn read_entry(&self, next: &mut u64) -> Result<Option<Entry>> {
        let offset = *next;
        let (outcome, message) = self.read(next)?;
        ensure!((outcome == END) == message.is_empty(), DAMAGED);
        if outcome == END {
            return Ok(None);
        }
        Ok(Some(Entry {
            step: Step::decode(message).context(DAMAGED)?,
            outcome: Outcome::decode(outcome).context(DAMAGED)?,
            offset,
        }))
    }

    /// Returns the outcome and the message of a record, and moves `offset` past it.
    fn read(&self, offset: &mut u64) -> Result<(i64, Bytes)> {
        let mut frame = [0; FRAME_BYTES as usize];
        self.file
            .read_exact_at(&mut frame, *offset)
            .context(DAMAGED)?;
        let mut frame = &frame[..];
        let (outcome, length, checksum) = (
            frame.get_i64_le(),
            u64::from(frame.get_u32_le()),
            frame.get_u32_le(),
        );
        let start = *offset + FRAME_BYTES;
        ensure!(start + length <= self.length, DAMAGED);

        let mut message = vec![0; length as usize];
        self.file
            .read_exact_at(&mut message, start)
            .context(DAMAGED)?;
        ensure!(crc32c::crc32c(&message) == checksum, DAMAGED);
        *offset = start + length.next_multiple_of(8);
        Ok((outcome, message.into()))
    }
}

/// An undo that was refused or has stopped stays, because it may have the last copy of its keys.
fn remove_expired(folder: &Path) {
    let is_leftover = |path: &Path| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b".tmp"))
    };
    let is_expired = |path: &Path| -> Result<bool> {
        if path.extension() != Some(EXTENSION.as_ref())
            || path.metadata()?.modified()?.elapsed()? < RETENTION
        {
            return Ok(false);
        }
        let plan = PlanFile::open(path)?;
        // A file that its user has named keeps a repeated command from making a second plan.
        if path != plan_path(folder, plan.header.id) && !is_leftover(path) {
            return Ok(false);
        }
        Ok(!(plan.is_wanted()?
            && plan
                .entries()
                .map_while(Result::ok)
                .any(|entry| entry.outcome.is_open())))
    };
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if is_expired(&entry.path()).unwrap_or(false) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
