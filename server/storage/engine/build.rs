//! Compiles `src/trash.cc` with the headers of the RocksDB that is linked, and links the C++ library statically.

use std::{env, error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=src/trash.cc");
    let sources = env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?;
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .define("NDEBUG", None)
        .include(Path::new(&sources).join("rocksdb/include"))
        .file("src/trash.cc")
        .try_compile("trash")?;
    link_static_cpp_library()
}

/// A server that loads the builder's libstdc++ does not start on an older system. RocksDB's crate always asks for
/// `-lstdc++`, so the linker is given a folder that has only the static library, and finds that first.
fn link_static_cpp_library() -> Result<(), Box<dyn Error>> {
    let mut compiler = cc::Build::new().cpp(true).try_get_compiler()?.to_command();
    let found = compiler.arg("-print-file-name=libstdc++.a").output()?;
    let library = Path::new(str::from_utf8(&found.stdout)?.trim());
    // Fedora has it in a package of its own. A server for the builder's own machine does not need it.
    if !library.is_absolute() {
        return Ok(());
    }
    // `cc` has put this folder on the linker's path.
    fs::copy(
        library,
        Path::new(&env::var("OUT_DIR")?).join("libstdc++.a"),
    )?;

    println!("cargo:rerun-if-changed=src/glibc.c");
    cc::Build::new()
        .file("src/glibc.c")
        .link_lib_modifier("+whole-archive")
        .try_compile("glibc")?;
    Ok(())
}
