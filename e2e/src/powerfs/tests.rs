use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{ErrorKind, Write},
    os::unix::fs::{FileExt, OpenOptionsExt},
};

use nix::libc;
use rand::Rng;
use rustix::fs::{FallocateFlags, FlockOperation, OFlags, fallocate, fcntl_lock, statvfs};

use super::{
    disk::{DirEntry, Disk, ROOT},
    *,
};

/// The number of power cuts tried on one state.
const CUTS_PER_DISK: u64 = 200;
/// The unit that the disk writes atomically, in bytes.
const SECTOR: usize = 512;

fn dir_entry(folder: u64, name: &str) -> DirEntry {
    DirEntry::new(folder, OsStr::new(name))
}

fn create_file(disk: &mut Disk, folder: u64, name: &str) -> u64 {
    let is_folder = false;
    disk.create(dir_entry(folder, name), 0o600, is_folder)
        .unwrap()
}

fn create_folder(disk: &mut Disk, name: &str) -> u64 {
    let is_folder = true;
    disk.create(dir_entry(ROOT, name), 0o700, is_folder)
        .unwrap()
}

fn write(disk: &mut Disk, inode: u64, offset: u64, data: &[u8]) {
    let end = offset + data.len() as u64;
    let written = disk.edit(inode, end, |file| file.write(offset, data));
    written.unwrap();
}

fn has_name(disk: &Disk, folder: u64, name: &str) -> bool {
    disk.find(&dir_entry(folder, name)).is_ok()
}

fn content(disk: &Disk, inode: u64) -> Vec<u8> {
    disk.file(inode).unwrap().read(0, usize::MAX)
}

/// Cuts the power with many seeds. Returns the set of distinct results of `observe` on the surviving disks.
fn outcomes_of_cuts<T: Ord>(disk: &Disk, observe: impl Fn(&Disk) -> T) -> BTreeSet<T> {
    let cut = |seed| disk.after_cut(&mut StdRng::seed_from_u64(seed));
    (0..CUTS_PER_DISK).map(|seed| observe(&cut(seed))).collect()
}

/// A disk with the synced file `a`, which contains `data`. Returns the disk and the file's inode number.
fn disk_with_synced_file(data: &[u8]) -> (Disk, u64) {
    let mut disk = Disk::new();
    let file = create_file(&mut disk, ROOT, "a");
    write(&mut disk, file, 0, data);
    disk.sync_file(file).unwrap();
    disk.sync_folder(ROOT).unwrap();
    (disk, file)
}

#[test]
fn cut_keeps_synced_and_any_unsynced_sectors() {
    // Three synced sectors are full of 1s. The last two are overwritten with 2s, without a sync.
    let (mut disk, file) = disk_with_synced_file(&[1; 3 * SECTOR]);
    write(&mut disk, file, SECTOR as u64, &[2; 2 * SECTOR]);
    let outcomes = outcomes_of_cuts(&disk, |after_cut| {
        let data = content(after_cut, file);
        assert_eq!(data.len(), 3 * SECTOR);
        assert!(data[..SECTOR].iter().all(|byte| *byte == 1));
        for sector in data.chunks(SECTOR) {
            assert!(
                sector.iter().all(|byte| *byte == sector[0]),
                "a torn sector"
            );
        }
        (data[SECTOR], data[2 * SECTOR])
    });
    // Each of the two sectors is old or new, independently of the other.
    assert_eq!(outcomes, [(1, 1), (1, 2), (2, 1), (2, 2)].into());

    // After a sync, every cut keeps both new sectors.
    disk.sync_file(file).unwrap();
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file));
    assert_eq!(outcomes.len(), 1, "what is synced is not touched");
    assert_eq!(outcomes.first().unwrap()[SECTOR..], [2; 2 * SECTOR]);
}

#[test]
fn cut_may_keep_earlier_write_of_sector() {
    // A synced sector of 1s is overwritten twice without a sync. Any of the three versions may survive.
    let (mut disk, file) = disk_with_synced_file(&[1; SECTOR]);
    write(&mut disk, file, 0, &[2; SECTOR]);
    write(&mut disk, file, 0, &[3; SECTOR]);
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file)[0]);
    assert_eq!(outcomes, [1, 2, 3].into());
}

