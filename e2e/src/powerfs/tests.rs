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
const SEEDS: u64 = 200;

fn dir_entry(folder: u64, name: &str) -> DirEntry {
    DirEntry::new(folder, OsStr::new(name))
}

fn create_file(disk: &mut Disk, folder: u64, name: &str) -> u64 {
    disk.create(dir_entry(folder, name), 0o600, false).unwrap()
}

fn create_folder(disk: &mut Disk, name: &str) -> u64 {
    disk.create(dir_entry(ROOT, name), 0o700, true).unwrap()
}

fn write(disk: &mut Disk, file: u64, offset: u64, data: &[u8]) {
    let end = offset + data.len() as u64;
    let written = disk.edit(file, end, |file| file.write(offset, data));
    written.unwrap();
}

fn has_name(disk: &Disk, folder: u64, name: &str) -> bool {
    disk.find(&dir_entry(folder, name)).is_ok()
}

fn content(disk: &Disk, file: u64) -> Vec<u8> {
    disk.file(file).unwrap().read(0, usize::MAX)
}

/// Collects the results of `look` on the disks after many power cuts.
fn outcomes_of_cuts<T: Ord>(disk: &Disk, observe: impl Fn(&Disk) -> T) -> BTreeSet<T> {
    let cut = |seed| disk.after_cut(&mut StdRng::seed_from_u64(seed));
    (0..SEEDS).map(|seed| observe(&cut(seed))).collect()
}

/// A disk with a durable file of `data`.
fn with_file(data: &[u8]) -> (Disk, u64) {
    let mut disk = Disk::new();
    let file = create_file(&mut disk, ROOT, "a");
    write(&mut disk, file, 0, data);
    disk.sync_file(file).unwrap();
    disk.sync_folder(ROOT).unwrap();
    (disk, file)
}

#[test]
fn cut_keeps_synced_and_any_unsynced_sectors() {
    let (mut disk, file) = with_file(&[1; 1536]);
    write(&mut disk, file, 512, &[2; 1024]);
    let outcomes = outcomes_of_cuts(&disk, |after_cut| {
        let data = content(after_cut, file);
        assert_eq!(data.len(), 1536);
        assert!(data[..512].iter().all(|byte| *byte == 1));
        for sector in data.chunks(512) {
            assert!(
                sector.iter().all(|byte| *byte == sector[0]),
                "a torn sector"
            );
        }
        (data[512], data[1024])
    });
    assert_eq!(outcomes, [(1, 1), (1, 2), (2, 1), (2, 2)].into());

    disk.sync_file(file).unwrap();
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file));
    assert_eq!(outcomes.len(), 1, "what is synced is not touched");
    assert_eq!(outcomes.first().unwrap()[512..], [2; 1024]);
}

#[test]
fn cut_may_keep_earlier_write_of_sector() {
    let (mut disk, file) = with_file(&[1; 512]);
    write(&mut disk, file, 0, &[2; 512]);
    write(&mut disk, file, 0, &[3; 512]);
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file)[0]);
    assert_eq!(outcomes, [1, 2, 3].into());
}

#[test]
fn cut_may_keep_any_intermediate_length() {
    let (mut disk, file) = with_file(&[1; 100]);
    write(&mut disk, file, 100, &[1; 20_000]);
    disk.edit(file, 0, |file| file.set_len(50)).unwrap();
    let outcomes = outcomes_of_cuts(&disk, |after_cut| content(after_cut, file).len());
    assert!(
        outcomes.contains(&100) && outcomes.contains(&50),
        "{outcomes:?}"
    );
    assert!(outcomes.iter().any(|length| *length > 4096), "{outcomes:?}");
    assert!(
        outcomes.iter().all(|length| *length <= 20_100),
        "{outcomes:?}"
    );
}

