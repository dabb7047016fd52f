//! The reasons of conditions. `docs/troubleshooting/conditions.md` explains each, and a test holds it to that.

macro_rules! reasons {
    ($($name:ident,)*) => {
        /// Why a condition has its status. Users match on its name, so none is ever renamed.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $(
                #[doc = concat!("`", stringify!($name), "`.")]
                $name,
            )*
            /// A problem that the archiver reports.
            Archiver(contract::backup::Reason),
        }

        impl Reason {
            /// All of the operator's own reasons.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Its name in a condition.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                    Self::Archiver(reason) => reason.name(),
                }
            }
        }
    };
}

reasons! {
    AbandoningLearner, AccessNotReady, Adopting, AdoptionRequired, AllMembersReady, AllMembersUpdated,
    AlreadyExists, Applied, Applying, ArchiveHasBackup, ArchiveTerminating, ArchiveUnreadable, ArchiverFailing,
    ArchiverStarting, Archiving, Arranging, AuthenticationEnabled, AuthenticationOff, AuthenticationOn,
    AwaitingBackup, AwaitingBase, AwaitingRemoval, AwaitingWindow, Bootstrapping, CAKeyLost, CARotation,
    CanaryPaused, CanarySoaking, CertificateUnusable, CertificatesInUse, Certifying, ChangeFailed, ChangingTLS,
    CheckingArchive, ClearingAlarms, ClientsChangeOver, ClusterIDMismatch, ClusterMissing, ClusterPaused,
    ClusterUnavailable, ComparingKeys, ConfigMapTaken, CopyDiffers, Copying, Corrupt, CorruptUndecided,
    CutoverFailed, CutoverStuck, CuttingOver, DataDamaged, DataLost, Defragmenting, Deleting, Demoted, Demoting,
    DemotionRefused, DiskFailed, DiskNotGrown, DrainBlocked, FenceRefused, Fenced, FencedByMigration, FieldRefused, FinalBaseFailed,
    Following, ForeignData, Growing, GrowingStorage, Hibernated, InvalidExtraArgs, InvalidIssuer, InvalidLimits,
    InvalidPassword, InvalidSchedule, InvalidSpec, IssuerMissing, KeysStale, KeysUnavailable, LearnerAbandoned,
    LimitNeverMatches, MemberAway, MemberCorrupt, MemberOutOfReach, MemberUnhealthy, MembersNotReady, MembersReload,
    MigrationRefused, MigrationRemoved, NameConflict, NameReserved, NameTaken, NoAlarms, NoProgress, NoQuorum,
    NoSigningCA, NoSpace, NoSuchMember, NotFollowing, NotFounded, NotManaged, NotStalled, OlderDataRestored,
    OneCluster, OperationOverdue, OperatorNotRoot, OtherNamespace, Paused, PodNotMade, PodNotRunning,
    PodUnschedulable, Promoting, PromotionRefused, PromotionRequired, QuorumAnswers, QuorumLost, QuotaTooSmall,
    ReclaimingSpace, RecoveringQuorum, RecoveryFailed, RecoveryRefused, Rejoining, Remounting, ReplacementAsked,
    Replacing, ReplacingDisks, ReplicationRemoved, RequestFailed, RequestRefused, RestartPending,
    RestartingUnhealthy, RestoreFailed, Restoring, Resuming, RoleMissing, SANMismatch, SecretMissing, SecretTaken,
    ServiceNotMoved, Settled, SharedNode, SharedZone, Shrinking, SingleMember, SnapshotDoesNotFit, SourceRestarted, SourceUnusable, Spread, Stalled, Standby,
    Stopping, StorageTooSmall, SuccessorRequired, Superseded, TLSDisabled, TLSRequired, UnknownMember, UpdateHalted,
    UpdatePaused, Updating, VacatingNode, VersionRefused, VolumeLost, VolumeReplaced, VolumesMissing,
    VolumesTerminating, WritesRefused,
}

/// Compares the reason in a stored condition.
impl PartialEq<Reason> for String {
    fn eq(&self, reason: &Reason) -> bool {
        self == reason.name()
    }
}