#[test]
fn cut_may_keep_any_intermediate_length() {
    // The synced length is 100. Without a sync, the file grows to 20,100 bytes and is then truncated to 50.
    let (mut disk, file) = disk_with_synced_file(&[1; 100]);
    write(&mut disk, file, 100, &[1; 20_000]);
    disk.edit(file, 0, |file| file.set_len(50)).unwrap();
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file).len());
    assert!(
        outcomes.contains(&100) && outcomes.contains(&50),
        "{outcomes:?}"
    );
    // Some cuts keep at least a page of the growth, but none more than was written.
    assert!(outcomes.iter().any(|length| *length > 4096), "{outcomes:?}");
    assert!(
        outcomes.iter().all(|length| *length <= 20_100),
        "{outcomes:?}"
    );
}

#[test]
fn names_become_durable_in_order_by_folder_sync() {
    let mut disk = Disk::new();
    // Syncing the files does not make their names durable.
    for name in ["a", "b"] {
        let file = create_file(&mut disk, ROOT, name);
        disk.sync_file(file).unwrap();
    }
    let has_a_and_b = |after_cut: &Disk| {
        (
            has_name(after_cut, ROOT, "a"),
            has_name(after_cut, ROOT, "b"),
        )
    };
    // `b` was created after `a`, so it never survives without `a`.
    let outcomes = outcomes_of_cuts(&disk, has_a_and_b);
    assert_eq!(
        outcomes,
        [(false, false), (true, false), (true, true)].into()
    );

    // Syncing the folder makes both names durable.
    disk.sync_folder(ROOT).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, has_a_and_b), [(true, true)].into());

    // A cut may undo an unsynced removal.
    let expects_folder = false;
    disk.remove(dir_entry(ROOT, "a"), expects_folder).unwrap();
    assert_eq!(
        outcomes_of_cuts(&disk, has_a_and_b),
        [(false, true), (true, true)].into()
    );
}

#[test]
fn folders_lose_changes_independently() {
    let mut disk = Disk::new();
    let first = create_folder(&mut disk, "1");
    let second = create_folder(&mut disk, "2");
    disk.sync_folder(ROOT).unwrap();
    create_file(&mut disk, first, "a");
    create_file(&mut disk, second, "b");
    let has_a_and_b = |after_cut: &Disk| {
        (
            has_name(after_cut, first, "a"),
            has_name(after_cut, second, "b"),
        )
    };
    // Each name may be lost or kept, so all four combinations occur.
    assert_eq!(outcomes_of_cuts(&disk, has_a_and_b).len(), 4);
    // Syncing the second folder makes only `b` durable.
    disk.sync_folder(second).unwrap();
    assert_eq!(
        outcomes_of_cuts(&disk, has_a_and_b),
        [(false, true), (true, true)].into()
    );
}

#[test]
fn rename_is_atomic_across_cut() {
    let (mut disk, _) = disk_with_synced_file(b"new");
    let old_file = create_file(&mut disk, ROOT, "b");
    disk.sync_folder(ROOT).unwrap();
    // Rename `a` over `b`. After a cut, `b` is replaced exactly if `a` is gone.
    let replace = true;
    disk.rename(dir_entry(ROOT, "a"), dir_entry(ROOT, "b"), replace)
        .unwrap();
    let is_replaced = |after_cut: &Disk| {
        let replaced = after_cut.find(&dir_entry(ROOT, "b")).unwrap() != old_file;
        assert_eq!(replaced, !has_name(after_cut, ROOT, "a"));
        replaced
    };
    // A cut may keep or undo the rename, until the folder is synced.
    assert_eq!(outcomes_of_cuts(&disk, is_replaced).len(), 2);
    disk.sync_folder(ROOT).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, is_replaced), [true].into());
}

