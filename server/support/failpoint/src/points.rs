//! All failpoints. Where etcd has the same step, the failpoint has etcd's name.

use crate::Point;

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident = $name:literal;)*) => {
        $($(#[$doc])* pub static $point: Point = Point::new($name);)*

        /// All failpoints, in the order of their steps.
        pub static ALL: &[&Point] = &[$(&$point),*];
    };
}

points! {
    /// Before entries or a hard state are written to the log.
    RAFT_BEFORE_SAVE = "raftBeforeSave";
    /// Entries are durable. Raft and the peers are not notified yet.
    RAFT_AFTER_SAVE = "raftAfterSave";
    /// Before a leader's messages are sent.
    RAFT_BEFORE_LEADER_SEND = "raftBeforeLeaderSend";
    /// Before the messages that waited for the log are sent.
    RAFT_BEFORE_FOLLOWER_SEND = "raftBeforeFollowerSend";
    /// Before the log is reset to a received snapshot.
    RAFT_BEFORE_SAVE_SNAP = "raftBeforeSaveSnap";
    /// The log is durably reset to a received snapshot.
    RAFT_AFTER_SAVE_SNAP = "raftAfterSaveSnap";
    /// Before a snapshot record is written to the log. The spelling is etcd's.
    RAFT_BEFORE_WAL_SAVE_SNAPSHOT = "raftBeforeWALSaveSnaphot";
    /// Before a received snapshot is passed to the apply thread.
    RAFT_BEFORE_APPLY_SNAP = "raftBeforeApplySnap";
    /// After a received snapshot is passed to the apply thread.
    RAFT_AFTER_APPLY_SNAP = "raftAfterApplySnap";
    /// Segments of the log were dropped.
    RAFT_AFTER_WAL_RELEASE = "raftAfterWALRelease";
    /// One batch of raft's outputs is dispatched.
    RAFT_BEFORE_ADVANCE = "raftBeforeAdvance";
    /// The action `return` drops all messages from peer streams, not only heartbeats, as it does in etcd.
    RAFT_DROP_HEARTBEAT = "raftDropHeartbeat";

    /// Before the log is synced.
    WAL_BEFORE_SYNC = "walBeforeSync";
    /// After the log is synced.
    WAL_AFTER_SYNC = "walAfterSync";
    /// The next segment's file exists, and is not yet preallocated with zeros.
    WAL_BEFORE_FILL = "walBeforeFill";
    /// The next segment is durably preallocated, under its temporary name.
    WAL_AFTER_FILL = "walAfterFill";
    /// Before a full segment is truncated to its length and synced.
    WAL_BEFORE_CLOSE_SEGMENT = "walBeforeCloseSegment";
    /// The full segment is closed, and the next one is not started.
    WAL_AFTER_CLOSE_SEGMENT = "walAfterCloseSegment";
    /// A new segment's header is written, but not synced.
    WAL_BEFORE_HEAD_SYNC = "walBeforeHeadSync";
    /// The new segment's header is durable, under its temporary name.
    WAL_BEFORE_SEGMENT_RENAME = "walBeforeSegmentRename";
    /// The new segment is renamed, but the directory is not synced.
    WAL_BEFORE_SEGMENT_DIR_SYNC = "walBeforeSegmentDirSync";
    /// The new segment is in use.
    WAL_AFTER_CUT = "walAfterCut";
    /// Before the oldest segment is removed.
    WAL_BEFORE_REMOVE_SEGMENT = "walBeforeRemoveSegment";
    /// The oldest segment is removed, but the directory is not synced.
    WAL_AFTER_REMOVE_SEGMENT = "walAfterRemoveSegment";
    /// A new log is complete, and not yet renamed.
    WAL_BEFORE_CREATE_RENAME = "walBeforeCreateRename";
    /// The new log is renamed, but the directory is not synced.
    WAL_AFTER_CREATE_RENAME = "walAfterCreateRename";

    /// Before a normal entry is applied.
    BEFORE_APPLY_ONE_ENTRY_NORMAL = "beforeApplyOneEntryNormal";
    /// Before a membership change is applied.
    BEFORE_APPLY_ONE_CONF_CHANGE = "beforeApplyOneConfChange";
    /// A batch of entries is in the storage engine, but readers cannot see it yet.
    BEFORE_WRITEBACK_BUF = "beforeWritebackBuf";
    /// Readers can see the batch, and its callers have their responses.
    AFTER_WRITEBACK_BUF = "afterWritebackBuf";
    /// Before the engine is flushed.
    BEFORE_COMMIT = "beforeCommit";
    /// After the engine's flush: a synchronous one has finished, a background one has only started.
    AFTER_COMMIT = "afterCommit";
    /// Before a batch that schedules a compaction is written to the engine.
    COMPACT_BEFORE_COMMIT_SCHEDULED = "compactBeforeCommitScheduledCompact";
    /// The scheduled compaction is recorded in the engine.
    COMPACT_AFTER_COMMIT_SCHEDULED = "compactAfterCommitScheduledCompact";
    /// Before the hash of a compaction is computed.
    COMPACT_BEFORE_HASH = "compactBeforeHash";
    /// Before the last batch of a compaction, which marks it as finished, is written.
    COMPACT_BEFORE_SET_FINISHED = "compactBeforeSetFinishedCompact";
    /// After the last batch of a compaction is written.
    COMPACT_AFTER_SET_FINISHED = "compactAfterSetFinishedCompact";
    /// Before a batch of a compaction, other than the last one, is written.
    COMPACT_BEFORE_COMMIT_BATCH = "compactBeforeCommitBatch";
    /// After a batch of a compaction, other than the last one, is written.
    COMPACT_AFTER_COMMIT_BATCH = "compactAfterCommitBatch";
    /// Before the engine is defragmented.
    DEFRAG_BEFORE_COPY = "defragBeforeCopy";

    /// Before a chunk of a snapshot's database is sent.
    SNAP_BEFORE_SEND_PIECE = "snapBeforeSendPiece";
    /// A received database is written, but not synced.
    SNAP_BEFORE_BODY_SYNC = "snapBeforeBodySync";
    /// The received database is durable under its temporary name.
    SNAP_BEFORE_RENAME = "snapBeforeRename";
    /// The received database is renamed, but the directory is not synced.
    SNAP_DB_RENAME_BEFORE_DIR_SYNC = "snapDBRenameBeforeDirSync";
    /// The action `return("message")` fails the directory sync after the rename of a received database.
    SNAP_DB_DIR_SYNC_ERROR = "snapDBDirSyncError";
    /// The received database is durable, and raft is not notified yet.
    SNAP_AFTER_DIR_SYNC = "snapAfterDirSync";
    /// Before a new engine is filled from a received database.
    APPLY_BEFORE_OPEN_SNAPSHOT = "applyBeforeOpenSnapshot";
    /// The new engine is in use, but readers cannot see its state yet.
    APPLY_AFTER_OPEN_SNAPSHOT = "applyAfterOpenSnapshot";
    /// Before received databases that are already installed are removed.
    SNAP_BEFORE_SWEEP = "snapBeforeSweep";

    /// A new, empty engine database exists next to the current one.
    ENGINE_AFTER_BUILD = "engineAfterBuild";
    /// A batch of rows from an etcd database was written to a new engine.
    IMPORT_AFTER_BATCH = "importAfterBatch";
    /// All rows are imported, but not flushed.
    IMPORT_BEFORE_FLUSH = "importBeforeFlush";
    /// A small file of the engine is durable under its temporary name.
    ENGINE_BEFORE_RENAME = "engineBeforeRename";
    /// The engine's small file is renamed, but the directory is not synced.
    ENGINE_BEFORE_DIR_SYNC = "engineBeforeDirSync";
    /// Before the pointer to the current database is changed.
    ENGINE_BEFORE_SWITCH = "engineBeforeSwitch";
    /// The pointer to the current database is durably changed.
    ENGINE_AFTER_SWITCH = "engineAfterSwitch";
    /// Before an unused database is removed.
    ENGINE_BEFORE_REMOVE = "engineBeforeRemove";

    /// The log is created, and has no entries.
    BOOT_AFTER_CREATE_LOG = "bootAfterCreateLog";
    /// The bootstrap entries are durable.
    BOOT_AFTER_FOUND = "bootAfterFound";
    /// The empty engine is marked as this member's.
    BOOT_AFTER_CLAIM = "bootAfterClaim";
    /// Before the member publishes its name to the cluster.
    BEFORE_PUBLISHING = "beforePublishing";
    /// The engine with the data of an old etcd is current, but the log has no snapshot record for it.
    TAKEOVER_AFTER_CONVERT = "takeoverAfterConvert";
    /// Before obsolete data is renamed aside.
    TAKEOVER_BEFORE_ASIDE = "takeoverBeforeAside";
    /// The obsolete data is renamed, but the directory is not synced.
    TAKEOVER_BEFORE_DIR_SYNC = "takeoverBeforeDirSync";

    /// An export has copied the log.
    EXPORT_AFTER_LOG = "exportAfterLog";
    /// The export has written its database.
    EXPORT_AFTER_DATABASE = "exportAfterDatabase";
    /// The export has written its `.snap` file, but not the log record for it.
    EXPORT_AFTER_SNAP = "exportAfterSnap";
    /// The export is complete under its temporary name.
    EXPORT_BEFORE_RENAME = "exportBeforeRename";
    /// The export is renamed, but the directory is not synced.
    EXPORT_BEFORE_DIR_SYNC = "exportBeforeDirSync";

    /// A restore has written its database.
    RESTORE_AFTER_DATABASE = "restoreAfterDatabase";
    /// The restore is complete under its temporary names.
    RESTORE_BEFORE_RENAME = "restoreBeforeRename";
    /// A separate WAL directory has its final name, while the restored data still has its temporary one.
    RESTORE_AFTER_LOG_RENAME = "restoreAfterLogRename";
    /// The restored data is renamed, but the directory is not synced.
    RESTORE_BEFORE_DIR_SYNC = "restoreBeforeDirSync";

    /// A follower has downloaded its source's snapshot, and not imported it.
    FOLLOW_AFTER_DOWNLOAD = "followAfterDownload";
    /// A follower has compared its copy with the fenced source, and not reported that.
    FOLLOW_AFTER_VERIFY = "followAfterVerify";
    /// A follower's vote to commit is durable.
    FOLLOW_AFTER_COMMIT = "followAfterCommit";
    /// A follower's engine has the new cluster's members, and there is no log yet.
    PROMOTE_AFTER_STATE = "promoteAfterState";
    /// The log of a promoted follower is complete under its temporary name.
    PROMOTE_BEFORE_RENAME = "promoteBeforeRename";
    /// A cut-over has fenced the source, and no follower knows that.
    CUTOVER_AFTER_FENCE = "cutoverAfterFence";
    /// All followers hold the source's final state, and the source still runs.
    CUTOVER_AFTER_HOLD = "cutoverAfterHold";
    /// A cut-over has stopped the source, and no follower is asked to commit.
    CUTOVER_AFTER_STOP = "cutoverAfterStop";

    /// A standby has begun its log for a new base, and not loaded that.
    STANDBY_BEFORE_BASE = "standbyBeforeBase";
    /// A member of a standby has flushed its engine for a promotion, and may still apply entries.
    STANDBY_AFTER_FLUSH = "standbyAfterFlush";
    /// A promotion has fenced the primary, and no member of the standby has stopped following.
    SITE_AFTER_FENCE = "siteAfterFence";
    /// A promotion has claimed the succession, and no member knows that.
    SITE_AFTER_CLAIM = "siteAfterClaim";
    /// A member's next role is durable, and its data is that of the old role.
    SITE_AFTER_RECORD = "siteAfterRecord";
    /// A member has loaded a new copy beside its data, and its record has the old role.
    STANDBY_BEFORE_SWAP = "standbyBeforeSwap";
    /// A member has set its old data aside, and a folder of its new copy is not in place yet.
    STANDBY_DURING_SWAP = "standbyDuringSwap";
    /// A member's engine has the fork, and its log is that of the old role.
    SITE_AFTER_STATE = "siteAfterState";
    /// A member has the log of its new role, and its record says that the change is not complete.
    SITE_AFTER_LOG = "siteAfterLog";

    /// A file of the bootstrap guard is durable under its temporary name.
    GUARD_BEFORE_RENAME = "guardBeforeRename";
    /// The bootstrap guard's file is renamed, but the directory is not synced.
    GUARD_BEFORE_DIR_SYNC = "guardBeforeDirSync";
    /// The member's data is created, and its bootstrap record is not yet marked as used.
    GUARD_BEFORE_MARK = "guardBeforeMark";

    /// Before a batch of watch responses is sent to its client.
    BEFORE_SEND_WATCH_RESPONSE = "beforeSendWatchResponse";
}
