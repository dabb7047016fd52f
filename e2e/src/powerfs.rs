//! A file system that simulates power cuts.
//!
//! kill -9 cannot reveal a missing sync, because the page cache outlives the process. So the server runs on this FUSE
//! file system, which separates synced from unsynced data. A seed decides what survives [`PowerFs::cut`]:
//!
//! - Each unsynced 512-byte sector of a file has its synced content, or that of any later write. The file has a length
//!   that it had since its sync, or one between two of those.
//! - A folder keeps a prefix of its unsynced changes of names. Syncing a file does not make its name durable.
//! - A file without a name is lost.
//!
//! `flock` works as on NFS: an exclusive lock on a file that is open for reading only is refused (EBADF).
//!
//! Linux file systems guarantee more: they order changes of names across the whole file system, and most make a new
//! file's name durable with its content. Data that survives here survives there.
//!
//! The seed decides what is lost, and [`Moment`] decides when. A multithreaded server makes its calls in a different
//! order each time, so a seed does not reproduce a cut exactly.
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
pub(crate) fn own_mounts() {
    let unshared = unshare(CloneFlags::CLONE_NEWNS).and_then(|()| {
        let none: Option<&str> = None;
        let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(none, "/", none, flags, none)
    });
    unshared.unwrap_or_else(|error| {
        panic!("a mount namespace of its own needs root (CAP_SYS_ADMIN): {error}")
    });
}

/// When the power is cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// At the call that follows this many further calls that change or sync something.
    Calls(u64),
    /// After the next change of a name with this suffix, at the call that follows this many further calls.
    Name(&'static str, u64),
}

impl Moment {
    /// Whether the power is cut with this call.
    fn is_due(&mut self, name: Option<&OsStr>) -> bool {
        let has_suffix = |suffix: &str| {
            let name = name.map(OsStr::as_encoded_bytes);
            name.is_some_and(|name| name.ends_with(suffix.as_bytes()))
        };
        match self {
            Self::Calls(0) => return true,
            Self::Calls(calls) => *calls -= 1,
            Self::Name(suffix, calls) if has_suffix(suffix) => {
                let calls = *calls;
                *self = Self::Calls(calls.saturating_sub(1));
                return calls == 0;
            }
            Self::Name(..) => {}
        }
        false
    }
}

/// The disk and its power.
struct Power {
    disk: Disk,
    /// The disk at the last power-on.
    at_power_on: Disk,
    /// The disk after a power cut. While it is set, every call fails.
    after_cut: Option<Disk>,
    moment: Option<Moment>,
    calls: u64,
    rng: StdRng,
    /// Calls that sync wait as long as this is set.
    is_hung: bool,
}

impl Power {
    /// The disk, as long as it has power.
    fn disk(&self) -> Result<&Disk, Errno> {
        match self.after_cut {
            None => Ok(&self.disk),
            Some(_) => Err(Errno::EIO),
        }
    }

    /// Runs a call that changes something. If the power is cut at this call, the change is made but not synced.
    fn change<T>(
        &mut self,
        name: Option<&OsStr>,
        change: impl FnOnce(&mut Disk) -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        self.disk()?;
        let is_cut = self.count_call(name);
        let result = change(&mut self.disk);
        if is_cut {
            self.cut();
            return Err(Errno::EIO);
        }
        result
    }

    /// Runs a call that syncs something. If the power is cut at this call, nothing is synced.
    fn sync(&mut self, sync: impl FnOnce(&mut Disk) -> Result<(), Errno>) -> Result<(), Errno> {
        self.disk()?;
        if self.count_call(None) {
            self.cut();
            return Err(Errno::EIO);
        }
        sync(&mut self.disk)
    }

    fn count_call(&mut self, name: Option<&OsStr>) -> bool {
        self.calls += 1;
        self.moment
            .as_mut()
            .is_some_and(|moment| moment.is_due(name))
    }

