//! The Debian package, as dpkg installs, upgrades and purges it. `e2e/install/package.sh` has the steps.

use std::process::Command;

use e2e::{programs, root};

#[test]
fn installed_package_serves_and_keeps_data() {
    let folder = tempfile::tempdir().unwrap();
    // With a PID namespace, the server ends with the script, also when that fails.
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
        .arg(programs())
        .arg(folder.path())
        .output()
        .unwrap();

    let trace = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{trace}");
}
