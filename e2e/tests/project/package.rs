//! The Debian package, as dpkg installs, upgrades and purges it. `e2e/install/package.sh` has the steps.

use std::process::Command;

use e2e::{programs_folder, root};

#[test]
fn installed_package_serves_and_keeps_data() {
    let folder = tempfile::tempdir().unwrap();
    // In a PID namespace, the server that the script starts is killed when the script exits, even if it fails.
    let output = Command::new("unshare")
        .args([
            "--mount",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
        ])
        .arg(root().join("e2e/install/package.sh"))
        .arg(programs_folder())
        .arg(folder.path())
        .output()
        .unwrap();

    let trace = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{trace}");
}
