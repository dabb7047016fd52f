//! The restore of a snapshot on standard input, which `kubectl cairn import` uploads.

use super::*;

#[test]
fn only_the_whole_snapshot_of_etcd_is_restored() {
    let folder = tempfile::tempdir().unwrap();
    let (_etcd, etcdctl) = start_single(Kind::Etcd, folder.path(), &[]);
    let saved_revision = put(&etcdctl, "key");
    let snapshot = folder.path().join("db.snapshot");
    assert_success(etcdctl.run(&["snapshot", "save", snapshot.to_str().unwrap()]));
    let sum = assert_success(
        Command::new("sha256sum")
            .arg(&snapshot)
            .output()
            .unwrap()
            .into(),
    );

    let restored = folder.path().join("restored");
    fs::create_dir(&restored).unwrap();
    let import = |file: &Path| {
        let mut command = Command::new(program(Kind::Cairn));
        command.args([
            "backup",
            "restore",
            "--stdin-sha256",
            &sum[..64],
            "--name=m",
            "--initial-cluster=m=http://127.0.0.1:2",
            "--data-dir",
        ]);
        command
            .arg(restored.join("data"))
            .stdin(fs::File::open(file).unwrap())
            .output()
            .unwrap()
    };

    // Without its last 32 bytes it is still a valid database.
    let bytes = fs::read(&snapshot).unwrap();
    let truncated = folder.path().join("truncated");
    fs::write(&truncated, &bytes[..bytes.len() - 32]).unwrap();
    let refused = import(&truncated);
    assert!(
        !refused.status.success()
            && String::from_utf8_lossy(&refused.stderr).contains("was interrupted")
    );
    assert_eq!(fs::read_dir(&restored).unwrap().count(), 0);

    assert_success(import(&snapshot).into());
    let (_server, etcdctl) = start_single(Kind::Cairn, &restored, &[]);
    assert!(assert_success(etcdctl.run(&["get", "key"])).contains("key"));
    assert!(revision(&etcdctl, &[]) >= saved_revision + 1_000_000_000);
}
