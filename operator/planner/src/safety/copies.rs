//! The last copy stays. A step that can destroy data passes only if this pass has seen another copy, or if the user has
//! asked for exactly that loss.

// A new kind of step must not compile before it is judged here.
#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

use contract::Action;
use crds::requests::RestorePhase;

use crate::{
    facts::{
        Facts,
        copies::{DataCopy, best_other_copy, has_standby_copy, seen_copy},
        members::{is_recovering, leaving_member, may_have_data},
        sites::is_standby,
        volumes::are_volumes_expendable,
    },
    names::Side,
    observed::member::ObservedMember,
    step::{
        EtcdStep, PodStep, RecordStep, SetStep, Step, VolumeStep, WalStep, backup::BackupStep,
        certificates::CertificateStep, migration::MigrationStep,
    },
};

/// What a step can destroy.
enum Loss<'a> {
    /// This member's place in its cluster, after which its volume is given up.
    Member(i64),
    /// This member's pod, which may keep a deleted PVC alive.
    Pod(i64),
    /// The PVC with this member number.
    Volume(i64),
    /// All PVCs, when the EtcdCluster is deleted.
    AllVolumes,
    /// The archiver's pod, which may keep a deleted archive alive.
    Archiver,
    /// The pod of the task with this name, which may do so too.
    Task(&'a str),
    /// The PVC of the archive.
    Archive,
    /// The Secret with this name, which may hold the key of a CA.
    Secret(&'a str),
    /// The key that signs for this CA.
    SigningKey(Side),
    /// The pods of a migration's source, whose volumes may end with them.
    Source,
}

/// Why a step would destroy a last copy, if it would.
pub(super) fn last_copy(facts: &Facts<'_>, step: &Step) -> Option<String> {
    let observed = facts.observed;
    let names = &observed.names;
    let stays = |member, why: &str| format!("{} stays as it is: {why}", names.member(member));
    let held_archive = observed.backups.held_archive.as_ref();
    let archive_stays = || format!("the PVC {} has the backups, and stays", names.archiver());

    match possible_loss(step)? {
        Loss::Member(member) => (!may_give_up(facts, member))
            .then(|| stays(member, "no other member is known to have its data")),
        Loss::Pod(member) => (!may_end_pod(facts, member)).then(|| {
            stays(
                member,
                "its PVC is deleted, and its data would end with its pod",
            )
        }),
        Loss::Volume(member) => (!may_delete_volume(facts, member))
            .then(|| stays(member, "its PVC may have the last copy of the data")),
        Loss::AllVolumes => {
            (!are_volumes_expendable(facts)).then(|| "the spec retains the PVCs".to_owned())
        }
        Loss::Archiver => held_archive
            .filter(|held| held.is_held_by_archiver)
            .map(|_| archive_stays()),
        Loss::Task(pod) => held_archive
            .filter(|held| !held.is_held_by_archiver && held.pods == [pod])
            .map(|_| archive_stays()),
        Loss::Archive => {
            let volume = observed.backups.volume.as_ref();
            volume
                .filter(|volume| !volume.pending)
                .map(|_| archive_stays())
        }
        Loss::Secret(name) => {
            let side = Side::ALL
                .into_iter()
                .find(|side| names.authority(*side) == name)?;
            // The spec has switched TLS off, or names certificates of the user.
            let is_given_up =
                !names.tls_mode().has_certificates() || observed.pki.external.contains_key(&side);
            (!is_given_up).then(|| format!("the Secret {name} has the key of a CA, and stays"))
        }
        Loss::SigningKey(side) => {
            let authority = observed.pki.authority(side)?;
            (authority.current.is_some() && authority.next.is_none())
                .then(|| format!("the {} CA has no successor, and stays", side.name()))
        }
        Loss::Source => {
            let follower = observed.migration.follower.as_ref();
            (!follower.is_some_and(|(_, follower)| follower.vote.is_holding())).then(|| {
                "the source keeps running until the first member has all of its data".to_owned()
            })
        }
    }
}

/// Judges each kind of step.
fn possible_loss(step: &Step) -> Option<Loss<'_>> {
    match step {
        Step::Set(SetStep::ScaleSet { member, stopped: true, .. } | SetStep::DeleteSet { member, .. })
        | Step::Pod(PodStep::EvictPod { member, .. } | PodStep::DeletePod { member, .. }) => Some(Loss::Pod(*member)),
        Step::Etcd(EtcdStep::RemoveMember { member, .. })
        | Step::Volume(VolumeStep::RetireVolume { member, .. }) => Some(Loss::Member(*member)),
        Step::Volume(VolumeStep::DeleteVolume { member, .. }) | Step::Wal(member, WalStep::Delete(_)) => {
            Some(Loss::Volume(*member))
        }
        Step::Volume(VolumeStep::OwnVolume { owned, .. }) => owned.then_some(Loss::AllVolumes),
        Step::Backup(step) => loss_of_backup_step(step),
        Step::Certificates(step) => loss_of_certificate_step(step),
        Step::Migration(MigrationStep::StopSource(_)) => Some(Loss::Source),

        // A pod template takes effect with the next pod. The server refuses a record that would overwrite its data.
        Step::Set(
            SetStep::CreateSet(_) | SetStep::ReplaceSet { .. } | SetStep::ServeSet { .. } | SetStep::UnserveSet { .. }
            | SetStep::ScaleSet { stopped: false, .. } | SetStep::NoteSet { .. }
            // A revert ends only the pods beyond the member's own.
            | SetStep::RevertSet { .. },
        )
        | Step::Record(RecordStep::Hold(_) | RecordStep::WriteRecord { .. } | RecordStep::DeleteRecord { .. })
        | Step::Pod(PodStep::Announce { .. } | PodStep::ServePod { .. } | PodStep::UnservePod { .. })
        | Step::Volume(
            VolumeStep::CreateVolume(_) | VolumeStep::NoteCluster { .. } | VolumeStep::AdoptVolume { .. }
            | VolumeStep::GrowVolume { .. } | VolumeStep::ReinstateVolume { .. },
        )
        | Step::Wal(_, WalStep::Create(_) | WalStep::Adopt(..) | WalStep::Grow(_))
        // A compaction keeps each key, and `spec.repair` asks for it. A site that rejoins sets its data aside.
        | Step::Etcd(
            EtcdStep::AddLearner(_) | EtcdStep::Promote { .. } | EtcdStep::MoveMember { .. } | EtcdStep::MoveLeader { .. }
            | EtcdStep::Compact(_) | EtcdStep::CompactEarly(_) | EtcdStep::Defragment { .. } | EtcdStep::Disarm(_)
            | EtcdStep::Downgrade(_) | EtcdStep::Site(_),
        )
        | Step::Migration(
            MigrationStep::Ask(..) | MigrationStep::StartSource(_) | MigrationStep::MoveService(_)
            | MigrationStep::RecreateService(_) | MigrationStep::KeepPodNames(_),
        )
        // These objects hold no data.
        | Step::Shared(_)
        | Step::Relabel(_)
        | Step::Wait(_)
        | Step::Rest => None,
    }
}

