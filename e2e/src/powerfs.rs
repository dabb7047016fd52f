//! A file system that simulates power cuts.
//!
//! kill -9 cannot reveal a missing sync, because the page cache outlives the process. So the server runs on this FUSE
//! file system, which separates synced from unsynced data. A seed decides what survives [`PowerFs::cut`]:
//!
//! - Each unsynced 512-byte sector of a file has its synced content, or that of any later write.
//! - A file has any of the lengths that it had since its last sync, or a length in between.
//! - A folder keeps its unsynced creations, removals and renames up to a random point, and loses the later ones.
//!   Syncing a file does not make its name durable.
//! - A file without a name is lost.
//!
//! `flock` works as on NFS: an exclusive lock on a file that is open for reading only is refused (EBADF).
//!
//! Linux file systems guarantee more: they order changes of names across the whole file system, and most make a new
//! file's name durable with its content. So data that survives on this file system also survives on those.
//!
//! The seed decides what is lost, and [`CutTrigger`] decides when. A multithreaded server makes its calls in a
//! different order each time, so a seed does not reproduce a cut exactly.
//!
//! Start reading in [`PowerFs`], then `disk.rs` and `file.rs`. `fuse.rs` is the interface to the kernel.

mod disk;
mod file;
mod fuse;
#[cfg(test)]
mod tests;

use std::{
    ffi::OsStr,
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use fuser::{BackgroundSession, Config, Errno, MountOption};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount, umount2},
    sched::{CloneFlags, unshare},
};
use rand::{SeedableRng, rngs::StdRng};
use tempfile::TempDir;

use disk::Disk;

/// Timeout for the last process to release the disk.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Moves the calling thread to a mount namespace of its own.
///
/// # Panics
/// Without the permission to do so.
pub(crate) fn enter_private_mount_namespace() {
    let result = unshare(CloneFlags::CLONE_NEWNS).and_then(|()| {
        // Make all mounts private, so that new ones do not propagate back to the host.
        let none: Option<&str> = None;
        let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(none, "/", none, flags, none)
    });
    result.unwrap_or_else(|error| {
        panic!("a mount namespace of its own needs root (CAP_SYS_ADMIN): {error}")
    });
}

/// When the power is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CutTrigger {
    /// This many further calls that change or sync something succeed. The power is cut at the next one.
    AfterCalls(u64),
    /// Waits for a call that creates, removes or renames a file with this suffix, and cuts the power this many calls
    /// later. With 0, the power is cut at that call itself.
    AfterNameChange(&'static str, u64),
}

impl CutTrigger {
    /// Counts one call, and returns whether the power is cut at it. `changed_name` is the file name that the call
    /// changes.
    fn advance_and_check(&mut self, changed_name: Option<&OsStr>) -> bool {
        let has_suffix = |suffix: &str| {
            let changed_name = changed_name.map(OsStr::as_encoded_bytes);
            changed_name.is_some_and(|changed_name| changed_name.ends_with(suffix.as_bytes()))
        };
        match self {
            Self::AfterCalls(0) => return true,
            Self::AfterCalls(calls) => *calls -= 1,
            // The name has appeared. From here on, only calls are counted.
            Self::AfterNameChange(suffix, calls) if has_suffix(suffix) => {
                let calls = *calls;
                *self = Self::AfterCalls(calls.saturating_sub(1));
                return calls == 0;
            }
            Self::AfterNameChange(..) => {}
        }
        false
    }
}

/// The disk and the state of its power supply, shared between the test and the FUSE thread.
struct DiskState {
    disk: Disk,
    /// The disk at the last power-on.
    disk_at_power_on: Disk,
    /// The disk after a power cut. While it is set, every call fails.
    surviving_disk: Option<Disk>,
    /// When the power will be cut, if a cut is armed.
    cut_trigger: Option<CutTrigger>,
    /// The number of calls so far that changed or synced something.
    calls: u64,
    rng: StdRng,
    /// While this is set, `fsync` calls block.
    is_hung: bool,
}

impl DiskState {
    /// The disk, or `EIO` after the power was cut.
    fn powered_disk(&self) -> Result<&Disk, Errno> {
        match self.surviving_disk {
            None => Ok(&self.disk),
            Some(_) => Err(Errno::EIO),
        }
    }

    /// Runs a call that changes something. `changed_name` is the file name that it creates, removes or renames, if any.
    /// If the power is cut at this call, the change is made but not synced.
    fn change<T>(
        &mut self,
        changed_name: Option<&OsStr>,
        change: impl FnOnce(&mut Disk) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        self.powered_disk()?;
        let is_cut = self.count_call_and_check_cut(changed_name);
        let result = change(&mut self.disk);
        if is_cut {
            self.cut();
            return Err(Errno::EIO);
        }
        result
    }

    /// Runs a call that syncs something. If the power is cut at this call, nothing is synced.
    fn sync(&mut self, sync: impl FnOnce(&mut Disk) -> Result<(), Errno>) -> Result<(), Errno> {
        self.powered_disk()?;
        if self.count_call_and_check_cut(None) {
            self.cut();
            return Err(Errno::EIO);
        }
        sync(&mut self.disk)
    }