#[test]
fn move_between_folders_is_atomic_across_cut() {
    let (mut disk, _) = disk_with_synced_file(b"x");
    let destination = create_folder(&mut disk, "to");
    disk.sync_folder(ROOT).unwrap();
    // An unsynced change in the source folder precedes the move.
    create_file(&mut disk, ROOT, "before");
    // Move `a` into the other folder. After a cut, exactly one of the two names exists.
    let replace = true;
    disk.rename(dir_entry(ROOT, "a"), dir_entry(destination, "b"), replace)
        .unwrap();
    let is_moved = |after_cut: &Disk| {
        assert!(has_name(after_cut, ROOT, "a") != has_name(after_cut, destination, "b"));
        has_name(after_cut, destination, "b")
    };
    // A cut may keep or undo the move, until the destination is synced.
    assert_eq!(outcomes_of_cuts(&disk, is_moved).len(), 2);
    disk.sync_folder(destination).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, is_moved), [true].into());
    // That sync also makes the earlier change in the source folder durable.
    let before = outcomes_of_cuts(&disk, |after_cut| has_name(after_cut, ROOT, "before"));
    assert_eq!(before, [true].into(), "it came before");
}

#[test]
fn cut_drops_nodes_without_name() {
    let mut disk = Disk::new();
    let folder = create_folder(&mut disk, "folder");
    create_file(&mut disk, folder, "a");
    // The new folder is synced, but its name in the root is not. If a cut loses that name, the folder is gone too.
    disk.sync_folder(folder).unwrap();
    let outcomes = outcomes_of_cuts(&disk, |after_cut| {
        assert_eq!(
            has_name(after_cut, ROOT, "folder"),
            after_cut.folder(folder).is_ok()
        );
        after_cut.folder(folder).is_ok() && has_name(after_cut, folder, "a")
    });
    assert_eq!(outcomes, [false, true].into());
}

#[test]
fn random_edits_match_model() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut disk = Disk::new();
    let file = create_file(&mut disk, ROOT, "a");
    // The model is a plain vector that receives the same random operations as the file.
    let mut model: Vec<u8> = Vec::new();

    for _ in 0..4000 {
        let from = rng.random_range(0..30_000);
        let length = rng.random_range(0..9_000);
        let to = from + length;
        match rng.random_range(0..8) {
            // Truncate or extend the file.
            0 => {
                disk.edit(file, 0, |file| file.set_len(to as u64)).unwrap();
                model.resize(to, 0);
            }
            // Fill a range with zeros.
            1 => {
                let range = from as u64..to as u64;
                disk.edit(file, 0, |file| file.zero(range)).unwrap();
                let from = from.min(model.len());
                let to = to.min(model.len());
                model[from..to].fill(0);
            }
            2 => disk.sync_file(file).unwrap(),
            // Read a range, which may reach beyond the end.
            3 => {
                let read = disk.file(file).unwrap().read(from as u64, length);
                let from = from.min(model.len());
                let to = to.min(model.len());
                assert!(read == model[from..to]);
            }
            // Write a range. A third of the writes are zeros, which the file may store as holes.
            _ => {
                let byte = rng.random_range(0..3);
                write(&mut disk, file, from as u64, &vec![byte; length]);
                model.resize(model.len().max(to), 0);
                model[from..to].fill(byte);
            }
        }

        assert!(content(&disk, file) == model);
        // Sometimes sync everything and cut the power, which must lose nothing.
        if rng.random_range(0..20) == 0 {
            disk.sync_file(file).unwrap();
            disk.sync_folder(ROOT).unwrap();
            let after_cut = disk.after_cut(&mut rng);
            assert!(content(&after_cut, file) == model);
            disk = after_cut;
        }
    }
}

fn sync_folder(folder: &Path) {
    File::open(folder).unwrap().sync_all().unwrap();
}

#[test]
fn mount_shows_synced_data_after_cut() {
    let seed = 1;
    let mut power_fs = PowerFs::new(seed);
    // Create a folder and a file. Sync the file's content and both directory entries.
    let folder = power_fs.path().join("kept");
    fs::create_dir(&folder).unwrap();
    sync_folder(power_fs.path());
    let mut file = File::create(folder.join("file")).unwrap();
    file.write_all(&[7; 10_000]).unwrap();
    file.sync_all().unwrap();
    sync_folder(&folder);
    drop(file);

    // In each round, sync a new file but not its folder, and cut the power. The new file is complete or missing.
    let mut lost_names = 0;
    for _ in 0..20 {
        let new_file = folder.join("new");
        fs::write(&new_file, [8; 5000]).unwrap();
        File::open(&new_file).unwrap().sync_all().unwrap();
        power_fs.cut();
        assert!(fs::write(folder.join("later"), "").is_err(), "no power");
        power_fs.power_on();
        assert_eq!(fs::read(folder.join("file")).unwrap(), [7; 10_000]);
        match fs::read(&new_file) {
            Ok(data) => assert_eq!(data, [8; 5000]),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::NotFound);
                lost_names += 1;
            }
        }
        let _ = fs::remove_file(&new_file);
        sync_folder(&folder);
    }

    // Some cuts, but not all, have lost the new file's directory entry.
    assert!((1..20).contains(&lost_names), "{lost_names} of 20");

    // `save` copies the disk to the host, as it was when the power last came back.
    let copy = tempfile::tempdir().unwrap();
    power_fs.save(copy.path()).unwrap();
    assert_eq!(
        fs::read(copy.path().join("kept/file")).unwrap(),
        [7; 10_000]
    );
}