    fn cut(&mut self) {
        if self.after_cut.is_none() {
            self.after_cut = Some(self.disk.after_cut(&mut self.rng));
            self.moment = None;
        }
    }
}

/// A mounted disk whose power can be cut. Dropping it unmounts it.
pub struct PowerFs {
    power: Arc<Mutex<Power>>,
    session: Option<BackgroundSession>,
    folder: TempDir,
}

impl PowerFs {
    /// Mounts an empty disk. `seed` decides what survives power cuts.
    ///
    /// The calling thread moves to its own mount namespace. Only it and the processes that it starts later see the
    /// disk, so no mount remains however the test ends.
    ///
    /// # Panics
    /// If mounting is not possible.
    pub fn new(seed: u64) -> Self {
        own_mounts();
        let disk = Disk::new();
        let power = Power {
            at_power_on: disk.clone(),
            disk,
            after_cut: None,
            moment: None,
            calls: 0,
            rng: StdRng::seed_from_u64(seed),
            is_hung: false,
        };
        let mut power_fs = Self {
            power: Arc::new(Mutex::new(power)),
            session: None,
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
        let adapter = fuse::Adapter::new(Arc::clone(&self.power));
        let session = fuser::spawn_mount(adapter, self.folder.path(), &config);
        self.session = Some(session.unwrap_or_else(|error| {
            panic!("FUSE cannot be mounted; it needs /dev/fuse (modprobe fuse) and root: {error}")
        }));
    }

    fn power(&self) -> MutexGuard<'_, Power> {
        self.power.lock().unwrap()
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Calls so far that changed or synced something.
    pub fn calls(&self) -> u64 {
        self.power().calls
    }

    /// Sets when the power will be cut.
    pub fn arm(&self, moment: Moment) {
        self.power().moment = Some(moment);
    }

    /// Blocks all syncs, and the calls queued behind them, until the returned guard is dropped. Drop it before the
    /// servers on the disk: a blocked process cannot even be killed.
    #[must_use]
    pub fn hang(&self) -> Hang {
        self.power().is_hung = true;
        Hang(Arc::clone(&self.power))
    }

    /// Whether the power is cut.
    pub fn is_cut(&self) -> bool {
        self.power().after_cut.is_some()
    }

    /// Cuts the power now, if it is not cut yet. Every call fails from then on.
    pub fn cut(&self) {
        self.power().cut();
    }

    /// Restores the power, with the data that survived the cut. The processes that used the disk must have exited.
    ///
    /// # Panics
    /// If the power was not cut, or a process still uses the disk.
    pub fn power_on(&mut self) {
        let began = Instant::now();
        while let Err(error) = umount(self.path()) {
            assert!(
                began.elapsed() < RELEASE_TIMEOUT,
                "the disk is in use: {error}"
            );
            std::thread::sleep(Duration::from_millis(5));
        }

        let ended = self.session.take().map(BackgroundSession::join);
        match ended {
            // The kernel also reports an unmount this way.
            Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Some(ended) => ended.unwrap(),
            None => {}
        }

        {
            let mut power = self.power();
            power.disk = power.after_cut.take().expect("the power was not cut");
            power.at_power_on = power.disk.clone();
            power.moment = None;
        }
        self.mount();
    }

    /// Copies the disk's content at the last power-on to `folder` on the host, for inspection.
    ///
    /// # Errors
    /// If writing to the host's disk fails.
    pub fn save(&self, folder: &Path) -> io::Result<()> {
        let at_power_on = self.power().at_power_on.clone();
        at_power_on.save(disk::ROOT, folder)
    }
}

/// Keeps a disk hung until it is dropped.
pub struct Hang(Arc<Mutex<Power>>);

impl Drop for Hang {
    fn drop(&mut self) {
        let power = self.0.lock();
        power.unwrap_or_else(PoisonError::into_inner).is_hung = false;
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        // A lazy unmount: processes keep their open files, but no path leads there. It may be unmounted already if a
        // test failed in between.
        let _ = umount2(self.path(), MntFlags::MNT_DETACH);
    }
}
