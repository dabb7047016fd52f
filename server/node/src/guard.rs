//! The bootstrap guard: reads the bootstrap record and the disk, waits if needed, and maintains the identity file.
//!
//! The decision table is in the crate `contract`. The order of steps makes every crash safe:
//! 1. The identity file, which holds the bootstrap settings, is written and synced to disk.
//! 2. The node creates and syncs the data.
//! 3. The record is marked as used, and the mark is synced. Only then are clients and peers served.
//!
//! After a crash before step 2 the member starts over, with nothing lost. After a crash between 2 and 3 it has data,
//! possibly an empty WAL, and starts without a record. If the disk is lost after 3, the mark prevents a new bootstrap.
//!
//! For `force-new`, the member first notes in the identity file that it forces, then changes its data
//! (`recovery.rs`). It notes completion before it serves any request. Forcing twice would remove the members that have
//! joined since.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use config::{Config, Guard};
use contract::{Decision, Disk, IDENTITY_FILE, Identity, Pod, Record, Refusal, decide_start};
use datadir::{read_identity, write_synced};
use process::format_error;
use standby::Role;
use tracing::{info, warn};

use crate::{
    bootstrap::ClusterUnreachable, force_new_cluster::CannotForce, node::Node, security::MemberTls,
    startup_router::StartupRouter,
};

