//! `cairn backup restore`: writes the state at a point in time as a snapshot or a data directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use archive::{Archive, Listing, plan};
use contract::{IDENTITY_FILE, Identity, backup::Restored};
use datadir::{database::Engines, folder_of, read_identity, sync_folder, write_synced};
use engine::RocksEngine;
use mvcc::Engine;
use process::format_error;
use snapshot::{InitialCluster, InitialMember, Revisions, Rows, StagingDir, State, Target};
use state::{NewCluster, begin_cluster};
use tokio::task::spawn_blocking;

use super::{
    grammar::{BackupRestore, RestoreOutput},
    moment::{self, RestoreSource},
    next_steps::Outcome,
    now,
    progress::with_progress,
    replay::replay_from_any_base,
    rows::prepare_for_restore,
    scratch::ScratchDir,
    users::UsersPlan,
};

/// A restored cluster starts this far above the newest archived revision. Clients may have seen revisions that were
/// never archived.
pub(super) const REVISION_MARGIN: u64 = 1_000_000_000;
/// It starts this much higher for each millisecond of the archive's age. An earlier restore may have served clients
/// without ever being archived, but no cluster writes that fast for long.
const REVISIONS_PER_MILLISECOND: u64 = 200;
/// When the operator runs a restore, this file in the data directory keeps the result in case the pod runs again.
const RESULT_FILE: &str = "cairn-restored.json";

/// What a restore creates.
#[derive(Clone)]
pub(super) enum Output {
    Snapshot {
        path: PathBuf,
        /// The members of the new cluster, if the user has named them.
        members: Option<Vec<InitialMember>>,
    },
    Member {
        initial_cluster: InitialCluster,
        target: Target,
        /// The UID of the `EtcdCluster`, if the operator runs the restore.
        cluster_uid: Option<String>,
    },
}

fn to_members(initial_cluster: &BTreeMap<String, BTreeSet<String>>) -> Vec<InitialMember> {
    let members = initial_cluster.iter().map(|(name, urls)| InitialMember {
        name: name.clone(),
        peer_urls: urls.iter().cloned().collect(),
    });
    members.collect()
}

impl Output {
    /// # Errors
    /// `--initial-cluster` does not list the member's `--name`.
    pub fn from_flags(output: &RestoreOutput) -> anyhow::Result<Self> {
        match output {
            RestoreOutput::Snapshot {
                path,
                initial_cluster,
            } => Ok(Self::Snapshot {
                path: path.clone(),
                members: initial_cluster.as_ref().map(to_members),
            }),
            RestoreOutput::Member {
                data_dir,
                wal_dir,
                name,
                initial_cluster,
                token,
                cluster_uid,
            } => {
                ensure!(
                    initial_cluster.contains_key(name),
                    "--initial-cluster has no member {name:?}: give --name as it stands there"
                );
                Ok(Self::Member {
                    cluster_uid: cluster_uid.clone(),
                    initial_cluster: InitialCluster {
                        name: name.clone(),
                        members: to_members(initial_cluster),
                        token: token.clone(),
                    },
                    target: Target {
                        data_dir: data_dir.clone(),
                        wal_dir: wal_dir.clone(),
                    },
                })
            }
        }
    }

    /// Checks that the output does not exist. If the operator's restore pod has already succeeded, returns its result.
    pub fn check_or_reuse(&self) -> anyhow::Result<Option<Restored>> {
        let folder = self.folder();
        ensure!(
            folder.is_dir(),
            "there is no folder {}: create it first",
            folder.display()
        );

        match self {
            Self::Snapshot { path, .. } => ensure!(
                !path.exists(),
                "{} exists already: name a file that does not",
                path.display()
            ),
            Self::Member {
                initial_cluster,
                target,
                cluster_uid,
            } => {
                if let Some(uid) = cluster_uid
                    && let Some(identity) = read_identity(&target.data_dir)?
                    && identity.cluster_uid == *uid
                    && identity.member == initial_cluster.name
                    && let Ok(result) = fs::read(target.data_dir.join(RESULT_FILE))
                {
                    return Ok(Some(serde_json::from_slice(&result)?));
                }
                target.check()?;
            }
        }
        Ok(None)
    }

