//! Meets a filling disk early: below a low-water mark the member raises NOSPACE through the log, so
//! that no member takes what this one could not keep; when space is back it takes the alarm back.
//!
//! A file that holds nothing, the ballast, is what a disk that fills up nevertheless leaves for the
//! next start. Two files tell what happened, over restarts: the ballast, and a marker that the alarm
//! is this rule's and not the quota's, which only a user takes back.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use config::Config;
use mvcc::Engine;
use proto::etcdserverpb::{
    AlarmRequest, AlarmType, InternalRaftRequest, alarm_request::AlarmAction,
};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{error, info, warn};
use wal::{OsVfs, Vfs};

use super::{apply, backend::NodeBackend, bootstrap, shared::Shared};
use crate::database::Engines;

/// How often the disk is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After so long the alarm of a member that nobody hears is taken back.
const SILENT: Duration = Duration::from_secs(10);
/// Names below `member`.
const BALLAST: &str = "ballast";
const MARKER: &str = "low-water";
/// The least that must be free, and the least ballast: the engine's small files need room as well.
const MIN_LOW_BYTES: u64 = 16 << 20;
const MIN_BALLAST_BYTES: u64 = 8 << 20;
/// Zeros are written in pieces of this many bytes, where the file system reserves no space.
const CHUNK: usize = 1 << 20;

/// What is looked at, and when something is done.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    /// Folders on the disks that are written to.
    folders: Vec<PathBuf>,
    /// The member's folder.
    member: PathBuf,
    engines: Engines,
    /// Below so many free bytes writes are refused: two segments of the log and two flushes.
    low_bytes: u64,
    ballast_bytes: u64,
}

impl Policy {
    pub fn of(config: &Config) -> Self {
        let places = bootstrap::Places::of(config);
        let segment = config.wal_segment_bytes;
        let flush = apply::FLUSH_AT_BYTES.min(2 * segment);
        Self {
            low_bytes: (2 * segment + 2 * flush).max(MIN_LOW_BYTES),
            ballast_bytes: segment.max(MIN_BALLAST_BYTES),
            engines: places.engines(),
            folders: vec![places.folder.clone(), places.log],
            member: places.folder,
        }
    }

    /// From so many free bytes on writes are taken again.
    fn enough_bytes(&self) -> u64 {
        self.low_bytes + self.low_bytes / 2
    }

    fn ballast(&self) -> PathBuf {
        self.member.join(BALLAST)
    }

    fn marker(&self) -> PathBuf {
        self.member.join(MARKER)
    }

    /// Gives the ballast back when the disk is nearly full, so that a start has room to open what
    /// is there, and then to compact it. Never anything else goes.
    ///
    /// # Errors
    /// The disk's.
    pub fn release_ballast(&self) -> io::Result<()> {
        if !self.ballast().exists() {
            return Ok(());
        }
        match self.look() {
            Ok((folder, free)) if free < self.low_bytes => {
                warn!(
                    folder = %folder.display(),
                    "free-bytes" = free,
                    "the disk is nearly full; giving back the ballast"
                );
                fs::remove_file(self.ballast())
            }
            Ok(_) => Ok(()),
            // The start itself says what is wrong with a folder.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The fullest of the disks: its folder and what is free.
    fn look(&self) -> io::Result<(&Path, u64)> {
        let mut least: Option<(&Path, u64)> = None;
        for folder in &self.folders {
            let free = free_bytes(folder)?;
            if least.is_none_or(|(_, other)| free < other) {
                least = Some((folder, free));
            }
        }
        least.ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// Reserves the ballast, when there is room for it.
    fn take_ballast(&self, free: u64) -> io::Result<()> {
        let path = self.ballast();
        let there = fs::metadata(&path).map_or(0, |found| found.len());
        // A power cut leaves a part of it.
        if free < self.enough_bytes() + self.ballast_bytes || there == self.ballast_bytes {
            return Ok(());
        }
        let reserved = reserve(&path, self.ballast_bytes);
        if reserved.is_err() {
            // Half of it would pass for all of it.
            fs::remove_file(&path)?;
        }
        reserved
    }
}

/// Bytes that are free on the disk of a folder.
pub(crate) fn free_bytes(folder: &Path) -> io::Result<u64> {
    OsVfs::new().free_bytes(folder)
}

fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        Err(rustix::io::Errno::OPNOTSUPP) => {}
        reserved => return Ok(reserved?),
    }
    let zeros = vec![0; CHUNK];
    let mut left = bytes;
    while left > 0 {
        let piece = left.min(CHUNK as u64);
        file.write_all(&zeros[..piece as usize])?;
        left -= piece;
    }
    Ok(())
}

/// What a look finds.
#[derive(Clone, Copy, Debug)]
struct Found {
    free: u64,
    /// This member's alarm is raised.
    raised: bool,
    /// It was raised by this rule.
    marked: bool,
    /// The store is beyond its quota, too.
    beyond_quota: bool,
    /// The look before had the alarm taken back.
    cleared: bool,
}

/// What is done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// Mark, then raise the alarm.
    Raise,
    /// Take the alarm back. Also when there is none: it may be on its way through the log, as after a restart.
    Clear,
    /// Remove the mark: the alarm was taken back, or the quota keeps it.
    Unmark,
}

