//! Compiles `src/trash.cc` with the headers of the RocksDB that is linked.

use std::{env, error::Error, path::Path};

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
    Ok(())
}
