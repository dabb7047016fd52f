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
    /// That of this machine.
    pub const NATIVE: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// Reads `e_machine` in the header of a program.
    pub fn of(binary: &Path) -> Result<Self> {
        // The values of `e_machine`, which is the last field of these bytes.
        const EM_X86_64: u8 = 62;
        const EM_AARCH64: u8 = 183;

        let mut header = [0; 20];
        File::open(binary)
            .and_then(|mut file| file.read_exact(&mut header))
            .with_context(|| format!("no {} to put into an image", binary.display()))?;
        match header {
            [0x7f, b'E', b'L', b'F', .., EM_X86_64, 0] => Ok(Self::Amd64),
            [0x7f, b'E', b'L', b'F', .., EM_AARCH64, 0] => Ok(Self::Arm64),
            _ => bail!("{} is no program for amd64 or arm64", binary.display()),
        }
    }

    /// Its name in OCI, Go and Debian.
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

/// The shared libraries and the loader of a program: their paths in an image, and on this machine.
pub(crate) fn libraries(binary: &Path) -> Result<BTreeMap<String, PathBuf>> {
    match Architecture::of(binary)? {
        Architecture::NATIVE => native_libraries(binary),
        other => foreign_libraries(binary, other.cross_libraries()),
    }
}

fn native_libraries(binary: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let output = Command::new("ldd").arg(binary).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    // A static program names none, for which ldd fails.
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_static = errors.contains("not a dynamic executable");
        ensure!(is_static, "ldd {}: {errors}", binary.display());
        return Ok(BTreeMap::new());
    }

    let mut found = BTreeMap::new();
    for line in text.lines() {
        ensure!(
            !line.contains("not found"),
            "{} lacks a library: {}",
            binary.display(),
            line.trim()
        );
        let path = line.split_whitespace().find(|word| word.starts_with('/'));
        found.extend(path.map(|path| (path.to_owned(), PathBuf::from(path))));
    }
    Ok(found)
}

/// ldd runs the program's loader, which this machine cannot. So this follows the names in the files.
fn foreign_libraries(binary: &Path, folder: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let mut found = BTreeMap::new();
    let mut unread = vec![binary.to_owned()];
    while let Some(file) = unread.pop() {
        let headers = process::run(
            "readelf",
            &["--segments", "--dynamic", &file.to_string_lossy()],
        )?;
        for needed in headers.lines().filter_map(needed_file) {
            // The loader is named by its path. It looks for libraries in /lib.
            let image_path = Path::new("/lib").join(needed);
            let source = folder.join(image_path.file_name().unwrap_or_default());
            ensure!(
                source.exists(),
                "{} needs {}; install the cross compiler for its architecture",
                binary.display(),
                source.display()
            );
            if found
                .insert(image_path.display().to_string(), source.clone())
                .is_none()
            {
                unread.push(source);
            }
        }
    }
    Ok(found)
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

    /// The way for other architectures is tried with this machine's own libraries.
    #[test]
    fn readelf_and_ldd_find_same_libraries() {
        let shell = Path::new("/bin/bash");
        assert_eq!(Architecture::of(shell).unwrap(), Architecture::NATIVE);
        let native = native_libraries(shell).unwrap();
        let libc = native.values().find(|path| path.ends_with("libc.so.6"));
        let foreign = foreign_libraries(shell, libc.unwrap().parent().unwrap()).unwrap();
        let names = |found: &BTreeMap<String, PathBuf>| {
            let names = found
                .values()
                .map(|path| path.file_name().unwrap().to_owned());
            names.collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(names(&foreign), names(&native));

        let missing = foreign_libraries(shell, Path::new("/nowhere")).unwrap_err();
        assert!(missing.to_string().contains("cross compiler"), "{missing}");
        assert!(Architecture::of(Path::new("/etc/passwd")).is_err());
    }
}
