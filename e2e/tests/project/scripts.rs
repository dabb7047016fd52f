//! The scripts in `.ci` that can harm a machine, or claim a proof that does not exist.

mod deploy;
mod first_run;

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use e2e::{
    etcdctl::{Outcome, assert_success},
    process::copy,
    programs_folder, root,
};
use tempfile::TempDir;

/// A repository with the scripts, and with stand-ins for commands. apt's only prints its arguments.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Self(tempfile::tempdir().unwrap());
        copy(&root().join(".ci"), &checkout.0.path().join(".ci"));
        assert_success(checkout.run(
            "mkdir bin e2e a b && touch a/lib.rs b/lib.rs Cargo.toml
             echo go 1.26.0 > e2e/go.mod && echo bin > .gitignore
             git init -q && git config user.name test && git config user.email test@example.org",
        ));
        checkout.stand_in("bin/apt-get", r#"echo apt-get "$@""#);
        checkout
    }

    /// One with these shards, in which nothing is built.
    fn with_shards(shards: &str) -> Self {
        let checkout = Self::new();
        checkout.stand_in(".ci/shards", shards);
        checkout.stand_in(".ci/tools", "");
        checkout.stand_in("bin/make", "");
        checkout.stand_in("bin/cargo", "echo 'test result: ok. 0 passed; 0 failed'");
        assert_success(checkout.run("git add . && git commit -qm first"));
        checkout
    }

    fn stand_in(&self, path: &str, script: &str) {
        let path = self.0.path().join(path);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn run(&self, script: &str) -> Outcome {
        let folder = self.0.path();
        let path = format!("{}/bin:{}", folder.display(), env::var("PATH").unwrap());
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(folder).env_clear();
        shell.envs([("PATH", &*path), ("CARGO_FLAGS", "")]);
        shell.output().unwrap().into()
    }
}

