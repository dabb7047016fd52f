//! Archives in Google Cloud Storage and in Azure Blob Storage. Azure's is its emulator, Azurite. Google's is the S3
//! server behind `s3/gcs`.

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_STANDARD};
use rand::{RngCore, SeedableRng, rngs::StdRng};
use serde_json::json;

use super::*;

pub(super) const AZURE_ACCOUNT: &str = "cairn";
const AZURE_KEY: &[u8] = b"the key of the storage account";

/// The key file of a Google service account.
pub fn google_key() -> String {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    let file = json!({
        "type": "service_account",
        "project_id": "shop",
        "private_key_id": "1",
        "private_key": key.serialize_pem(),
        "client_email": "backups@shop.iam.gserviceaccount.com",
        "token_uri": "https://oauth2.googleapis.com/token",
    });
    file.to_string()
}

const SIGNATURE_EXPIRY: &str = "2100-01-01";
const SIGNATURE_VERSION: &str = "2022-11-02";

/// A shared access signature as a URL's query. `fields` and `signed` name what it grants.
fn sign(fields: &str, signed: &str) -> String {
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, AZURE_KEY),
        signed.as_bytes(),
    );
    let tag = BASE64_STANDARD
        .encode(tag)
        .replace('+', "%2B")
        .replace('=', "%3D");
    format!("sv={SIGNATURE_VERSION}&se={SIGNATURE_EXPIRY}&{fields}&sig={tag}")
}

/// A signature that can also create containers. Azurite cannot delete in batches with it.
fn account_signature() -> String {
    let signed = format!(
        "{AZURE_ACCOUNT}\nrwdlc\nb\nsco\n\n{SIGNATURE_EXPIRY}\n\n\n{SIGNATURE_VERSION}\n\n"
    );
    sign("ss=b&srt=sco&sp=rwdlc", &signed)
}

fn container_signature(permissions: &str) -> String {
    let container = format!("/blob/{AZURE_ACCOUNT}/backups");
    let signed = format!(
        "{permissions}\n\n{SIGNATURE_EXPIRY}\n{container}\n\n\n\n{SIGNATURE_VERSION}\nc\n\n\n\n\n\n\n"
    );
    sign(&format!("sr=c&sp={permissions}"), &signed)
}

impl Store {
    /// Puts Google's API in front of the S3 server, and returns its URL. It also takes any credentials of Amazon.
    pub(super) fn start_google_api(&mut self, folder: &Path) -> String {
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(tool("gcs"));
        command.args([&address, &self.address()]).env_clear();
        self.start_server(&mut command, &folder.join("gcs.log"), &address);
        format!("http://{address}")
    }

    /// An encrypted archive in Google Cloud Storage, with the key of a service account.
    pub(super) fn gcs(folder: &Path) -> Self {
        let mut store = Self::s3(folder, &[]);
        let url = store.start_google_api(folder);
        let key_file = folder.join("google.json");
        fs::write(&key_file, google_key()).unwrap();
        store.location = "gs://backups/clusters/a".to_owned();
        store.endpoint_variable = "GOOGLE_BASE_URL";
        store.variables = [
            (store.endpoint_variable, url),
            (
                "GOOGLE_APPLICATION_CREDENTIALS",
                key_file.display().to_string(),
            ),
        ]
        .into();
        store
    }

    /// An encrypted archive in Azure Blob Storage, with the key of the account. `flags` are extra flags for Azurite.
    pub(super) fn azure(folder: &Path, flags: &[String]) -> Self {
        let port = free_port();
        let key = BASE64_STANDARD.encode(AZURE_KEY);
        let mut command = Command::new("node");
        command
            .arg(tool("clients/azurite").join("node_modules/azurite/dist/src/blob/main.js"))
            .args(["--blobPort", &port.to_string()])
            .args(["--inMemoryPersistence", "--disableTelemetry"])
            .args(flags)
            .env("AZURITE_ACCOUNTS", format!("{AZURE_ACCOUNT}:{key}"))
            .current_dir(folder);
        let mut store = Self::encrypted(folder, "az://backups/clusters/a");
        let address = format!("127.0.0.1:{port}");
        store.start_server(&mut command, &folder.join("azurite.log"), &address);

        let has_tls = flags.iter().any(|flag| flag == "--cert");
        let scheme = if has_tls { "https" } else { "http" };
        store.endpoint_variable = "AZURE_STORAGE_SERVICE_ENDPOINT";
        store.variables = [
            (
                store.endpoint_variable,
                format!("{scheme}://{address}/{AZURE_ACCOUNT}"),
            ),
            ("AZURE_STORAGE_ACCOUNT", AZURE_ACCOUNT.to_owned()),
            ("AZURE_STORAGE_KEY", key),
        ]
        .into();
        store.call_azure("?restype=container&", &["--request", "PUT", "--data", ""]);
        store
    }