    /// Counts a call that changes or syncs something, and returns whether the power is cut at it.
    fn count_call_and_check_cut(&mut self, changed_name: Option<&OsStr>) -> bool {
        self.calls += 1;
        self.cut_trigger
            .as_mut()
            .is_some_and(|cut_trigger| cut_trigger.advance_and_check(changed_name))
    }

    /// Decides which unsynced data survives. Does nothing if the power is already cut.
    fn cut(&mut self) {
        if self.surviving_disk.is_none() {
            self.surviving_disk = Some(self.disk.after_cut(&mut self.rng));
            self.cut_trigger = None;
        }
    }
}

/// A mounted disk whose power can be cut. Dropping it unmounts it.
pub struct PowerFs {
    state: Arc<Mutex<DiskState>>,
    fuse_session: Option<BackgroundSession>,
    folder: TempDir,
}

impl PowerFs {
    /// Mounts an empty disk. `seed` decides what survives power cuts.
    ///
    /// The calling thread moves to its own mount namespace. Only it and the processes that it starts later see the
    /// disk, so even a killed test leaves no mount behind.
    ///
    /// # Panics
    /// If mounting is not possible.
    pub fn new(seed: u64) -> Self {
        enter_private_mount_namespace();
        let disk = Disk::new();
        let state = DiskState {
            disk_at_power_on: disk.clone(),
            disk,
            surviving_disk: None,
            cut_trigger: None,
            calls: 0,
            rng: StdRng::seed_from_u64(seed),
            is_hung: false,
        };
        let mut power_fs = Self {
            state: Arc::new(Mutex::new(state)),
            fuse_session: None,
            folder: tempfile::tempdir().unwrap(),
        };
        power_fs.mount();
        power_fs
    }

    fn mount(&mut self) {
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("power".to_owned()),
            MountOption::DefaultPermissions,
        ];
        let adapter = fuse::Adapter::new(Arc::clone(&self.state));
        let fuse_session = fuser::spawn_mount(adapter, self.folder.path(), &config);
        self.fuse_session = Some(fuse_session.unwrap_or_else(|error| {
            panic!("FUSE cannot be mounted; it needs /dev/fuse (modprobe fuse) and root: {error}")
        }));
    }

    fn lock_state(&self) -> MutexGuard<'_, DiskState> {
        self.state.lock().unwrap()
    }

    /// The disk's mount point.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The number of calls so far that changed or synced something.
    pub fn calls(&self) -> u64 {
        self.lock_state().calls
    }

    /// Sets when the power will be cut.
    pub fn arm(&self, cut_trigger: CutTrigger) {
        self.lock_state().cut_trigger = Some(cut_trigger);
    }

    /// Blocks all syncs, and the calls queued behind them, until the returned guard is dropped. Drop it before the
    /// servers on the disk: a blocked process cannot even be killed.
    #[must_use]
    pub fn hang(&self) -> Hang {
        self.lock_state().is_hung = true;
        Hang(Arc::clone(&self.state))
    }

    /// Whether the power is cut.
    pub fn is_cut(&self) -> bool {
        self.lock_state().surviving_disk.is_some()
    }

    /// Cuts the power now, if it is not cut yet. Every call fails from then on.
    pub fn cut(&self) {
        self.lock_state().cut();
    }

    /// Restores the power, with the data that survived the cut. The processes that used the disk must have exited.
    ///
    /// # Panics
    /// If the power was not cut, or a process still uses the disk.
    pub fn power_on(&mut self) {
        // Unmount the disk and mount it again, so that the kernel drops its caches of the old content.
        let began = Instant::now();
        while let Err(error) = umount(self.path()) {
            assert!(
                began.elapsed() < RELEASE_TIMEOUT,
                "the disk is in use: {error}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }

        let session_result = self.fuse_session.take().map(BackgroundSession::join);
        match session_result {
            // An aborted connection is no error: the kernel also reports a normal unmount this way.
            Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Some(result) => result.unwrap(),
            None => {}
        }

        {
            let mut state = self.lock_state();
            state.disk = state.surviving_disk.take().expect("the power was not cut");
            state.disk_at_power_on = state.disk.clone();
            state.cut_trigger = None;
        }
        self.mount();
    }

    /// Copies the disk's content at the last power-on to `folder` on the host, for inspection.
    ///
    /// # Errors
    /// If writing to the host's disk fails.
    pub fn save(&self, folder: &Path) -> io::Result<()> {
        let disk_at_power_on = self.lock_state().disk_at_power_on.clone();
        disk_at_power_on.save(disk::ROOT, folder)
    }
}

/// A guard. Syncs on the disk block until the guard is dropped.
pub struct Hang(Arc<Mutex<DiskState>>);

impl Drop for Hang {
    fn drop(&mut self) {
        let state = self.0.lock();
        state.unwrap_or_else(PoisonError::into_inner).is_hung = false;
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        // Unmount lazily, because processes may still have open files. An error is ignored: the disk is not mounted if
        // the test failed during `power_on`.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
