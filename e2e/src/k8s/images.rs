//! OCI images without a Docker engine: an archive that `ctr images import`, `docker load`, podman
//! and skopeo read. The same input gives the same bytes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufWriter, Read, Write},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use flate2::{Compression, write::GzEncoder};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    k8s::{
        elf::{self, Architecture},
        process,
    },
    tools::tool_for,
};

/// The superuser.
const ROOT_UID: u32 = 0;
/// The unprivileged user, with the same ID as in distroless images.
const NONROOT_UID: u32 = 65532;
/// The `/etc/passwd` of every image.
const PASSWD: &str = "root:x:0:0:root:/root:/sbin/nologin\n\
    nonroot:x:65532:65532:nonroot:/home/nonroot:/sbin/nologin\n";
/// The `/etc/group` of every image.
const GROUP: &str = "root:x:0:\nnonroot:x:65532:\n";
/// The working directory of etcd's image, and so the default place of its data.
const ETCD_FOLDER: &str = "/var/lib/etcd";
/// The public CAs. Backups need them to reach an object store.
const CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// The `/etc/nsswitch.conf` of every image: host names are looked up in `/etc/hosts`, then in DNS.
const NSSWITCH: &str = "hosts: files dns\n";
/// A fixed creation time, so that archives are reproducible.
const CREATED: &str = "1970-01-01T00:00:00Z";
/// Compression is fast rather than strong, because programs are large, and images are built often and stay local.
const COMPRESSION: Compression = Compression::fast();

/// The content at one path of an image.
#[derive(Clone, Debug)]
pub enum Entry {
    /// A copy of a file of this machine, executable.
    Program(PathBuf),
    /// A file with this text.
    Text(String),
    /// A symbolic link.
    Link(String),
    /// A world-writable folder.
    WritableFolder,
}

/// An image of one layer.
pub struct Image {
    name: String,
    tag: String,
    entrypoint: Vec<String>,
    command: Vec<String>,
    working_directory: String,
    user: u32,
    architecture: Architecture,
    entries: BTreeMap<String, Entry>,
}

/// The server's image: `cairn`, and `etcd` as a link to it. It must work with manifests and probes that were written
/// for etcd's image. So it has the same tools, user and working directory, and a default command instead of an
/// entrypoint.
pub fn cairn_image(binary: &Path) -> Result<Image> {
    let mut image = Image::new("cairn.test/cairn", env!("CARGO_PKG_VERSION"), ROOT_UID);
    image.add_program("/usr/local/bin/cairn", binary)?;
    image.add("/usr/local/bin/etcd", Entry::Link("cairn".to_owned()));
    for tool in ["etcdctl", "etcdutl"] {
        let built = tool_for(tool, image.architecture);
        image.add_program(&format!("/usr/local/bin/{tool}"), &built)?;
    }

    let authorities = fs::read_to_string(CA_BUNDLE)
        .context("no CA bundle; install the Debian package ca-certificates")?;
    image.add(CA_BUNDLE, Entry::Text(authorities));

    image.add(ETCD_FOLDER, Entry::WritableFolder);
    ETCD_FOLDER.clone_into(&mut image.working_directory);
    image.command = vec!["/usr/local/bin/etcd".to_owned()];
    Ok(image)
}

/// The operator's image.
pub fn operator_image(binary: &Path) -> Result<Image> {
    let mut image = Image::new(
        "cairn.test/cairn-operator",
        env!("CARGO_PKG_VERSION"),
        NONROOT_UID,
    );
    image.add_program("/usr/local/bin/cairn-operator", binary)?;
    image.set_entrypoint(&["/usr/local/bin/cairn-operator"]);
    Ok(image)
}

/// For tests: a shell, the usual commands, and etcdctl.
pub fn tools_image(etcdctl: &Path) -> Result<Image> {
    let mut image = Image::new("cairn.test/tools", "1", NONROOT_UID);
    let busybox = process::find("busybox")
        .context("no busybox; install the Debian package busybox-static")?;
    image.add_program("/bin/busybox", &busybox)?;
    let list = process::run(&busybox.to_string_lossy(), &["--list"])?;
    for applet in list.lines().filter(|&applet| applet != "busybox") {
        image.add(&format!("/bin/{applet}"), Entry::Link("busybox".to_owned()));
    }
    image.add_program("/usr/local/bin/etcdctl", etcdctl)?;
    image.set_entrypoint(&["/bin/sh"]);
    Ok(image)
}

