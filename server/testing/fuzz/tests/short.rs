//! Runs every target with its seeds, with inputs that once failed, and with mutated inputs. `CAIRN_SEED` sets the
//! random seed, and `CAIRN_FUZZ_TIMES` makes the run longer.

#![allow(clippy::unwrap_used)]

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
};

use fuzz::{TARGETS, Target, mutate};
use rand::{SeedableRng, rngs::StdRng};

#[global_allocator]
static ALLOCATOR: fuzz::memory::CountingAllocator = fuzz::memory::CountingAllocator;

fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable)
        .ok()
        .map_or(default, |text| text.parse().unwrap())
}

/// Runs one input. On failure, saves the input and prints its path.
fn run_input(target: &Target, description: &str, input: &[u8]) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| target.run(input))) {
        let path = std::env::temp_dir().join(format!("cairn-fuzz-{}", target.name));
        fs::write(&path, input).unwrap();
        eprintln!(
            "{} failed on {description}; the input is {}: put it into server/testing/fuzz/found/{}/",
            target.name,
            path.display(),
            target.name
        );
        std::panic::resume_unwind(panic);
    }
}

fn run_target(name: &str) {
    let target = fuzz::find_target(name).unwrap();
    let seeds = (target.seeds)();
    for (n, seed) in seeds.iter().enumerate() {
        run_input(target, &format!("its valid input {n}"), seed);
    }

    // Inputs that once failed are kept in `found/`, as regression tests.
    let found = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("found")
        .join(name);
    for file in fs::read_dir(found).into_iter().flatten() {
        let path = file.unwrap().path();
        run_input(
            target,
            &path.display().to_string(),
            &fs::read(&path).unwrap(),
        );
    }

    let rng_seed = env_number("CAIRN_SEED", 1);
    let times = env_number("CAIRN_FUZZ_TIMES", 1);
    println!("CAIRN_SEED={rng_seed}");
    let mut rng = StdRng::seed_from_u64(rng_seed);
    for n in 0..u64::from(target.short_run_inputs) * times {
        let input = mutate::next(&mut rng, &seeds);
        run_input(
            target,
            &format!("input {n} of CAIRN_SEED={rng_seed}"),
            &input,
        );
    }
}

/// Defines a test for each pair of a test name and a target name, and one that checks that no target is missing.
macro_rules! targets {
    ($($test:ident $name:literal)*) => {
        $(
            #[test]
            fn $test() {
                run_target($name);
            }
        )*

        #[test]
        fn every_target_is_run() {
            let tested = [$($name),*];
            let all: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(all, tested);
        }
    };
}

targets! {
    wal_file "wal-file"
    wal_records "wal-records"
    database "database"
    log_object "log-object"
    peer_streams "peer-streams"
    peer_requests "peer-requests"
    engine_files "engine-files"
    raft "raft"
    apply "apply"
    connection "http2"
    requests "requests"
    gateway "gateway"
    framed "framed"
    command_line "command-line"
    config_file "config-file"
    record "record"
    texts "texts"
    limits_file "limits-file"
    tls_files "tls-files"
    oidc_file "oidc-file"
    oidc_keys "oidc-keys"
    oidc_token "oidc-token"
}

/// Checks the fuzzer's own tools: the mutator must change its inputs, and the allocator must notice a large allocation.
#[test]
fn mutator_and_memory_meter_work() {
    let mut rng = StdRng::seed_from_u64(1);
    let seeds = [b"abcdefgh".to_vec()];
    let changed = (0..1000).filter(|_| mutate::next(&mut rng, &seeds) != seeds[0]);
    assert!(changed.count() > 900);

    // Allocating 50 MiB is measured as 50 to 60 MiB.
    let peak = fuzz::memory::peak_of(|| drop(vec![0u8; 50 << 20]));
    assert!((50 << 20..60 << 20).contains(&peak), "{peak}");
}
