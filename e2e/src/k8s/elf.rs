//! What a program needs to run: its architecture and its shared libraries. It may be for another architecture than this
//! machine's; the libraries then come from Debian's packages for cross-compiling.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};

use crate::k8s::process;

/// An architecture that Cairn is released for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// The architecture of this machine.
    pub const NATIVE: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// Reads a program's architecture from the field `e_machine` of its ELF header.
    pub fn of(binary: &Path) -> Result<Self> {
        // The values of `e_machine`, a little-endian u16 that ends the first 20 bytes of the header.
        const EM_X86_64: u8 = 62;
        const EM_AARCH64: u8 = 183;

        let mut header = [0; 20];
        File::open(binary)
            .and_then(|mut file| file.read_exact(&mut header))
            .with_context(|| format!("no {} to put into an image", binary.display()))?;
        // The header begins with ELF's magic number. Its last two bytes are `e_machine`, in little-endian order.
        match header {
            [0x7f, b'E', b'L', b'F', .., EM_X86_64, 0] => Ok(Self::Amd64),
            [0x7f, b'E', b'L', b'F', .., EM_AARCH64, 0] => Ok(Self::Arm64),
            _ => bail!("{} is no program for amd64 or arm64", binary.display()),
        }
    }

    /// The architecture's name in OCI, Go and Debian.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Where the cross compiler's libraries are.
    fn cross_libraries(self) -> &'static Path {
        Path::new(match self {
            Self::Amd64 => "/usr/x86_64-linux-gnu/lib",
            Self::Arm64 => "/usr/aarch64-linux-gnu/lib",
        })
    }
}

/// Lists the shared libraries and the loader of a program. Maps each path in an image to the file on this machine.
pub(crate) fn libraries(binary: &Path) -> Result<BTreeMap<String, PathBuf>> {
    match Architecture::of(binary)? {
        Architecture::NATIVE => libraries_by_ldd(binary),
        other => libraries_by_readelf(binary, other.cross_libraries()),
    }
}

/// Asks ldd for the libraries of a program that this machine can run.
fn libraries_by_ldd(binary: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let output = Command::new("ldd").arg(binary).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    // ldd fails for a static program, which needs no libraries.
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_static = errors.contains("not a dynamic executable");
        ensure!(is_static, "ldd {}: {errors}", binary.display());
        return Ok(BTreeMap::new());
    }

    let mut host_file_by_image_path = BTreeMap::new();
    for line in text.lines() {
        ensure!(
            !line.contains("not found"),
            "{} lacks a library: {}",
            binary.display(),
            line.trim()
        );
        let path = line.split_whitespace().find(|word| word.starts_with('/'));
        // A native library has the same path in the image as on this machine.
        host_file_by_image_path.extend(path.map(|path| (path.to_owned(), PathBuf::from(path))));
    }
    Ok(host_file_by_image_path)
}

/// Finds the libraries of a program for another architecture in `folder`. ldd would have to run the program's loader,
/// which this machine cannot do. So this reads the needed names with readelf, recursively.
fn libraries_by_readelf(binary: &Path, folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let mut host_file_by_image_path = BTreeMap::new();
    let mut files_to_scan = vec![binary.to_owned()];
    while let Some(file) = files_to_scan.pop() {
        let headers = process::run(
            "readelf",
            &["--segments", "--dynamic", &file.to_string_lossy()],
        )?;
        for needed in headers.lines().filter_map(needed_file) {
            // The loader is named by an absolute path, which `join` keeps. Libraries have bare names, and go into /lib.
            let path_in_image = Path::new("/lib").join(needed);
            let source = folder.join(path_in_image.file_name().unwrap_or_default());
            ensure!(
                source.exists(),
                "{} needs {}; install the cross compiler for its architecture",
                binary.display(),
                source.display()
            );
            let is_new = host_file_by_image_path
                .insert(path_in_image.display().to_string(), source.clone())
                .is_none();
            if is_new {
                files_to_scan.push(source);
            }
        }
    }
    Ok(host_file_by_image_path)
}

/// The loader or library that a line of readelf names.
fn needed_file(line: &str) -> Option<&str> {
    let (_, rest) = line
        .split_once("Shared library: [")
        .or_else(|| line.split_once("[Requesting program interpreter: "))?;
    rest.strip_suffix(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests the lookup for other architectures with this machine's own libraries, so that ldd can confirm the result.
    #[test]
    fn readelf_and_ldd_find_same_libraries() {
        let shell = Path::new("/bin/bash");
        assert_eq!(Architecture::of(shell).unwrap(), Architecture::NATIVE);
        let by_ldd = libraries_by_ldd(shell).unwrap();
        let libc = by_ldd.values().find(|path| path.ends_with("libc.so.6"));
        let by_readelf = libraries_by_readelf(shell, libc.unwrap().parent().unwrap()).unwrap();
        let names = |host_file_by_image_path: &BTreeMap<String, PathBuf>| {
            let names = host_file_by_image_path
                .values()
                .map(|path| path.file_name().unwrap().to_owned());
            names.collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(names(&by_readelf), names(&by_ldd));

        // A missing library and a file that is not a program are both errors.
        let missing = libraries_by_readelf(shell, Path::new("/nowhere")).unwrap_err();
        assert!(missing.to_string().contains("cross compiler"), "{missing}");
        assert!(Architecture::of(Path::new("/etc/passwd")).is_err());
    }
}
