//! Which objects a history has, and which of them are damaged.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path as ObjectPath;

use super::{Archive, Listing, STALL_TIMEOUT, history_folder};
use crate::{
    deadline::with_timeout,
    error::Error,
    layout::{
        BASES_FOLDER, Base, DAMAGED_FOLDER, DamageMark, HISTORY_FILE, History, HistoryId,
        LOG_FOLDER, LogName,
    },
    plan,
};

/// Maximum number of objects in one history. It allows more than a year of log objects, at 100 bytes of memory each.
pub(super) const MAX_OBJECTS: usize = 4_000_000;

/// The names of the objects of a history.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The log objects, sorted by their first entry.
    pub logs: Vec<LogName>,
    /// The last index of each log object, and its size in bytes.
    pub log_sizes: Vec<(u64, u64)>,
    /// The size of each other object, by its path in the history.
    non_log_sizes: BTreeMap<String, u64>,
}

impl Inventory {
    /// Whether this inventory differs from an earlier one only by additional log objects.
    pub fn extends(&self, earlier: &Self) -> bool {
        // Both lists are sorted, so each search continues where the previous one ended.
        let mut unmatched = self.logs.iter();
        let is_still_listed = |log| unmatched.any(|other| other == log);
        self.non_log_sizes == earlier.non_log_sizes && earlier.logs.iter().all(is_still_listed)
    }

    /// The records of damage, which are the objects in the folder `damaged/`.
    pub(super) fn marks(&self) -> impl Iterator<Item = DamageMark> {
        self.non_log_sizes.keys().filter_map(|path| {
            DamageMark::parse(path.strip_prefix(DAMAGED_FOLDER)?.strip_prefix('/')?)
        })
    }

    /// Whether the database of a base exists, with the size that its manifest names.
    pub(super) fn has_database(&self, base: &Base) -> bool {
        let path = format!(
            "{BASES_FOLDER}/{}/{}",
            base.name,
            base.manifest.database_file()
        );
        self.non_log_sizes.get(&path) == Some(&base.manifest.compressed_bytes)
    }
}

impl Archive {
    /// Lists the objects of a history. This takes one request per 1000 objects.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn take_inventory(&self, history: HistoryId) -> Result<Inventory, Error> {
        self.take_inventory_below(history, history_folder(history))
            .await
    }

    /// Like [`Archive::take_inventory`], with only the log objects from about `index` on, and without their size.
    pub(super) async fn take_inventory_after(
        &self,
        history: &History,
        index: u64,
    ) -> Result<Inventory, Error> {
        let below =
            |name| self.take_inventory_below(history.id, history_folder(history.id).join(name));
        let mut inventory = below(BASES_FOLDER).await?;
        inventory
            .non_log_sizes
            .extend(below(DAMAGED_FOLDER).await?.non_log_sizes);
        inventory.logs = self.list_logs_around(history, index).await?;
        Ok(inventory)
    }

    async fn take_inventory_below(
        &self,
        history: HistoryId,
        prefix: ObjectPath,
    ) -> Result<Inventory, Error> {
        let folder = history_folder(history);
        let action = format!("list {folder}");
        let mut objects = self.store.list(Some(&prefix));
        let mut inventory = Inventory::default();
        while let Some(object) = with_timeout(STALL_TIMEOUT, &action, objects.try_next()).await? {
            let path: &str = object.location.as_ref();
            // Strip the history's folder and the slash after it.
            let path = path.get(folder.as_ref().len() + 1..).unwrap_or_default();
            if let Some((LOG_FOLDER, name)) = path.split_once('/') {
                let log = LogName::parse(name);
                inventory.logs.extend(log);
                (inventory.log_sizes).extend(log.map(|log| (log.last.index, object.size)));
            } else {
                inventory.non_log_sizes.insert(path.to_owned(), object.size);
            }
            if inventory.logs.len() + inventory.non_log_sizes.len() > MAX_OBJECTS {
                return Err(Error::Config(format!(
                    "{folder} has more than {MAX_OBJECTS} objects: delete old ones"
                )));
            }
        }
        plan::sort(&mut inventory.logs);
        Ok(inventory)
    }

    /// Whether the `history.json` of a history can be read. This takes one request.
    pub async fn has_history(&self, history: HistoryId) -> bool {
        matches!(self.read_history(history).await, Ok(Some(_)))
    }

    /// Reads a `history.json`; `None` if it is missing, damaged, or has another history's ID.
    pub(super) async fn read_history(&self, id: HistoryId) -> Result<Option<History>, Error> {
        match self.get_json(&history_folder(id).join(HISTORY_FILE)).await {
            Err(error) if error.is_damage() => Ok(None),
            read => Ok(read?.filter(|history: &History| history.id == id)),
        }
    }

    /// Reads the base or log object that a mark names, to check it. Returns the damage, or `None` if it is intact.
    ///
    /// # Errors
    /// An error of the store: a later attempt may succeed.
    pub async fn find_damage(
        &self,
        listing: &Listing,
        object: DamageMark,
    ) -> Result<Option<Error>, Error> {
        let id = listing.history.id;
        let base = listing
            .bases
            .iter()
            .find(|base| object == DamageMark::Base(base.name));
        let read = match (object, base) {
            (DamageMark::Log(name), _) => self.get_log(id, &name).await.map(drop),
            // The download verifies the checksum. The database itself is not needed.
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

    /// Stores a record of damage, so that every later listing shows it. The object's name holds all information, so its
    /// content is empty JSON.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn put_mark(&self, history: HistoryId, mark: DamageMark) -> Result<(), Error> {
        let object_path = history_folder(history)
            .join(DAMAGED_FOLDER)
            .join(mark.to_string());
        self.put(&object_path, Bytes::from_static(b"{}")).await
    }

    /// Deletes marks.
    ///
    /// # Errors
    /// An error of the store.
    pub async fn remove_marks(
        &self,
        history: HistoryId,
        marks: &[DamageMark],
    ) -> Result<(), Error> {
        let object_path = |mark: &DamageMark| {
            history_folder(history)
                .join(DAMAGED_FOLDER)
                .join(mark.to_string())
        };
        self.delete(marks.iter().map(object_path).collect()).await
    }
}