    /// The parent folder of the output.
    pub fn folder(&self) -> &Path {
        match self {
            Self::Snapshot { path, .. } => folder_of(path),
            Self::Member { target, .. } => folder_of(&target.data_dir),
        }
    }
}

/// Restores the point in time `target` to `output`.
///
/// # Errors
/// The moment cannot be restored. The error says what to do, and no partial output remains.
pub(super) async fn restore(
    archive: &Archive,
    settings: &BackupRestore,
    target: plan::Target,
    output: Output,
    scratch: &ScratchDir,
) -> anyhow::Result<Outcome> {
    // The whole log takes long to list. It is needed only to get around damage, or to explain a refusal.
    let mut listings = moment::list_since(archive, target, Some(target)).await?;
    let source = match moment::find_source(archive, &listings, &settings.history, target).await {
        Ok(source) => source,
        Err(_) => {
            listings = archive.list_all().await?;
            moment::find_source(archive, &listings, &settings.history, target).await?
        }
    };
    let users = UsersPlan::make(archive, &listings, settings, &source, scratch).await?;

    let history = source.history.to_string();
    let mut warnings = source.warnings.clone();
    for warning in &warnings {
        eprintln!("Warning: {warning}");
    }
    let state = replay_from_any_base(archive, &listings, source, scratch, announce).await?;

    // Take the maximum over all histories, because clients may have seen the revisions of an earlier restore.
    let mut newest_revision = listings
        .iter()
        .map(Listing::revision)
        .max()
        .unwrap_or_default();
    // The same holds for a standby that was promoted. An unreadable claim must not prevent a restore.
    for listing in &listings {
        match archive.claims(&listing.history.cluster_id).await {
            Ok(claims) => {
                newest_revision = claims
                    .iter()
                    .map(succession::fork::first_revision)
                    .fold(newest_revision, i64::max)
            }
            Err(error) => {
                let warning =
                    format!("if a standby was promoted, its revisions may be used again: {error}");
                eprintln!("Warning: {warning}");
                warnings.push(warning);
            }
        }
    }
    let began = listings.iter().map(Listing::start_time).min();
    let age_ms = began.map_or(0, |began| now().saturating_sub(began).max(0));
    let margin = REVISION_MARGIN + age_ms.unsigned_abs() * REVISIONS_PER_MILLISECOND;
    let write_task = spawn_blocking(move || {
        let published = state.machine.published();
        let replacements = users.into_replacements(&published.auth)?;
        let revision = published.view.revision();
        let later_revision_count =
            u64::try_from(newest_revision.saturating_sub(revision)).unwrap_or_default();
        let restored = Restored {
            history,
            index: published.applied.index,
            revision,
            bump_revision: later_revision_count.saturating_add(margin),
            // `write_output` sets the ID when it creates a data directory.
            cluster_id: String::new(),
            warnings,
        };
        let members = published.members.voters().map(|member| InitialMember {
            // A member that has never started has no name.
            name: if member.name.is_empty() {
                format!("{:x}", member.id)
            } else {
                member.name.clone()
            },
            peer_urls: member.peer_urls.clone(),
        });
        let (members, time) = (members.collect(), state.time);
        // It holds the engine open, whose folder ends with `state`.
        drop(published);
        let restored = state.with_engine(|engine| {
            prepare_for_restore(engine, replacements)?;
            write_replayed(engine, &output, restored)
        })?;
        Ok(Outcome {
            restored,
            time,
            members,
        })
    });
    with_progress(|| "writing the restored database".to_owned(), write_task).await?
}

fn announce(source: &RestoreSource) {
    eprintln!(
        "Restoring history {} from the base at index {} and {} log objects behind it",
        source.history,
        source.base.name.index,
        source.objects.len()
    );
}