fn loss_of_backup_step(step: &BackupStep) -> Option<Loss<'_>> {
    match step {
        BackupStep::WriteArchiver | BackupStep::DeleteArchiver(_) => Some(Loss::Archiver),
        BackupStep::DeleteTask(pod, _) => Some(Loss::Task(pod)),
        BackupStep::DeleteArchiveVolume(_) => Some(Loss::Archive),
        // A restore fills a new PVC, and an undo is a user's request. Without the last base the PVCs stay.
        BackupStep::CreateArchiveVolume
        | BackupStep::ExpandArchiveVolume(_)
        | BackupStep::WritePolicy
        | BackupStep::DeletePolicy(_)
        | BackupStep::SetFinalizer(_)
        | BackupStep::SkipFinalBase(_)
        | BackupStep::CheckPlacement(..)
        | BackupStep::CheckArchive(_)
        | BackupStep::StartBackup(_)
        | BackupStep::StartRestore { .. }
        | BackupStep::CreatePlanVolume(..)
        | BackupStep::StartUndo(..)
        | BackupStep::CreateRequest(..)
        | BackupStep::DeleteRequest(..)
        | BackupStep::MarkBackup(..)
        | BackupStep::MarkRestore(..)
        | BackupStep::ListRestores(_)
        | BackupStep::ReportBackup(_)
        | BackupStep::ReportRestore(_)
        | BackupStep::BeginRestore(..)
        | BackupStep::AdvanceRestore(..)
        | BackupStep::ForgetClusterId(..) => None,
    }
}