/// The shards that have failed, according to the commands that the output of `.ci/full full` gives to repeat them.
fn failed_shards(outcome: &Outcome) -> Vec<&str> {
    let mut names: Vec<&str> = outcome
        .output
        .lines()
        .filter(|line| line.contains(" failed "))
        .filter_map(|line| line.split_once("make full SHARD=")?.1.split_once(" SEED="))
        .map(|(name, _)| name)
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

#[test]
fn only_missing_commands_are_installed_and_nothing_is_removed() {
    let checkout = Checkout::new();
    checkout.stand_in("bin/present", "");
    assert_eq!(
        assert_success(checkout.run(".ci/needs command=present:one")),
        ""
    );

    let output = assert_success(checkout.run(".ci/needs command=present:one command=absent:two"));
    assert!(
        output.ends_with(" --no-remove --no-install-recommends two\n"),
        "{output}"
    );
    checkout.stand_in("bin/apt-get", "exit 100");
    assert_eq!(checkout.run(".ci/needs command=absent:two").code, 1);
}

#[test]
fn installation_on_a_terminal_needs_consent() {
    let checkout = Checkout::new();
    for (answer, command, asks, installs) in [
        ("y\n", ".ci/needs command=absent", true, true),
        ("YES\n", ".ci/needs command=absent", true, true),
        ("n\n", ".ci/needs command=absent", true, false),
        ("n\n", ".ci/needs command=absent < /dev/null", true, false),
        ("y\n", ".ci/needs command=absent < /dev/null", true, true),
        ("\n", ".ci/needs command=absent > log 2>&1", true, false),
        ("", "YES=1 .ci/needs command=absent", false, true),
    ] {
        // `script` gives the command a terminal.
        let outcome = checkout.run(&format!(
            "printf '{answer}' | script --quiet --return --command '{command}' /dev/null"
        ));
        let observed = (
            outcome.output.contains("[y/N]"),
            outcome.output.contains("apt-get"),
            outcome.code == 0,
        );
        assert_eq!(observed, (asks, installs, installs), "{outcome:?}");
    }
}

#[test]
fn all_problems_are_named_before_any_installation() {
    let checkout = Checkout::new();
    checkout.stand_in("bin/node", "echo v18.19.0");
    checkout.stand_in("bin/go", "[ $2 != GOVERSION ] || echo go1.19.8");
    let outcome = checkout.run(
        "XDG_CACHE_HOME='/a b' .ci/needs command=absent node=22 go disk=9000000 memory=9000000",
    );
    assert_eq!((outcome.code, &*outcome.output), (1, ""));
    for problem in [
        "Node 18.19.0",
        "Go 1.19.8",
        "GB free",
        "MB of memory",
        "without spaces",
    ] {
        assert!(outcome.errors.contains(problem), "{outcome:?}");
    }
}

#[test]
fn shard_fails_if_its_command_fails_or_runs_no_test() {
    let checkout =
        Checkout::with_shards("shard empty marked; shard failing false; shard good true");
    let outcome = checkout.run(".ci/full full");
    assert_eq!(outcome.code, 1, "{outcome:?}");
    assert_eq!(failed_shards(&outcome), ["empty", "failing"]);
}

#[test]
fn failed_shard_prints_the_command_that_repeats_it() {
    let checkout = Checkout::with_shards("shard rare '[ $CAIRN_SEED != 7 ]'; shard sure true");
    assert_success(checkout.run("SEED=8 .ci/full soak"));
    let outcome = checkout.run("SEED=7 .ci/full soak");
    let end = "make soak SHARD=rare SEED=7\n1 of 2 shards passed";
    assert!(outcome.output.contains(end), "{outcome:?}");
}

#[test]
fn lanes_run_side_by_side_and_each_failure_counts() {
    let checkout = Checkout::with_shards(
        r#"lane_of() { echo $1; }
           meet() { touch bin/$name.began && timeout 60 sh -c 'until [ $(ls bin/*.began | wc -l) = 3 ]; do sleep 0.1; done'; }
           for lane in kubernetes servers computing; do shard $lane 'meet && touch bin/$name.ended && [ $name != $FAILING ]'; done
           shard alone '[ $(ls bin | grep -c ended) = 3 ] && [ $name != $FAILING ]'"#,
    );
    for lane in ["kubernetes", "servers", "computing", "alone"] {
        let run = format!("rm -f bin/*.began bin/*.ended; FAILING={lane} .ci/full full");
        let outcome = checkout.run(&run);
        assert_eq!(outcome.code, 1, "{outcome:?}");
        assert_eq!(failed_shards(&outcome), [lane]);
    }
}

#[test]
fn workers_of_a_lane_run_each_shard_once() {
    let checkout = Checkout::with_shards(
        r#"lane_of() { echo kubernetes; }
           meet() { echo $name >> bin/began && timeout 60 sh -c 'until [ $(wc -l < bin/began) -ge 3 ]; do sleep 0.1; done'; }
           for number in 1 2 3 4 5; do shard $number meet; done"#,
    );
    assert_eq!(checkout.run("AT_ONCE=0 .ci/full full").code, 2);

    let output = assert_success(checkout.run("AT_ONCE=3 .ci/full full"));
    assert!(output.contains("5 of 5 shards passed"), "{output}");
    let began = assert_success(checkout.run("sort bin/began | xargs"));
    assert_eq!(began, "1 2 3 4 5\n");
}

#[test]
fn tool_that_does_not_build_fails_only_its_shard() {
    let checkout =
        Checkout::with_shards("shard first true broken; shard second '[ -e bin/good ]' good");
    checkout.stand_in(".ci/tools", "[ $1 != broken ] && touch bin/$1");
    let outcome = checkout.run(".ci/full full");
    assert_eq!(outcome.code, 1, "{outcome:?}");
    assert_eq!(failed_shards(&outcome), ["first"]);
}

#[test]
#[ignore = "compiles: make full SHARD=install"]
fn checkouts_that_share_a_cache_build_and_lint_their_own_code() {
    let checkout = Checkout::new();
    copy(
        &root().join("Makefile"),
        &checkout.0.path().join("Makefile"),
    );
    let toolchain = Path::new(env!("CARGO")).parent().unwrap().display();
    let cargo = |folder: &str, arguments: &str| {
        checkout.run(&format!(
            r#"export HOME="$PWD" PATH="{toolchain}:$PATH"
               cd {folder} && eval "$(make -s env)" && cargo {arguments}"#
        ))
    };
    // Both are older than the first build.
    assert_success(checkout.run(
        r#"for folder in a b; do
               cp -r .ci Makefile $folder && mkdir $folder/src
               printf '[package]\nname = "same"\n[workspace]\n' > $folder/Cargo.toml
               echo "fn main() { print!(\"$folder\") }" > $folder/src/main.rs
           done
           echo 'fn unused() {}' >> b/src/main.rs"#,
    ));

    for folder in ["a", "b", "a"] {
        assert_eq!(cargo(folder, "run").output, folder);
        let lint = cargo(folder, "clippy -- -D warnings");
        assert_eq!(lint.code == 0, folder == "a", "{lint:?}");
    }
}

#[test]
fn settings_of_the_shell_do_not_reach_a_shard() {
    let checkout = Checkout::with_shards("shard faults '! printenv CAIRN_FAULTS'");
    assert_success(checkout.run("CAIRN_FAULTS=none .ci/full full"));
}

#[test]
fn root_sees_the_edits_of_another_user_and_leaves_the_history_alone() {
    let checkout = Checkout::with_shards("shard first 'git status'");
    // Only the time of the index shows that the file may have changed since it was added.
    let output = assert_success(checkout.run(
        "git config core.trustctime false && git config core.checkStat minimal
         echo old > a/lib.rs && touch -d @1000 a/lib.rs && git add a
         echo new > a/lib.rs && touch -d @1000 a/lib.rs .git/index && chown -R 1234 .
         CARGO_TARGET_DIR=$PWD/bin/target .ci/mirrored cat a/lib.rs && find .git -user 0",
    ));
    assert_eq!(output, "new\n");
    assert_success(checkout.run(".ci/full full"));
}

#[test]
fn programs_need_no_cpp_library_and_no_new_glibc() {
    let check = |program| {
        Outcome::from(
            Command::new(root().join(".ci/portable"))
                .arg(program)
                .output()
                .unwrap(),
        )
    };
    let control = check("/usr/bin/apt-get".into());
    assert!(
        control.code == 1 && control.errors.contains("libstdc++"),
        "{control:?}"
    );

    // Releases are built on Debian 12. The headers of a later system choose newer functions of glibc.
    let system = fs::read_to_string("/etc/os-release").unwrap();
    for name in ["cairn", "cairn-operator", "kubectl-cairn"] {
        let outcome = check(programs_folder().join(name));
        let is_excused = |line: &str| line.contains("needs glibc") && !system.contains("bookworm");
        assert!(outcome.errors.lines().all(is_excused), "{outcome:?}");
    }
}

#[test]
fn krew_manifest_describes_each_archive() {
    let checkout = Checkout::new();
    let manifest = ".ci/krew manifest out";
    assert_ne!(checkout.run(&format!("REPOSITORY=x {manifest}")).code, 0);

    let output = assert_success(checkout.run(&format!(
        r#"echo 'version = "1.2.3"' > Cargo.toml && touch LICENSE a/kubectl-cairn.exe a/kubectl-cairn
           .ci/krew pack out windows-amd64 a/kubectl-cairn.exe
           .ci/krew pack out darwin-arm64 a/kubectl-cairn
           REPOSITORY=https://example.org/cairn {manifest}"#
    )));
    let manifest: serde_json::Value = serde_saphyr::from_str(&output).unwrap();
    let archive = "kubectl-cairn-1.2.3-windows-amd64.tar.gz";
    let sum = assert_success(checkout.run(&format!("sha256sum out/{archive}")));
    let expected = serde_json::json!({
        "selector": {"matchLabels": {"os": "windows", "arch": "amd64"}},
        "uri": format!("https://example.org/cairn/releases/download/v1.2.3/{archive}"),
        "sha256": sum[..64],
        "bin": "kubectl-cairn.exe",
    });
    assert_eq!(manifest["spec"]["platforms"][0]["bin"], "kubectl-cairn");
    assert_eq!(manifest["spec"]["platforms"][1], expected);
}
