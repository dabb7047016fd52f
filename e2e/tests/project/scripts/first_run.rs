//! `make server`, `make demo-down` and the wording check, with stand-ins for cargo and for a conda client.

use e2e::{etcdctl::assert_success, process::copy, root};

use super::Checkout;

/// Like micromamba, it exits 0 after an interruption. `$DOES` is what happens after it has created the prefix.
const CONDA: &str = r#"
echo conda >> calls
trap 'exit 0' INT
mkdir -p "$5/lib"
eval "${DOES-touch $5/lib/librocksdb.so}""#;

/// It notes the folder of the RocksDB that it would link.
const CARGO: &str = r#"
echo "${ROCKSDB_LIB_DIR#$PWD/.cache/cairn/}" >> calls
mkdir -p "$CARGO_TARGET_DIR/quick" && touch "$CARGO_TARGET_DIR/quick/cairn""#;

const INSTALLED: &str = "target/conda/rocksdb/lib";
const COMPILED: &str = "rocksdb-1+2";

/// A checkout with the Makefile, and with a compiled RocksDB in its cache.
fn checkout() -> Checkout {
    let checkout = Checkout::new();
    let makefile = checkout.0.path().join("Makefile");
    copy(&root().join("Makefile"), &makefile);
    checkout.stand_in(".ci/needs", "");
    checkout.stand_in("bin/micromamba", CONDA);
    checkout.stand_in("bin/cargo", CARGO);
    assert_success(checkout.run(&format!(
        r#"printf 'name = "librocksdb-sys"\nversion = "1+2"\n' > Cargo.lock
           mkdir -p .cache/cairn/{COMPILED} && touch .cache/cairn/{COMPILED}/librocksdb.a"#
    )));
    checkout
}

#[test]
fn conda_package_is_used_only_after_a_whole_installation() {
    let checkout = checkout();
    let interrupted = "DOES='touch $5/lib/librocksdb.so; kill -INT 0' setsid --wait make server";
    for (command, succeeds, expected) in [
        ("make server CONDA=", true, vec![COMPILED]),
        ("CONDA= make server", true, vec![COMPILED]),
        ("DOES=false make server", true, vec!["conda", COMPILED]),
        ("DOES=true make server", true, vec!["conda", COMPILED]),
        (interrupted, false, vec!["conda"]),
        ("CONDA=/opt make server", true, vec!["conda", INSTALLED]),
        ("make server", true, vec![INSTALLED]),
    ] {
        // A test that runs in the background inherits an ignored SIGINT, which no shell can trap.
        let outcome = checkout.run(&format!(
            r#"rm -f calls && HOME="$PWD" env --default-signal=INT {command}"#
        ));
        assert_eq!(outcome.code == 0, succeeds, "{command}: {outcome:?}");
        let calls = assert_success(checkout.run("cat calls"));
        assert_eq!(calls.lines().collect::<Vec<_>>(), expected, "{command}");
    }
}

#[test]
fn compile_jobs_leave_memory_for_other_programs() {
    let checkout = checkout();
    checkout.stand_in("bin/nproc", "echo 8");
    checkout.stand_in(
        "bin/jobs-of-make",
        "make -s --eval 'jobs: ; @printenv CARGO_BUILD_JOBS' jobs",
    );
    for (kilobytes, jobs) in [
        (2_000_000, "1"),
        (4_000_000, "1"),
        (6_000_000, "2"),
        (64_000_000, "8"),
    ] {
        let printed = assert_success(checkout.run(&format!(
            r#"echo MemTotal: {kilobytes} kB > meminfo
               HOME="$PWD" unshare --mount sh -ec 'mount --bind meminfo /proc/meminfo && jobs-of-make'"#
        )));
        assert_eq!(printed.trim(), jobs, "{kilobytes}");
    }
}

#[test]
fn demo_down_fails_while_a_kubernetes_of_another_cache_runs() {
    let checkout = checkout();
    checkout.stand_in("bin/k8s", "touch began && sleep 600");
    checkout.stand_in(
        "bin/start",
        "bin/k8s supervise --dir run --lock lock &
         until [ -e began ]; do sleep 0.1; done",
    );
    // In a namespace, no other Kubernetes is visible, and the stand-in ends with the shell.
    let run = |script: &str| {
        checkout.run(&format!(
            r#"HOME="$PWD" unshare --pid --fork --mount-proc sh -ec '{script}'"#
        ))
    };
    assert_success(run("make demo-down"));

    let outcome = run("start && make demo-down");
    assert!(
        outcome.code != 0 && outcome.errors.contains("sudo kill "),
        "{outcome:?}"
    );
}

#[test]
fn wording_is_checked_outside_of_a_clone() {
    let checkout = Checkout::new();
    assert_success(checkout.run("rm -rf .git && .ci/words"));
    let outcome = checkout.run("printf 'a%s' new > README.md && .ci/words");
    assert_eq!(outcome.code, 1, "{outcome:?}");
}