#[test]
fn names_become_durable_in_order_by_folder_sync() {
    let mut disk = Disk::new();
    for name in ["a", "b"] {
        let file = create_file(&mut disk, ROOT, name);
        disk.sync_file(file).unwrap();
    }
    let observe = |after_cut: &Disk| {
        (
            has_name(after_cut, ROOT, "a"),
            has_name(after_cut, ROOT, "b"),
        )
    };
    let outcomes = outcomes_of_cuts(&disk, observe);
    assert_eq!(
        outcomes,
        [(false, false), (true, false), (true, true)].into()
    );
    disk.sync_folder(ROOT).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, observe), [(true, true)].into());
    disk.remove(dir_entry(ROOT, "a"), false).unwrap();
    assert_eq!(
        outcomes_of_cuts(&disk, observe),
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
    let observe = |after_cut: &Disk| {
        (
            has_name(after_cut, first, "a"),
            has_name(after_cut, second, "b"),
        )
    };
    assert_eq!(outcomes_of_cuts(&disk, observe).len(), 4);
    disk.sync_folder(second).unwrap();
    assert_eq!(
        outcomes_of_cuts(&disk, observe),
        [(false, true), (true, true)].into()
    );
}

#[test]
fn rename_is_atomic_across_cut() {
    let (mut disk, _) = with_file(b"new");
    let old = create_file(&mut disk, ROOT, "b");
    disk.sync_folder(ROOT).unwrap();
    disk.rename(dir_entry(ROOT, "a"), dir_entry(ROOT, "b"), true)
        .unwrap();
    let observe = |after_cut: &Disk| {
        let replaced = after_cut.find(&dir_entry(ROOT, "b")).unwrap() != old;
        assert_eq!(replaced, !has_name(after_cut, ROOT, "a"));
        replaced
    };
    assert_eq!(outcomes_of_cuts(&disk, observe).len(), 2);
    disk.sync_folder(ROOT).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, observe), [true].into());
}

#[test]
fn move_between_folders_is_atomic_across_cut() {
    let (mut disk, _) = with_file(b"x");
    let to = create_folder(&mut disk, "to");
    disk.sync_folder(ROOT).unwrap();
    create_file(&mut disk, ROOT, "before");
    disk.rename(dir_entry(ROOT, "a"), dir_entry(to, "b"), true)
        .unwrap();
    let observe = |after_cut: &Disk| {
        assert!(has_name(after_cut, ROOT, "a") != has_name(after_cut, to, "b"));
        has_name(after_cut, to, "b")
    };
    assert_eq!(outcomes_of_cuts(&disk, observe).len(), 2);
    disk.sync_folder(to).unwrap();
    assert_eq!(outcomes_of_cuts(&disk, observe), [true].into());
    let before = outcomes_of_cuts(&disk, |after_cut| has_name(after_cut, ROOT, "before"));
    assert_eq!(before, [true].into(), "it came before");
}

#[test]
fn cut_drops_nodes_without_name() {
    let mut disk = Disk::new();
    let folder = create_folder(&mut disk, "folder");
    create_file(&mut disk, folder, "a");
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
    let mut model: Vec<u8> = Vec::new();

    for _ in 0..4000 {
        let from = rng.random_range(0..30_000);
        let length = rng.random_range(0..9_000);
        let to = from + length;
        match rng.random_range(0..8) {
            0 => {
                disk.edit(file, 0, |file| file.set_len(to as u64)).unwrap();
                model.resize(to, 0);
            }
            1 => {
                let range = from as u64..to as u64;
                disk.edit(file, 0, |file| file.zero(range)).unwrap();
                let from = from.min(model.len());
                let to = to.min(model.len());
                model[from..to].fill(0);
            }
            2 => disk.sync_file(file).unwrap(),
            3 => {
                let read = disk.file(file).unwrap().read(from as u64, length);
                let from = from.min(model.len());
                let to = to.min(model.len());
                assert!(read == model[from..to]);
            }
            _ => {
                let byte = rng.random_range(0..3);
                write(&mut disk, file, from as u64, &vec![byte; length]);
                if length > 0 || model.len() < to {
                    model.resize(model.len().max(to), 0);
                }
                model[from..to].fill(byte);
            }
        }

        assert!(content(&disk, file) == model);
        if rng.random_range(0..20) == 0 {
            disk.sync_file(file).unwrap();
            disk.sync_folder(ROOT).unwrap();
            let after_cut = disk.after_cut(&mut rng);
            assert!(content(&after_cut, file) == model);
            disk = after_cut;
        }
    }
}

