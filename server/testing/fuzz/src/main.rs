//! The long, coverage-guided run of one target. `make fuzz` builds this with libFuzzer's instrumentation, and names the
//! target in `CAIRN_FUZZ`.

#![cfg_attr(fuzzing, no_main)]

#[cfg(fuzzing)]
// libFuzzer's entry points need unmangled names.
#[allow(unsafe_code)]
mod libfuzzer_run {
    use std::{fs, path::Path, sync::LazyLock};

    use fuzz::Target;
    use libfuzzer_sys::fuzz_target;

    #[global_allocator]
    static ALLOCATOR: fuzz::memory::CountingAllocator = fuzz::memory::CountingAllocator;

    static TARGET: LazyLock<&Target> = LazyLock::new(|| {
        let name = std::env::var("CAIRN_FUZZ").unwrap_or_default();
        fuzz::find_target(&name).unwrap_or_else(|| {
            let names: Vec<&str> = fuzz::TARGETS.iter().map(|target| target.name).collect();
            panic!("{name:?} is no target; there are {}", names.join(", "))
        })
    });

    /// Writes the seed inputs to the corpus, before libFuzzer reads it.
    fn write_seeds() {
        let Ok(folder) = std::env::var("CAIRN_FUZZ_CORPUS") else {
            return;
        };
        let folder = Path::new(&folder);
        fs::create_dir_all(folder).unwrap();
        for (n, seed) in (TARGET.seeds)().iter().enumerate() {
            fs::write(folder.join(format!("seed-{n}")), seed).unwrap();
        }
    }

    fuzz_target!(init: write_seeds(), |input: &[u8]| TARGET.run(input));
}

#[cfg(not(fuzzing))]
fn main() {
    eprintln!("build me with `make fuzz`: libFuzzer needs the compiler to count what runs");
    std::process::exit(2);
}