/// A data directory gets the files of the engine as they are, so the member starts on them at once.
fn write_replayed(
    engine: &Arc<RocksEngine>,
    output: &Output,
    restored: Restored,
) -> anyhow::Result<Restored> {
    let write_state = |staging: &StagingDir<'_>, new: &NewCluster| {
        staging.check_free_space(0)?;
        let begin = || {
            let revision = begin_cluster(Arc::clone(engine), &new.members, new.applied, new.bump)?;
            Engines::of_member(staging.member_dir()).adopt(engine, new.applied.index)?;
            anyhow::Ok(revision)
        };
        begin().map_err(|error| snapshot::Error::Rows(format_error(&error)))
    };
    let rows = engine.snapshot()?;
    write_output(
        &State(&rows),
        output,
        restored,
        |cluster, revisions, target| {
            snapshot::restore_with(cluster, revisions, target, write_state)
        },
    )
}

/// Writes `rows` as a snapshot, or lets `create_member` write a data directory. Returns `restored`, with the new
/// cluster ID for a data directory.
pub(super) fn write_output(
    rows: &impl Rows,
    output: &Output,
    mut restored: Restored,
    create_member: impl FnOnce(
        &InitialCluster,
        &Revisions,
        &Target,
    ) -> Result<snapshot::Restored, snapshot::Error>,
) -> anyhow::Result<Restored> {
    let revisions = Revisions {
        bump: restored.bump_revision,
        mark_compacted: true,
    };
    let create_member = |initial_cluster: &InitialCluster, target: &Target| {
        create_member(initial_cluster, &revisions, target)
            .map(|member| format!("{:x}", member.cluster_id))
    };

    match output {
        Output::Snapshot { path, .. } => write_snapshot(rows, path)
            .with_context(|| format!("could not write {}", path.display()))?,
        Output::Member {
            initial_cluster,
            target,
            cluster_uid: None,
        } => restored.cluster_id = create_member(initial_cluster, target)?,
        Output::Member {
            initial_cluster,
            target,
            cluster_uid: Some(uid),
        } => {
            // A member that the operator manages refuses data without an identity file. So write both to a draft
            // directory, and put them in place with one rename.
            let temp_dir = ScratchDir::new(output.folder().to_owned())?.create_temp_dir(0)?;
            let draft = Target {
                data_dir: temp_dir.path().join("data"),
                wal_dir: target.wal_dir.clone(),
            };
            restored.cluster_id = create_member(initial_cluster, &draft)?;

            let identity = Identity {
                cluster_uid: uid.clone(),
                member: initial_cluster.name.clone(),
                cluster_id: Some(restored.cluster_id.clone()),
                last_record_id: None,
                begun: None,
                forcing: None,
            };
            write_synced(
                &draft.data_dir,
                IDENTITY_FILE,
                &serde_json::to_vec(&identity)?,
            )?;
            write_synced(
                &draft.data_dir,
                RESULT_FILE,
                &serde_json::to_vec(&restored)?,
            )?;

            fs::rename(&draft.data_dir, &target.data_dir)
                .with_context(|| format!("could not create {}", target.data_dir.display()))?;
            sync_folder(output.folder())?;
        }
    }
    Ok(restored)
}

/// Writes a snapshot for etcd's tools, with its checksum at the end. The file gets its name only when it is complete.
fn write_snapshot(rows: &impl Rows, path: &Path) -> anyhow::Result<()> {
    let folder = folder_of(path);
    let temp_dir = ScratchDir::new(folder.to_owned())?.create_temp_dir(0)?;
    let draft = tempfile::NamedTempFile::new_in(temp_dir.path())?;
    ::snapshot::write_with_checksum(rows, draft.as_file())?;
    draft.as_file().sync_all()?;
    draft.persist_noclobber(path).map_err(|error| error.error)?;
    Ok(sync_folder(folder)?)
}
