//! Whose data an archive has. The records of its owner follow the server's own rules, [`contract::owner`].

use contract::{
    backup::{WRITER_VARIABLE, Writer},
    owner::{Next, Record, decide},
};
use serde_json::Value;

use crate::model::world::{NAMESPACE, World, kubelets::flag_value, string_of};

/// How long an owner has to object.
const OBJECTION_TICKS: u64 = 4;

/// What worlds share if their clusters name the same bucket.
#[derive(Clone, Debug, Default)]
pub struct Bucket {
    records: Vec<Record>,
    /// The namespace of the cluster that has written last.
    last_writer: Option<&'static str>,
    /// For how many ticks a request for the archive has waited.
    waited_ticks: u64,
}

impl World {
    /// Lets a pod of the archiver or of a backup claim the archive. Returns whether it has written.
    pub(super) fn write_to_bucket(&mut self, pod: &Value) -> bool {
        let writer = self.writer_of(pod);
        let namespace = self.archive.namespace.unwrap_or(NAMESPACE);
        let bucket = &mut self.archive.bucket;
        while let Some(writer) = writer.clone() {
            let owns = match decide(&bucket.records, &writer) {
                Ok(Next::Write) => break,
                Ok(Next::Ask) => false,
                Ok(Next::AwaitObjection) if bucket.waited_ticks < OBJECTION_TICKS => {
                    bucket.waited_ticks += 1;
                    return false;
                }
                Ok(Next::Own | Next::Object | Next::AwaitObjection) => true,
                Err(_) => return false,
            };
            bucket.waited_ticks = 0;
            bucket.records.push(Record { writer, owns });
        }
        bucket.last_writer = Some(namespace);
        true
    }

    /// Makes another cluster the owner of the archive.
    pub fn give_bucket_to_stranger(&mut self) {
        let records = &mut self.archive.bucket.records;
        let mut writer = records.last().unwrap().writer.clone();
        (writer.name, writer.uid) = ("other/db".to_owned(), "other".to_owned());
        records.push(Record { writer, owns: true });
    }

    /// Whether the archive refuses the cluster of this pod.
    pub(super) fn is_refused_by_bucket(&self, pod: &Value) -> bool {
        self.writer_of(pod)
            .is_some_and(|writer| decide(&self.archive.bucket.records, &writer).is_err())
    }

    fn writer_of(&self, pod: &Value) -> Option<Writer> {
        let variables = pod["spec"]["containers"][0]["env"].as_array()?;
        let variable = variables
            .iter()
            .find(|variable| variable["name"] == WRITER_VARIABLE)?;
        let mut writer: Writer = serde_json::from_str(&string_of(&variable["value"])).unwrap();
        // The objects of each world are in one namespace, whichever it stands for.
        writer.name = writer
            .name
            .replace(NAMESPACE, self.archive.namespace.unwrap_or(NAMESPACE));
        Some(writer)
    }

    /// Checks that a restore to the newest moment gets the cluster's own data, unless that cluster is a copy.
    pub(super) fn check_restored_data(&mut self, pod: &Value) {
        let is_newest = flag_value(pod, "to").is_none();
        if let Some(writer) =
            self.archive.bucket.last_writer.filter(|writer| {
                is_newest && self.archive.namespace.is_none() && *writer != NAMESPACE
            })
        {
            self.record_violation(format!("the cluster is rebuilt with the data of {writer}"));
        }
    }
}