/// The image of a pod's sandbox container.
pub(crate) fn pause_image(binary: &Path) -> Result<Image> {
    let mut image = Image::new("cairn.test/pause", "1", NONROOT_UID);
    image.add_program("/pause", binary)?;
    image.set_entrypoint(&["/pause"]);
    Ok(image)
}

impl Image {
    /// An image with only the basic files of `/etc` and a `/tmp`. Its processes run as `user`.
    pub fn new(name: &str, tag: &str, user: u32) -> Self {
        let mut image = Self {
            name: name.to_owned(),
            tag: tag.to_owned(),
            entrypoint: Vec::new(),
            command: Vec::new(),
            working_directory: "/".to_owned(),
            user,
            architecture: Architecture::NATIVE,
            entries: BTreeMap::new(),
        };
        image.add("/etc/passwd", Entry::Text(PASSWD.to_owned()));
        image.add("/etc/group", Entry::Text(GROUP.to_owned()));
        image.add("/etc/nsswitch.conf", Entry::Text(NSSWITCH.to_owned()));
        image.add("/tmp", Entry::WritableFolder);
        image
    }

    /// The same image under another tag.
    #[must_use]
    pub fn with_tag(mut self, tag: &str) -> Self {
        tag.clone_into(&mut self.tag);
        self
    }

    /// The image's reference: `name:tag`.
    pub fn reference(&self) -> String {
        format!("{}:{}", self.name, self.tag)
    }

    /// Sets the entrypoint.
    pub fn set_entrypoint(&mut self, command: &[&str]) {
        self.entrypoint = command.iter().map(|&word| word.to_owned()).collect();
    }

    /// Adds or replaces what is at `path`.
    pub fn add(&mut self, path: &str, entry: Entry) {
        self.entries.insert(path.to_owned(), entry);
    }

    /// Copies the host's `binary` to `path`, with the shared libraries that it needs. The image gets its architecture.
    pub fn add_program(&mut self, path: &str, binary: &Path) -> Result<()> {
        self.architecture = Architecture::of(binary)?;
        for (image_path, library) in elf::libraries(binary)? {
            self.add(&image_path, Entry::Program(library));
        }
        self.add(path, Entry::Program(binary.to_owned()));
        Ok(())
    }