fn decide(policy: &Policy, found: Found) -> Step {
    if found.free < policy.low_bytes {
        return if found.raised {
            Step::Nothing
        } else {
            Step::Raise
        };
    }
    if found.free < policy.enough_bytes() || !found.marked {
        return Step::Nothing;
    }
    if found.beyond_quota || found.cleared {
        Step::Unmark
    } else {
        Step::Clear
    }
}

/// Looks at the disk by the clock.
pub(crate) async fn run(shared: Arc<Shared>, policy: Policy) {
    let mut looks = interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let policy = Arc::new(policy);
    let own = shared.settings.member_id;
    let mut silent = BTreeMap::new();
    let mut cleared = false;
    loop {
        looks.tick().await;
        if shared.engine.load().background_errors() > 0 {
            // A flush or compaction failed beside; nothing that is written from now on would last.
            shared.fatal(format!(
                "the engine in {} could not write to its disk; its LOG file there says why",
                policy.member.display()
            ));
            return;
        }
        let (looker, node) = (Arc::clone(&policy), Arc::clone(&shared));
        // A disk that hangs must hang nothing else.
        let looked = tokio::task::spawn_blocking(move || look(&looker, &node, cleared)).await;
        cleared = false;
        match looked {
            Ok(Ok(Step::Raise)) => _ = propose(&shared, AlarmAction::Activate, own).await,
            Ok(Ok(Step::Clear)) => {
                cleared = propose(&shared, AlarmAction::Deactivate, own).await;
            }
            Ok(Ok(_)) => {}
            Ok(Err(error)) => warn!(%error, "could not look how full the disk is"),
            Err(error) => warn!(%error, "could not look how full the disk is"),
        }
        if let Some(member) = gone(&shared, &mut silent) {
            info!(member = %format_args!("{member:x}"), "taking back the NOSPACE alarm of a member that is gone");
            propose(&shared, AlarmAction::Deactivate, member).await;
        }
    }
}

/// At the leader: a member whose alarm holds everybody up while nobody writes to its disk, since it was
/// removed or has not been heard for a while. One that comes back to a full disk raises the alarm again.
///
/// Whether it was the disk's or the quota's only that member knows. So none is taken back while the store
/// is beyond its quota. `silent` says since when members with an alarm are not heard.
fn gone(shared: &Shared, silent: &mut BTreeMap<u64, Instant>) -> Option<u64> {
    let published = shared.published.load();
    if !shared.is_leader() || published.view.size() >= quota(shared) {
        silent.clear();
        return None;
    }
    let raised = published.alarms.of(AlarmType::Nospace).into_iter();
    let raised: Vec<u64> = raised.map(|alarm| alarm.member_id).collect();
    // Alarms that somebody raised by hand for nobody stay, as in etcd.
    let is_other = |id| id != shared.settings.member_id && published.members.get(id).is_some();
    let is_heard = |id| {
        let transport = shared.transport();
        transport.is_some_and(|transport| transport.active_since(id).is_some())
    };
    let is_silent = |id: &u64| raised.contains(id) && is_other(*id) && !is_heard(*id);
    for id in raised.iter().filter(|id| is_silent(id)) {
        silent.entry(*id).or_insert_with(Instant::now);
    }
    silent.retain(|id, _| is_silent(id));
    let removed = raised.iter().find(|id| published.members.is_removed(**id));
    let mut lost = silent.iter();
    let lost = lost.find(|(_, since)| since.elapsed() >= SILENT);
    removed.or(lost.map(|(id, _)| id)).copied()
}

/// Bytes of the store from which on it takes no more.
fn quota(shared: &Shared) -> i64 {
    state::cost::quota(shared.settings.quota_bytes).unwrap_or(i64::MAX)
}