fn loss_of_certificate_step(step: &CertificateStep) -> Option<Loss<'_>> {
    match step {
        CertificateStep::DeleteSecret { name, .. } => Some(Loss::Secret(name)),
        CertificateStep::SwitchToNextCa { side, .. } => Some(Loss::SigningKey(*side)),
        // A new CA replaces only a key that is lost, has leaked, or was given up for certificates of the user.
        CertificateStep::CreateCa { .. }
        | CertificateStep::CreateNextCa { .. }
        | CertificateStep::RemoveOldCas { .. }
        | CertificateStep::WriteSigningBundle(..)
        | CertificateStep::WriteCaBundles { .. }
        | CertificateStep::IssueMemberCertificates { .. }
        | CertificateStep::WriteClientSecret { .. }
        | CertificateStep::SaveOperatorCertificate { .. }
        | CertificateStep::CertifyArchiver
        | CertificateStep::AnnounceCertificates { .. }
        | CertificateStep::RecordLoadedCertificates { .. }
        | CertificateStep::DeleteCaBundles(_) => None,
    }
}

/// Whether a user has asked to give up the data of the old members: by a recovery, or by a restore at its end.
fn is_discarded(facts: &Facts<'_>, number: i64) -> bool {
    let observed = facts.observed;
    let operation = observed.status.operation.as_ref();
    let is_survivor = operation.is_some_and(|operation| operation.member == number);
    (is_recovering(&observed.status) && !is_survivor)
        || (observed.backups.restored_cluster_id().is_some()
            && !observed.backups.is_being_restored(number))
}

/// Whether another member has a copy that lasts at least as long as this member's.
fn may_give_up(facts: &Facts<'_>, number: i64) -> bool {
    let Some(member) = facts.observed.members.get(&number) else {
        return true;
    };
    // A user may replace a member of a standby that has no copy of its primary, or one of another history.
    let is_asked_for = facts.observed.members_to_replace.contains(&number)
        && is_standby(facts)
        && !has_standby_copy(facts, number);
    // The PVC of a member that does not answer is retired, and stays until a lasting copy is seen.
    let own = seen_copy(facts, number).unwrap_or(DataCopy::Held);
    is_asked_for
        || is_discarded(facts, number)
        || member.volume.is_none()
        || !may_have_data(member)
        || best_other_copy(facts, number) >= Some(own)
}

fn may_end_pod(facts: &Facts<'_>, number: i64) -> bool {
    let observed = facts.observed;
    let staged = observed.backups.staged.as_ref();
    let is_restored = staged.is_some_and(|staged| {
        // The data that the user has asked for is on the new PVC by then, and in the archive until that member serves.
        staged.progress.phase == RestorePhase::Stopping
            || (staged.member == number && staged.progress.phase != RestorePhase::CuttingOver)
    });
    let is_given_up =
        leaving_member(&observed.status) == Some(number) || observed.retired.contains_key(&number);
    !observed
        .members
        .get(&number)
        .is_some_and(ObservedMember::holds_deleted_volume)
        || is_restored
        || is_discarded(facts, number)
        || (is_given_up && best_other_copy(facts, number).is_some())
}

fn may_delete_volume(facts: &Facts<'_>, number: i64) -> bool {
    let observed = facts.observed;
    if let Some(volume) = observed.retired.get(&number) {
        let is_of_this_cluster =
            volume.cluster_id.is_none() || volume.cluster_id == facts.cluster_id;
        return is_of_this_cluster && best_other_copy(facts, number) == Some(DataCopy::Lasting);
    }
    // The PVC of a failed restore never served, and the PVC of a member that was never allowed to start is empty.
    let is_failed_restore = observed.backups.is_being_restored(number)
        && observed.backups.restore_phase() == Some(RestorePhase::Failed);
    let record = observed
        .members
        .get(&number)
        .and_then(ObservedMember::bootstrap_record);
    is_failed_restore || record.is_some_and(|record| record.action == Action::Hold)
}