#[test]
fn armed_cut_fails_the_chosen_call() {
    let seed = 2;
    let mut power_fs = PowerFs::new(seed);
    let path = power_fs.path().join("a.log");
    // Cut at the second call after the file is created: the write succeeds, and the sync fails.
    power_fs.arm(CutTrigger::AfterNameChange(".log", 2));
    let file = File::create(&path).unwrap();
    file.write_all_at(b"x", 0).unwrap();
    assert!(!power_fs.is_cut());
    assert!(file.sync_all().is_err(), "the sync has not ended");
    assert!(power_fs.is_cut());
    drop(file);
    power_fs.power_on();

    // Cut at the very next call.
    power_fs.arm(CutTrigger::AfterCalls(0));
    assert!(File::create(&path).is_err());
    assert!(power_fs.is_cut());
}

/// Covers the calls that RocksDB and the write-ahead log make besides reads and writes.
#[test]
fn mount_supports_direct_io_fallocate_and_locks() {
    let seed = 3;
    let power_fs = PowerFs::new(seed);
    let path = power_fs.path().join("direct");
    let o_direct = OFlags::DIRECT.bits() as i32;
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true);
    let file = options.custom_flags(o_direct).open(&path).unwrap();
    // Direct I/O needs an aligned buffer.
    let buffer = vec![5u8; 3 * 4096];
    let aligned_start = buffer.as_ptr().align_offset(4096);
    file.write_all_at(&buffer[aligned_start..aligned_start + 8192], 0)
        .unwrap();
    file.set_len(5000).unwrap();
    file.sync_data().unwrap();
    assert_eq!(fs::read(&path).unwrap(), [5; 5000]);

    // Preallocation with KEEP_SIZE does not change the length. Without it, the file grows with zeros.
    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 1 << 20).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 5000);
    fallocate(&file, FallocateFlags::empty(), 0, 6000).unwrap();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, 0, 4096).unwrap();
    let data = fs::read(&path).unwrap();
    // (length, last byte of the punched hole, first byte after the hole, first byte of the extension)
    assert_eq!(
        (data.len(), data[4095], data[4096], data[5000]),
        (6000, 0, 5, 0)
    );

    // An exclusive and a shared lock exclude each other, in both orders.
    let read_only_file = File::open(&path).unwrap();
    file.try_lock().unwrap();
    assert!(read_only_file.try_lock_shared().is_err());
    file.unlock().unwrap();
    read_only_file.try_lock_shared().unwrap();
    assert!(file.try_lock().is_err());
    read_only_file.unlock().unwrap();
    // As on NFS, a file that is open only for reading cannot get an exclusive lock.
    let refused = io::Error::from(read_only_file.try_lock().unwrap_err());
    assert_eq!(refused.raw_os_error(), Some(libc::EBADF));
    file.try_lock().unwrap();
    // `fcntl` locks are independent of the `flock` lock that is held.
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();

    // The free space is plausible.
    let space = statvfs(power_fs.path()).unwrap();
    assert!(space.f_bavail > 0 && space.f_bavail <= space.f_blocks);

    // A large folder is listed completely, although the kernel reads it in several pieces.
    let large_folder = power_fs.path().join("many");
    fs::create_dir(&large_folder).unwrap();
    for number in 0..2000 {
        File::create(large_folder.join(format!("a name of some length {number}"))).unwrap();
    }
    assert_eq!(fs::read_dir(&large_folder).unwrap().count(), 2000);
    fs::remove_dir_all(&large_folder).unwrap();
    assert!(!large_folder.exists());
}