    /// Writes the archive to `path` atomically.
    pub fn write(&self, path: &Path) -> Result<()> {
        let folder = path.parent().context("the archive's path has no folder")?;
        fs::create_dir_all(folder)?;
        let layer = tempfile::NamedTempFile::new_in(folder)?;
        let (compressed_digest, uncompressed_digest) = self.write_layer(layer.as_file())?;
        let layer_size = layer.as_file().metadata()?.len();

        // The index refers to the manifest, and the manifest to the config and the layer, each by its digest.
        let config = serde_json::to_vec(&self.config(&uncompressed_digest))?;
        let config_digest = hex::encode(Sha256::digest(&config));
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": format!("sha256:{config_digest}"),
                "size": config.len(),
            },
            "layers": [{
                "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip",
                "digest": format!("sha256:{compressed_digest}"),
                "size": layer_size,
            }],
        }))?;
        let manifest_digest = hex::encode(Sha256::digest(&manifest));
        let index = serde_json::to_vec(&self.index(&manifest_digest, manifest.len()))?;

        let archive = tempfile::NamedTempFile::new_in(folder)?;
        let mut tar = tar::Builder::new(BufWriter::new(archive.as_file()));
        let blob_path = |digest: &str| format!("blobs/sha256/{digest}");
        append_file(&mut tar, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
        append_file(&mut tar, "index.json", &index)?;
        append_file(&mut tar, &blob_path(&manifest_digest), &manifest)?;
        append_file(&mut tar, &blob_path(&config_digest), &config)?;
        let mut header = header(tar::EntryType::Regular, 0o644, layer_size);
        tar.append_data(
            &mut header,
            blob_path(&compressed_digest),
            File::open(layer.path())?,
        )?;
        tar.into_inner()?.flush()?;

        // A temporary file is readable only by its owner, but the archive is for all users.
        fs::set_permissions(archive.path(), fs::Permissions::from_mode(0o644))?;
        archive.persist(path)?;
        Ok(())
    }

    /// The OCI image configuration. `uncompressed_digest` is the digest of the uncompressed layer.
    fn config(&self, uncompressed_digest: &str) -> serde_json::Value {
        json!({
            "created": CREATED,
            "architecture": self.architecture.name(),
            "os": "linux",
            "config": {
                "User": format!("{0}:{0}", self.user),
                "Entrypoint": self.entrypoint,
                "Cmd": self.command,
                "Env": ["PATH=/usr/local/bin:/usr/bin:/bin"],
        "WorkingDir": self.working_directory,
                "Labels": { "org.opencontainers.image.title": self.name },
            },
            "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{uncompressed_digest}")] },
            "history": [{ "created": CREATED, "created_by": "make images" }],
        })
    }

    /// The OCI index, which points to the manifest with this digest and size.
    fn index(&self, digest: &str, size: usize) -> serde_json::Value {
        json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.index.v1+json",
            "manifests": [{
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "digest": format!("sha256:{digest}"),
                "size": size,
                "platform": { "architecture": self.architecture.name(), "os": "linux" },
                "annotations": {
                    "io.containerd.image.name": self.reference(),
                    "org.opencontainers.image.ref.name": self.tag,
                },
            }],
        })
    }

    /// Writes the compressed layer. Returns its digest, and the digest of its uncompressed content.
    fn write_layer(&self, file: &File) -> Result<(String, String)> {
        // The bytes flow from tar through a hasher, gzip and a second hasher into the file.
        let compressed = HashingWriter::new(BufWriter::new(file));
        let content = HashingWriter::new(GzEncoder::new(compressed, COMPRESSION));
        let mut tar = tar::Builder::new(content);
        for folder in self.folders() {
            let mut header = header(tar::EntryType::Directory, 0o755, 0);
            tar.append_data(&mut header, format!("{folder}/"), io::empty())?;
        }
        for (path, entry) in &self.entries {
            append_entry(&mut tar, path.trim_start_matches('/'), entry)?;
        }

        let (uncompressed_digest, encoder) = tar.into_inner()?.finish();
        let (compressed_digest, mut file) = encoder.finish()?.finish();
        file.flush()?;
        Ok((compressed_digest, uncompressed_digest))
    }

    /// The ancestor folders of all entries, sorted so that each folder comes before its children.
    fn folders(&self) -> BTreeSet<String> {
        let mut folders = BTreeSet::new();
        for path in self.entries.keys() {
            for ancestor in Path::new(path.trim_start_matches('/')).ancestors().skip(1) {
                if !ancestor.as_os_str().is_empty() {
                    folders.insert(ancestor.display().to_string());
                }
            }
        }
        folders
    }
}

fn append_entry<W: Write>(tar: &mut tar::Builder<W>, path: &str, entry: &Entry) -> Result<()> {
    match entry {
        Entry::Program(source) => {
            let file = File::open(source)
                .with_context(|| format!("no {} to put into an image", source.display()))?;
            let size = file.metadata()?.len();
            let mut header = header(tar::EntryType::Regular, 0o755, size);
            // Read only `size` bytes: a file that grows meanwhile must not corrupt the archive.
            tar.append_data(&mut header, path, file.take(size))?;
        }
        Entry::Text(text) => append_file(tar, path, text.as_bytes())?,
        Entry::Link(target) => {
            let mut header = header(tar::EntryType::Symlink, 0o777, 0);
            tar.append_link(&mut header, path, target)?;
        }
        Entry::WritableFolder => {
            let mut header = header(tar::EntryType::Directory, 0o1777, 0);
            tar.append_data(&mut header, format!("{path}/"), io::empty())?;
        }
    }
    Ok(())
}

fn append_file<W: Write>(tar: &mut tar::Builder<W>, path: &str, content: &[u8]) -> Result<()> {
    let mut header = header(tar::EntryType::Regular, 0o644, content.len() as u64);
    tar.append_data(&mut header, path, content)?;
    Ok(())
}

/// Builds a tar header. Owner and modification time are always 0, so that archives are reproducible.
fn header(kind: tar::EntryType, mode: u32, size: u64) -> tar::Header {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}

/// Hashes all bytes that are written to it.
struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
}

impl<W> HashingWriter<W> {
    fn new(inner: W) -> Self {
        let hash = Sha256::new();
        Self { inner, hash }
    }