fn look(policy: &Policy, shared: &Shared, cleared: bool) -> io::Result<Step> {
    let published = shared.published.load();
    // Before the disk: what goes meanwhile then counts as free twice until the next look, and never as
    // taken.
    let came = shared.snapshots.passing_bytes(published.applied.index)?;
    let passing = came + policy.engines.spare_bytes()?;
    let engine = shared.engine.load().disk_bytes();
    // What a snapshot takes now is free when it is installed.
    let free_then = free_bytes(&policy.member)? + passing;
    shared.snapshots.note_room(free_then, engine, &published);
    let (folder, free) = policy.look()?;
    let disk = |folder: &Path| fs::metadata(folder).map(|found| found.dev());
    let is_there = passing > 0 && disk(folder)? == disk(&policy.member)?;
    if is_there && free + passing >= policy.low_bytes {
        // What a snapshot takes until it is installed is no reason to refuse everybody's writes.
        return Ok(Step::Nothing);
    }
    let raised = published.alarms.of(AlarmType::Nospace);
    let own = shared.settings.member_id;
    let found = Found {
        free,
        raised: raised.iter().any(|alarm| alarm.member_id == own),
        marked: policy.marker().exists(),
        beyond_quota: published.view.size() >= quota(shared),
        cleared,
    };
    let step = decide(policy, found);
    match step {
        Step::Raise => {
            error!(
                folder = %folder.display(),
                "free-bytes" = free,
                "low-water-bytes" = policy.low_bytes,
                "the disk is nearly full: the cluster takes no writes but deletes and compactions. \
                 Free space on this disk or enlarge it; writes are taken again by themselves when \
                 {} bytes are free",
                policy.enough_bytes()
            );
            // On a disk that has no room for a name the alarm is left to the user after a restart.
            if let Err(error) = File::create(policy.marker()) {
                warn!(%error, "could not note that the alarm is the disk's");
            }
        }
        Step::Clear => info!("free-bytes" = free, "there is room on the disk again"),
        Step::Unmark => fs::remove_file(policy.marker())?,
        Step::Nothing => policy.take_ballast(free)?,
    }
    Ok(step)
}

/// Changes a member's alarm through the log, and says whether that is done. Without a quorum the next look
/// tries again.
async fn propose(shared: &Arc<Shared>, action: AlarmAction, member_id: u64) -> bool {
    let request = InternalRaftRequest {
        alarm: Some(AlarmRequest {
            action: action as i32,
            member_id,
            alarm: AlarmType::Nospace as i32,
        }),
        ..InternalRaftRequest::default()
    };
    let backend = NodeBackend::new(Arc::clone(shared));
    let changed = backend.propose(request).await;
    if let Err(error) = &changed {
        warn!(%error, "could not change the NOSPACE alarm; trying again");
    }
    changed.is_ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn policy(member: &Path) -> Policy {
        Policy {
            folders: vec![member.to_owned()],
            member: member.to_owned(),
            engines: Engines::new(member.join("engine")),
            low_bytes: 100,
            ballast_bytes: 3 << 20,
        }
    }

    #[test]
    fn only_what_this_rule_raised_is_taken_back() {
        let policy = policy(Path::new("member"));
        for (free, raised, marked, beyond_quota, expected) in [
            (99, false, false, false, Step::Raise),
            (0, false, true, true, Step::Raise),
            (99, true, false, false, Step::Nothing),
            (99, true, true, false, Step::Nothing),
            (100, false, false, false, Step::Nothing),
            (149, true, true, false, Step::Nothing),
            (150, true, true, false, Step::Clear),
            (150, true, true, true, Step::Unmark),
            (150, false, true, false, Step::Clear),
            (150, false, true, true, Step::Unmark),
            (150, true, false, false, Step::Nothing),
            (150, false, false, true, Step::Nothing),
        ] {
            let found = Found {
                free,
                raised,
                marked,
                beyond_quota,
                cleared: false,
            };
            assert_eq!(decide(&policy, found), expected, "{found:?}");
            let cleared = Found {
                cleared: true,
                ..found
            };
            let then = match expected {
                Step::Clear => Step::Unmark,
                same => same,
            };
            assert_eq!(decide(&policy, cleared), then, "{cleared:?}");
        }
    }

    #[test]
    fn ballast_is_taken_where_there_is_room_and_given_back() {
        let folder = tempfile::tempdir().unwrap();
        let mut policy = policy(folder.path());
        policy.release_ballast().unwrap();
        policy.take_ballast(149).unwrap();
        assert!(!policy.ballast().exists());
        for _ in 0..2 {
            policy.take_ballast(u64::MAX).unwrap();
            let length = fs::metadata(policy.ballast()).unwrap().len();
            assert_eq!(length, policy.ballast_bytes);
        }
        // There is room, so it stays.
        policy.release_ballast().unwrap();
        assert!(policy.ballast().exists());
        policy.low_bytes = u64::MAX;
        policy.release_ballast().unwrap();
        assert!(!policy.ballast().exists());
        let (found, free) = policy.look().unwrap();
        assert!(found == folder.path() && free > 0);
    }
}