    /// Runs curl on the container, and returns the body. `target` follows the container's URL, and ends with `?` or `&`.
    pub(super) fn call_azure(&self, target: &str, flags: &[&str]) -> Vec<u8> {
        let endpoint = &self.variables[self.endpoint_variable];
        let url = format!("{endpoint}/backups{target}{}", account_signature());
        let output = Command::new("curl")
            .args([
                "--silent",
                "--fail-with-body",
                "--insecure",
                "--noproxy",
                "*",
                &url,
            ])
            .args(["--header", "content-type: application/octet-stream"])
            .args(flags)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{target}: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        output.stdout
    }

    /// The names of all blobs in the container.
    pub(super) fn azure_blobs(&self) -> Vec<String> {
        let list =
            String::from_utf8(self.call_azure("?restype=container&comp=list&", &[])).unwrap();
        let names = list.split("<Name>").skip(1);
        names
            .map(|rest| rest.split_once('<').unwrap().0.to_owned())
            .collect()
    }
}

/// Writes so much that cannot be compressed that a base is uploaded in three parts.
pub(super) fn fill_three_parts(etcdctl: &Etcdctl) {
    let mut bytes = vec![0; 900_000];
    for number in 0..13 {
        StdRng::seed_from_u64(number).fill_bytes(&mut bytes);
        let key = format!("long/{number}");
        assert_success(etcdctl.run_with_input(&["put", &key], &BASE64_STANDARD.encode(&bytes)));
    }
}

/// Uses each kind of request: a check, bases in parts, the log, retention and a restore.
fn back_up_prune_and_restore(mut store: Store, folder: &Path, missing_bucket: &str) {
    let checked = store.run_expecting_success(&["check"]);
    assert!(!checked.contains("warning"), "{checked}");
    store.assert_fails(&["list"], "there is no archive");

    let (server, etcdctl) = start_single(Kind::Cairn, folder, &[]);
    for key in ["a", "b"] {
        put(&etcdctl, key);
        store.take_base(&server);
    }
    fill_three_parts(&etcdctl);
    let base = store.take_base(&server);
    assert!(base["compressedBytes"].as_u64() > Some(10 << 20), "{base}");

    // Retention also depends on the member's clock, which it records every second.
    sleep(Duration::from_secs(2));
    let archiver = Archiver::start(
        &store,
        &server,
        &folder.join("archiver.log"),
        &["--keep=0s", "--keep-last=1"],
    );
    wait_until("one base", || {
        store.histories()[0]["bases"].as_array().unwrap().len() == 1
    });
    store.wait_restorable(put(&etcdctl, "last"));
    archiver.stop();

    let (_restored, restored_etcdctl) = store.start_restored(&folder.join("restored"), &[]);
    let keys = |etcdctl: &Etcdctl| {
        json(&assert_success(
            etcdctl.run(&["get", "", "--prefix", "-w", "json"]),
        ))["kvs"]
            .clone()
    };
    assert!(keys(&restored_etcdctl) == keys(&etcdctl));

    // A misspelled bucket must not look like an empty one: the operator would start a cluster without its data.
    store.location = store.location.replace("backups", "typo");
    store.assert_fails(&["list"], missing_bucket);
}

#[test]
#[ignore = "the gate does the same with S3: make full SHARD=clouds"]
fn google_cloud_storage_holds_an_archive() {
    let folder = tempfile::tempdir().unwrap();
    back_up_prune_and_restore(Store::gcs(folder.path()), folder.path(), "NoSuchBucket");
}

#[test]
#[ignore = "needs Azurite: make full SHARD=clouds"]
fn azure_blob_storage_holds_an_archive() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::azure(folder.path(), &[]);
    back_up_prune_and_restore(store, folder.path(), "ContainerNotFound");
}

#[test]
#[ignore = "needs Azurite: make full SHARD=clouds"]
fn azure_signatures_work_and_stay_secret() {
    let folder = tempfile::tempdir().unwrap();
    let mut store = Store::azure(folder.path(), &[]);
    let (server, _) = start_single(Kind::Cairn, folder.path(), &[]);
    store.variables.remove("AZURE_STORAGE_KEY");
    let mut use_signature = |text: String| {
        store.variables.insert("AZURE_STORAGE_SAS_TOKEN", text);
        let output = store.run(&["check"]);
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!printed.contains("sig="), "{printed}");
        printed
    };

    let printed = use_signature(container_signature("rl"));
    assert!(printed.contains("needs blobs/write"), "{printed}");
    let printed = use_signature(container_signature("rl").replace("sp=rl", "sp=rwdl"));
    assert!(printed.contains("FAILED   list"), "{printed}");
    // These are the permissions that the check prints. The portal puts a question mark in front.
    let printed = use_signature(format!("?{}", container_signature("rwdl")));
    assert!(
        !printed.contains("FAILED") && printed.contains("permissions rwdl"),
        "{printed}"
    );
    assert_eq!(store.azure_blobs(), Vec::<String>::new());

    store.take_base(&server);
    let endpoint = &store.variables[store.endpoint_variable];
    let text = format!(
        "AccountName={AZURE_ACCOUNT};BlobEndpoint={endpoint};SharedAccessSignature={}",
        container_signature("rl")
    );
    store.variables = [("AZURE_STORAGE_CONNECTION_STRING", text)].into();
    store.run_expecting_success(&["check", "--read-only"]);
    store.start_restored(&folder.path().join("restored"), &[]);
}