/// How often a waiting member reads its record.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before a joining member retries when no member of the cluster responds.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the node once the member may start.
///
/// # Errors
/// A [`Refusal`], or the node fails to start.
pub(crate) async fn start(
    config: &mut Config,
    mut role: Role,
    guard: &Guard,
    startup_router: &StartupRouter,
    tls: &MemberTls,
) -> anyhow::Result<Node> {
    loop {
        let admitted = wait_until_admitted(config, guard, startup_router).await?;
        // The admission may have made this member a standby.
        role.record = datadir::role::Record::read(config)?;
        role.set_bootstrap_flags(config);
        let is_guarded = true;
        match Node::start(config, &role, is_guarded, tls).await {
            Ok(node) if role.is_standby() => return Ok(node),
            Ok(node) => {
                failpoint::GUARD_BEFORE_MARK.hit();
                admitted.mark_started(node.cluster_id())?;
                return Ok(node);
            }
            // Pod names may not resolve yet, other members may still be starting, and the record may change.
            Err(error) if error.is::<ClusterUnreachable>() => {
                let reason = format_error(&error);
                warn!(
                    error = reason,
                    "no member of the cluster to join responds yet; retrying"
                );
                startup_router.set_wait_reason(&reason);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(admitted.handle_failed_start(error)),
        }
    }
}

/// Waits until a member without data may follow an etcd or join, and sets the bootstrap flags in `config`. A follower
/// that `has_begun` needs no record for its new pod: it may have a fence to lift while no operator runs.
///
/// # Errors
/// A [`Refusal`], or the disk fails.
pub(crate) async fn admit_follower(
    config: &mut Config,
    guard: &Guard,
    startup_router: &StartupRouter,
    has_begun: bool,
) -> anyhow::Result<()> {
    let own_settings = read_identity(&config.data_dir)?
        .filter(|identity| {
            identity.cluster_uid == guard.cluster_uid && identity.member == config.name
        })
        .and_then(|identity| identity.begun);
    match own_settings.filter(|_| has_begun) {
        Some(settings) => {
            Ok(config.begin(settings.join, &settings.initial_cluster, &settings.token)?)
        }
        None => wait_until_admitted(config, guard, startup_router)
            .await
            .map(drop),
    }
}

/// Writes the refusal as the pod's termination message, for the operator.
pub(crate) fn write_termination_message(guard: &Guard, refusal: &Refusal) {
    let path = &guard.termination_log;
    // The kubelet creates the file. Outside a pod nothing would read it.
    if !path.exists() {
        return;
    }
    let message = serde_json::to_vec(&refusal.termination()).unwrap_or_default();
    if let Err(error) = fs::write(path, message) {
        warn!(%error, path = %path.display(), "could not write the termination message");
    }
}

/// Waits until the member may start, and sets the bootstrap flags in `config`.
async fn wait_until_admitted(
    config: &mut Config,
    guard: &Guard,
    startup_router: &StartupRouter,
) -> anyhow::Result<AdmittedMember> {
    let pod = Pod {
        uid: guard.pod_uid.clone(),
        cluster_uid: guard.cluster_uid.clone(),
        member: config.name.clone(),
    };
    let mut logged_reason = String::new();
    loop {
        match check_admission(config, guard, &pod)? {
            Admission::Start(admitted) => return Ok(*admitted),
            Admission::Wait(why) if why != logged_reason => {
                info!(
                    why,
                    record = %guard.record.display(),
                    "waiting for the bootstrap record"
                );
                startup_router.set_wait_reason(&why);
                logged_reason = why;
            }
            Admission::Wait(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the member may start, or the reason why it must wait.
enum Admission {
    Start(Box<AdmittedMember>),
    Wait(String),
}

/// Decides once from the disk and the bootstrap record. Writes only to bootstrap, or to force a new cluster.
fn check_admission(config: &mut Config, guard: &Guard, pod: &Pod) -> anyhow::Result<Admission> {
    let disk = Disk {
        data: datadir::has_data(config)? || is_standby(config)?,
        identity: read_identity(&config.data_dir)?,
    };
    let (record, problem) = match read_record(&guard.record) {
        Ok(record) => (record, None),
        Err(problem) => (None, Some(format!("the record cannot be read: {problem}"))),
    };

    // Check whether a marker file shows that the record was used before. A member with data needs neither, so an
    // unreadable marker must not block its start.
    let is_used = match &record {
        Some(record) if !disk.data => is_marked(&guard.marks, record)?,
        _ => false,
    };

    match decide_start(&disk, record.as_ref(), is_used, pod) {
        Decision::Run => {
            if let Some(problem) = problem {
                warn!(
                    problem,
                    "starting on the existing data without the bootstrap record"
                );
            }
            let is_for_this_pod =
                |record: &Record| record.member_pod_uid.as_ref() == Some(&pod.uid);
            // Only a record that bootstraps this very pod has to be marked as used.
            let record = record
                .filter(is_for_this_pod)
                .filter(|record| record.bootstrap_settings().is_some());
            let admitted = AdmittedMember::new(config, guard, disk, record, pod);
            admitted.restore_bootstrap_flags(config);
            Ok(Admission::Start(admitted))
        }
        Decision::Begin => {
            let mut admitted = AdmittedMember::new(config, guard, disk, record, pod);
            match admitted.begin_bootstrap(config)? {
                Some(problem) => Ok(Admission::Wait(problem)),
                None => Ok(Admission::Start(admitted)),
            }
        }
        Decision::Standby => {
            let admitted = AdmittedMember::new(config, guard, disk, None, pod);
            datadir::create_private_folder(&config.data_dir)?;
            admitted.write_identity()?;
            datadir::role::Record::new_standby().write(config)?;
            Ok(Admission::Start(admitted))
        }
        Decision::Force(record) => {
            let mut admitted = AdmittedMember::new(config, guard, disk, None, pod);
            admitted.force_new_cluster(config, record)?;
            Ok(Admission::Start(admitted))
        }
        // An unreadable record explains the wait better than the missing record that `decide_start` saw.
        Decision::Wait(reason) => Ok(Admission::Wait(problem.unwrap_or(reason))),
        Decision::Refuse(refusal) => Err(refusal.into()),
    }
}

fn is_standby(config: &Config) -> anyhow::Result<bool> {
    let record = datadir::role::Record::read(config)?;
    Ok(matches!(record, Some(datadir::role::Record::Standby(_))))
}

/// A member that may start.
struct AdmittedMember {
    data_dir: PathBuf,
    /// The folder with one file for each record that was used.
    marks_folder: PathBuf,
    identity: Identity,
    /// The record to mark as used.
    record: Option<Record>,
    /// Whether the disk had no data before.
    had_no_data: bool,
}

impl AdmittedMember {
    fn new(
        config: &Config,
        guard: &Guard,
        disk: Disk,
        record: Option<Record>,
        pod: &Pod,
    ) -> Box<Self> {
        let identity = disk.identity.unwrap_or_else(|| Identity {
            cluster_uid: pod.cluster_uid.clone(),
            member: pod.member.clone(),
            cluster_id: None,
            last_record_id: None,
            begun: None,
            forcing: None,
        });
        Box::new(Self {
            data_dir: config.data_dir.clone(),
            marks_folder: guard.marks.clone(),
            identity,
            record,
            had_no_data: !disk.data,
        })
    }

    /// Sets the flags of the original bootstrap. An empty WAL is bootstrapped with them.
    fn restore_bootstrap_flags(&self, config: &mut Config) {
        if let Some(settings) = &self.identity.begun {
            // Ignore the error: newer flags may contradict a bootstrap that finished long ago. That is harmless,
            // because the WAL has the membership.
            let _ = config.begin(settings.join, &settings.initial_cluster, &settings.token);
        }
    }

    /// Writes the identity and sets the flags from the record. Returns the problem if the record is unusable.
    fn begin_bootstrap(&mut self, config: &mut Config) -> anyhow::Result<Option<String>> {
        let record = self.record.as_ref();
        let settings = record.and_then(|record| record.bootstrap_settings());
        let (Some(record), Some(settings)) = (record, settings) else {
            bail!("a member cannot begin without a record");
        };
        if let Err(error) = config.begin(settings.join, &settings.initial_cluster, &settings.token)
        {
            return Ok(Some(format!("the record cannot be acted on: {error}")));
        }

        // Check first that the record can be marked as used. Otherwise a member that lost its disk could bootstrap
        // twice.
        write_synced(&self.marks_folder, ".writable", b"").context("nothing was touched")?;
        info!(action = ?record.action, record = record.record_id, "bootstrapping as the bootstrap record says");
        self.identity.last_record_id = Some(record.record_id.clone());
        self.identity.begun = Some(settings);

        datadir::create_private_folder(&self.data_dir)?;
        // Sync the folder's directory entry. A mount point has none on its own disk, and needs none.
        if let Some(parent) = self.data_dir.parent() {
            let _ = datadir::sync_folder(parent);
        }
        self.write_identity()?;
        Ok(None)
    }

    /// Records the intent to force a new cluster, and sets `--force-new-cluster`.
    fn force_new_cluster(&mut self, config: &mut Config, record_id: String) -> anyhow::Result<()> {
        self.restore_bootstrap_flags(config);
        info!(
            record = record_id,
            "forcing a new cluster as the bootstrap record says"
        );
        self.identity.forcing = Some(record_id);
        self.write_identity()?;
        config.force_new_cluster = true;
        Ok(())
    }

    /// Handles a failed start. If a new cluster could not be forced, the data is unchanged, so the recorded intent to
    /// force one is cleared.
    fn handle_failed_start(mut self, error: anyhow::Error) -> anyhow::Error {
        match error.downcast::<CannotForce>() {
            Ok(cannot_force) => {
                self.identity.forcing = None;
                match self.write_identity() {
                    Ok(()) => Refusal::NotForced(cannot_force.to_string()).into(),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        }
    }

    /// Runs once the data is durable. Stores the cluster ID, and marks the bootstrap record as used. The marker file is
    /// outside the data directory, so this pod cannot bootstrap again even if it loses its data.
    fn mark_started(mut self, cluster_id: u64) -> anyhow::Result<()> {
        let cluster_id = Some(format!("{cluster_id:x}"));
        // Record that forcing has completed, so that the next start does not force again.
        if let Some(record_id) = self.identity.forcing.take() {
            self.identity.last_record_id = Some(record_id);
            self.identity.cluster_id.clone_from(&cluster_id);
            self.write_identity()?;
        }

        if self.identity.cluster_id != cluster_id {
            self.identity.cluster_id = cluster_id;
            // A failure is harmless, because the data holds the cluster ID too.
            if let Err(error) = self.write_identity() {
                warn!(
                    error = format_error(&error),
                    "could not store the cluster ID in the identity file"
                );
            }
        }

        let Some(record) = &self.record else {
            return Ok(());
        };
        match write_synced(&self.marks_folder, &record.record_id, b"") {
            // A member that has just bootstrapped must not serve without the mark.
            Err(error) if self.had_no_data => Err(error),
            Err(error) => {
                // A member with existing data may run without the marker file. If it then lost its disk before the
                // operator sets the record to `run`, it would bootstrap a second time.
                warn!(
                    error = format_error(&error),
                    "could not mark the record as used"
                );
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn write_identity(&self) -> anyhow::Result<()> {
        let text = serde_json::to_vec(&self.identity)?;
        write_synced(&self.data_dir, IDENTITY_FILE, &text)
    }
}

/// Whether a record is marked as used. An unreadable folder is an error, and must not count as an unused record.
fn is_marked(marks: &Path, record: &Record) -> anyhow::Result<bool> {
    let mark = marks.join(&record.record_id);
    mark.try_exists()
        .with_context(|| format!("could not check whether {} exists", mark.display()))
}

fn read_record(path: &Path) -> Result<Option<Record>, String> {
    match datadir::read_small_file(path) {
        Ok(Some(text)) => Record::parse(&text).map(Some),
        Ok(None) => Ok(None),
        Err(error) => Err(format_error(&error)),
    }
}