fn sync(folder: &Path) {
    File::open(folder).unwrap().sync_all().unwrap();
}

#[test]
fn mount_shows_synced_data_after_cut() {
    let mut power = PowerFs::new(1);
    let kept = power.path().join("kept");
    fs::create_dir(&kept).unwrap();
    sync(power.path());
    let mut file = File::create(kept.join("file")).unwrap();
    file.write_all(&[7; 10_000]).unwrap();
    file.sync_all().unwrap();
    sync(&kept);
    drop(file);

    let mut without_name = 0;
    for _ in 0..20 {
        let new = kept.join("new");
        fs::write(&new, [8; 5000]).unwrap();
        File::open(&new).unwrap().sync_all().unwrap();
        power.cut();
        assert!(fs::write(kept.join("later"), "").is_err(), "no power");
        power.power_on();
        assert_eq!(fs::read(kept.join("file")).unwrap(), [7; 10_000]);
        match fs::read(&new) {
            Ok(data) => assert_eq!(data, [8; 5000]),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::NotFound);
                without_name += 1;
            }
        }
        let _ = fs::remove_file(&new);
        sync(&kept);
    }

    assert!((1..20).contains(&without_name), "{without_name} of 20");
    let copy = tempfile::tempdir().unwrap();
    power.save(copy.path()).unwrap();
    assert_eq!(
        fs::read(copy.path().join("kept/file")).unwrap(),
        [7; 10_000]
    );
}

#[test]
fn armed_cut_fails_the_chosen_call() {
    let mut power = PowerFs::new(2);
    let path = power.path().join("a.log");
    power.arm(Moment::Name(".log", 2));
    let file = File::create(&path).unwrap();
    file.write_all_at(b"x", 0).unwrap();
    assert!(!power.is_cut());
    assert!(file.sync_all().is_err(), "the sync has not ended");
    assert!(power.is_cut());
    drop(file);
    power.power_on();

    power.arm(Moment::Calls(0));
    assert!(File::create(&path).is_err());
    assert!(power.is_cut());
}

/// Covers the calls that RocksDB and the log make besides reads and writes.
#[test]
fn mount_supports_direct_io_fallocate_and_locks() {
    let power = PowerFs::new(3);
    let path = power.path().join("direct");
    let direct = OFlags::DIRECT.bits() as i32;
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true);
    let file = options.custom_flags(direct).open(&path).unwrap();
    // Direct I/O needs an aligned buffer.
    let buffer = vec![5u8; 3 * 4096];
    let from = buffer.as_ptr().align_offset(4096);
    file.write_all_at(&buffer[from..from + 8192], 0).unwrap();
    file.set_len(5000).unwrap();
    file.sync_data().unwrap();
    assert_eq!(fs::read(&path).unwrap(), [5; 5000]);

    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 1 << 20).unwrap();
    assert_eq!(file.metadata().unwrap().len(), 5000);
    fallocate(&file, FallocateFlags::empty(), 0, 6000).unwrap();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, punch, 0, 4096).unwrap();
    let data = fs::read(&path).unwrap();
    assert_eq!(
        (data.len(), data[4095], data[4096], data[5000]),
        (6000, 0, 5, 0)
    );

    let other = File::open(&path).unwrap();
    file.try_lock().unwrap();
    assert!(other.try_lock_shared().is_err());
    file.unlock().unwrap();
    other.try_lock_shared().unwrap();
    assert!(file.try_lock().is_err());
    other.unlock().unwrap();
    // As on NFS: the file is open for reading only.
    let refused = io::Error::from(other.try_lock().unwrap_err());
    assert_eq!(refused.raw_os_error(), Some(libc::EBADF));
    file.try_lock().unwrap();
    fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    let space = statvfs(power.path()).unwrap();
    assert!(space.f_bavail > 0 && space.f_bavail <= space.f_blocks);

    let many = power.path().join("many");
    fs::create_dir(&many).unwrap();
    for number in 0..2000 {
        File::create(many.join(format!("a name of some length {number}"))).unwrap();
    }
    assert_eq!(fs::read_dir(&many).unwrap().count(), 2000);
    fs::remove_dir_all(&many).unwrap();
    assert!(!many.exists());
}
