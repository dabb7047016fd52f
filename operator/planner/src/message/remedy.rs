//! What a person can do about a problem. A remedy is data, so that a test can follow it, and this file has its sentence.

use serde_json::Value;

use crate::observed::Observed;

/// The sentence of [`Remedy::Permit`], which is also needed when nothing could be observed.
pub(crate) const PERMIT: &str = "let the operator make this request: check its permissions, the namespace's quotas and \
                                 the admission policies";

/// One action of a person.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Correct this part of the spec, or revert its last change.
    Correct(String),
    /// Give a field of the spec this value.
    Set(&'static str, Value),
    /// Increase a size or a limit in the spec.
    Increase(&'static str),
    /// Give an annotation of the cluster this value.
    Annotate(&'static str, String),
    /// Correct the value of an annotation of the cluster.
    CorrectAnnotation(&'static str),
    /// Remove an annotation of the cluster.
    RemoveAnnotation(&'static str),
    /// Repair the nodes, the network or the pods of these members.
    BringBack(Vec<i64>),
    /// Add a node, or make room on one.
    ProvideNode,
    /// Let the API server accept the operator's request.
    Permit,
    /// Remove the cause that Kubernetes shows for the object of this kind and name.
    Inspect(&'static str, String),
    /// Delete objects, given as the arguments of `kubectl delete`.
    Delete(String),
    /// Give the EtcdCluster another name.
    Rename,
    /// Delete keys from the store.
    DeleteKeys,
    /// Bring lost PVCs back with the tools of the storage system.
    RestoreVolumes,
    /// Let one member continue alone.
    Recover,
    /// Restore the cluster's own backup. Without an archive, only a user's snapshot can help.
    Restore,
    /// Give the data up, and create the cluster again.
    StartOver,
    /// An action outside of this cluster's objects, in the imperative.
    Elsewhere(String),
}

impl Remedy {
    pub(crate) fn correct(part: impl Into<String>) -> Self {
        Self::Correct(part.into())
    }

    pub(crate) fn set(field: &'static str, value: impl Into<Value>) -> Self {
        Self::Set(field, value.into())
    }

    pub(crate) fn elsewhere(action: impl Into<String>) -> Self {
        Self::Elsewhere(action.into())
    }

    /// For an error of a member, which says what is wrong.
    pub(crate) fn mend_error() -> Self {
        Self::elsewhere("mend what the error names")
    }

    /// The action in the imperative, with a small first letter and no full stop.
    pub(super) fn describe(&self, observed: &Observed) -> String {
        let names = &observed.names;
        let (cluster, namespace) = (&names.cluster, &names.namespace);
        let kubectl = |arguments: &str| format!("'kubectl -n {namespace} {arguments}'");
        match self {
            Self::Correct(part) => format!("correct {part}"),
            Self::Set(field, Value::String(value)) => format!("set {field} to {value}"),
            Self::Set(field, value) => format!("set {field} to {value}"),
            Self::Increase(field) => format!("increase {field}"),
            // JSON needs quotes for the shell, so the command itself gets none. It belongs at the end of a message.
            Self::Annotate(key, value) if value.contains('"') => format!(
                "run: kubectl -n {namespace} annotate etcd {cluster} --overwrite {key}='{value}'"
            ),
            Self::Annotate(key, value) => {
                let arguments = format!("annotate etcd {cluster} --overwrite {key}={value}");
                format!("run {}", kubectl(&arguments))
            }
            Self::CorrectAnnotation(key) => format!("correct the annotation {key}"),
            Self::RemoveAnnotation(key) => {
                let arguments = format!("annotate etcd {cluster} {key}-");
                format!("remove the annotation with {}", kubectl(&arguments))
            }
            Self::BringBack(members) if members.is_empty() => "bring the members back".to_owned(),
            Self::BringBack(members) => {
                let members: Vec<_> = members.iter().map(|number| names.member(*number)).collect();
                format!("bring {} back", members.join(", "))
            }
            Self::ProvideNode => "add a node or free resources on one".to_owned(),
            Self::Permit => PERMIT.to_owned(),
            Self::Inspect(kind, name) => {
                let command = kubectl(&format!("describe {kind} {name}"));
                format!("remove the cause that {command} shows")
            }
            Self::Delete(objects) => format!("run {}", kubectl(&format!("delete {objects}"))),
            Self::Rename => "give this cluster another name".to_owned(),
            Self::DeleteKeys => "delete keys that you do not need".to_owned(),
            Self::RestoreVolumes => "restore the lost volumes".to_owned(),
            Self::Recover => {
                // The command chooses among the members that answer, and the only one with data may not.
                let mut with_volume = observed
                    .members
                    .iter()
                    .filter(|(_, member)| member.volume.is_some());
                let from = match (with_volume.next(), with_volume.next()) {
                    (Some((only, _)), None) => format!(" --from {}", names.member(*only)),
                    _ => String::new(),
                };
                format!(
                    "continue with the data of one member ('kubectl cairn recover {cluster}{from} -n {namespace}')"
                )
            }
            Self::Restore
                if observed.spec.backup.is_some() && !observed.backups.is_archive_missing =>
            {
                format!(
                    "restore the newest backup ('kubectl cairn restore {cluster} --latest -n {namespace}')"
                )
            }
            Self::Restore => {
                "restore the cluster from a snapshot (documentation: 'Recover from a lost quorum')"
                    .to_owned()
            }
            Self::StartOver => {
                "delete the EtcdCluster with its PVCs and create it again".to_owned()
            }
            Self::Elsewhere(action) => action.clone(),
        }
    }
}
