//! Which objects a history has, and which of them are damaged.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use futures::TryStreamExt;

use super::{Archive, Listing, STALL_TIMEOUT, folder};
use crate::{
    deadline::within,
    error::Error,
    layout::{BASES, Base, DAMAGED, HISTORY, History, HistoryId, LOG, LogName, Mark},
    plan,
};

/// Maximum number of objects in one history: more than a year of log objects. Their names take 100 bytes each.
const MAX_OBJECTS: usize = 4_000_000;

/// The names of the objects of a history.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The log objects, in the order that [`plan`] takes.
    pub logs: Vec<LogName>,
    /// Their size together, in bytes.
    pub log_bytes: u64,
    /// The size of each other object, by its path in the history.
    others: BTreeMap<String, u64>,
}

impl Inventory {
    /// Whether it differs from an earlier inventory only by new log objects.
    pub fn extends(&self, earlier: &Self) -> bool {
        let mut rest = self.logs.iter();
        let is_kept = |log| rest.any(|other| other == log);
        self.others == earlier.others && earlier.logs.iter().all(is_kept)
    }

    /// The marks that are stored.
    pub(super) fn marks(&self) -> impl Iterator<Item = Mark> {
        self.others
            .keys()
            .filter_map(|path| Mark::parse(path.strip_prefix(DAMAGED)?.strip_prefix('/')?))
    }

    /// Whether the database of a base exists, with the size that its manifest names.
    pub(super) fn has_database(&self, base: &Base) -> bool {
        let path = format!("{BASES}/{}/{}", base.name, base.manifest.database());
        self.others.get(&path) == Some(&base.manifest.compressed_bytes)
    }
}

impl Archive {
    /// Lists the objects of a history. This takes one request for 1000 objects.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn take_inventory(&self, history: HistoryId) -> Result<Inventory, Error> {
        let folder = folder(history);
        let action = format!("list {folder}");
        let mut objects = self.store.list(Some(&folder));
        let mut inventory = Inventory::default();
        while let Some(object) = within(STALL_TIMEOUT, &action, objects.try_next()).await? {
            let path: &str = object.location.as_ref();
            let path = path.get(folder.as_ref().len() + 1..).unwrap_or_default();
            if let Some((LOG, name)) = path.split_once('/') {
                inventory.logs.extend(LogName::parse(name));
                inventory.log_bytes += object.size;
            } else {
                inventory.others.insert(path.to_owned(), object.size);
            }
            if inventory.logs.len() + inventory.others.len() > MAX_OBJECTS {
                return Err(Error::Config(format!(
                    "{folder} has more than {MAX_OBJECTS} objects: delete old ones"
                )));
            }
        }
        plan::sort(&mut inventory.logs);
        Ok(inventory)
    }

    /// Whether the first object of a history can be read. This takes one request.
    pub async fn has_history(&self, history: HistoryId) -> bool {
        matches!(self.read_history(history).await, Ok(Some(_)))
    }

    /// `None` if `history.json` is missing or damaged.
    pub(super) async fn read_history(&self, id: HistoryId) -> Result<Option<History>, Error> {
        match self.get_json(&folder(id).join(HISTORY)).await {
            Err(error) if error.is_damage() => Ok(None),
            read => Ok(read?.filter(|history: &History| history.id == id)),
        }
    }

    /// Reads the object that a mark would name, and returns its damage. `None`: it is intact.
    ///
    /// # Errors
    /// An error of the store: a later attempt may succeed.
    pub async fn find_damage(
        &self,
        listing: &Listing,
        object: Mark,
    ) -> Result<Option<Error>, Error> {
        let id = listing.history.id;
        let base = listing
            .bases
            .iter()
            .find(|base| object == Mark::Base(base.name));
        let read = match (object, base) {
            (Mark::Log(name), _) => self.get_log(id, &name).await.map(drop),
            (_, Some(base)) => self.get_base(id, base, Path::new("/dev/null")).await,
            (_, None) => Err(Error::Damaged {
                path: object.to_string(),
                problem: "it is lost".to_owned(),
            }),
        };
        match read {
            Err(error) if error.is_damage() => Ok(Some(error)),
            read => read.map(|()| None),
        }
    }

    /// Records damage, so that every later listing shows it.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_mark(&self, history: HistoryId, mark: Mark) -> Result<(), Error> {
        let key = folder(history).join(DAMAGED).join(mark.to_string());
        self.put(&key, Bytes::from_static(b"{}")).await
    }

    /// Deletes marks.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_marks(&self, history: HistoryId, marks: &[Mark]) -> Result<(), Error> {
        let key = |mark: &Mark| folder(history).join(DAMAGED).join(mark.to_string());
        self.delete(marks.iter().map(key).collect()).await
    }
}