    /// Returns the hexadecimal SHA-256 of all written bytes, and the inner writer.
    fn finish(self) -> (String, W) {
        (hex::encode(self.hash.finalize()), self.inner)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_image() -> Image {
        let mut image = Image::new("cairn.test/sample", "1", NONROOT_UID);
        image.add_program("/bin/sh", Path::new("/bin/sh")).unwrap();
        image.add("/usr/local/bin/again", Entry::Link("/bin/sh".to_owned()));
        image.set_entrypoint(&["/bin/sh"]);
        image
    }

    /// The contents of all files in a tar archive, by path.
    fn read_archive(archive: &Path) -> BTreeMap<String, Vec<u8>> {
        let mut archive = tar::Archive::new(File::open(archive).unwrap());
        let entries = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let mut content = Vec::new();
            entry.read_to_end(&mut content).unwrap();
            (entry.path().unwrap().display().to_string(), content)
        });
        entries.collect()
    }

    #[test]
    fn same_input_gives_same_bytes() {
        let folder = tempfile::tempdir().unwrap();
        let first = folder.path().join("a/1.tar");
        let second = folder.path().join("b/2.tar");
        sample_image().write(&first).unwrap();
        sample_image().write(&second).unwrap();
        let bytes = fs::read(&first).unwrap();
        assert!(bytes == fs::read(&second).unwrap());

        // A different input gives different bytes.
        let mut other = sample_image();
        other.add("/etc/extra", Entry::Text("x".to_owned()));
        other.write(&second).unwrap();
        assert!(bytes != fs::read(&second).unwrap());
    }

    /// Follows the digests from the index to the files, as an import does.
    #[test]
    fn digests_lead_from_index_to_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("image.tar");
        sample_image().write(&path).unwrap();
        let files = read_archive(&path);
        // Returns the blob that an OCI descriptor refers to, after checking its digest and size.
        let blob = |descriptor: &serde_json::Value| {
            let digest = descriptor["digest"].as_str().unwrap();
            let hash = digest.strip_prefix("sha256:").unwrap();
            let content = &files[&format!("blobs/sha256/{hash}")];
            assert_eq!(hex::encode(Sha256::digest(content)), hash);
            assert_eq!(descriptor["size"], content.len());
            content.clone()
        };

        let json = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
        let index = json(&files["index.json"]);
        let manifest = json(&blob(&index["manifests"][0]));
        let config = json(&blob(&manifest["config"]));
        assert_eq!(config["config"]["User"], "65532:65532");

        // The config has the digest of the uncompressed layer.
        let layer = blob(&manifest["layers"][0]);
        let mut content = Vec::new();
        flate2::read::GzDecoder::new(layer.as_slice())
            .read_to_end(&mut content)
            .unwrap();
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&content)));
        assert_eq!(config["rootfs"]["diff_ids"][0], digest);

        // All entries of the layer have time and owner 0, and the program is copied unchanged.
        let mut layer = tar::Archive::new(content.as_slice());
        let mut names = Vec::new();
        for entry in layer.entries().unwrap() {
            let mut entry = entry.unwrap();
            let header = entry.header().clone();
            assert_eq!(
                (
                    header.mtime().unwrap(),
                    header.uid().unwrap(),
                    header.gid().unwrap()
                ),
                (0, 0, 0)
            );
            let name = entry.path().unwrap().display().to_string();
            if name == "bin/sh" {
                let mut program = Vec::new();
                entry.read_to_end(&mut program).unwrap();
                assert!(program == fs::read("/bin/sh").unwrap());
            }
            names.push(name);
        }

        // The layer has the added entries, the default ones, their parent folders, and the program's libraries.
        for expected in [
            "bin/sh",
            "usr/local/bin/again",
            "etc/passwd",
            "tmp/",
            "usr/local/bin/",
        ] {
            assert!(
                names.iter().any(|name| name == expected),
                "no {expected}: {names:?}"
            );
        }
        assert!(
            names.iter().any(|name| name.contains("libc.so")),
            "{names:?}"
        );
    }

    #[test]
    fn missing_program_is_named_in_error() {
        let mut image = sample_image();
        let missing = image
            .add_program("/bin/x", Path::new("/nowhere/x"))
            .unwrap_err();
        assert!(missing.to_string().contains("/nowhere/x"), "{missing}");
    }
}
