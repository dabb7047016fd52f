//! Our bbolt code and bbolt itself each read what the other wrote. Also covers the files of a real etcd. The Go side is
//! `e2e/bolttool`, and `go.mod` pins bbolt.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::BufWriter,
    ops::RangeInclusive,
    path::Path,
    process::Command,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bolt::{Database, Error, MAX_KEY_BYTES, PAGE_BYTES, Planner, Writer};
use e2e::{Kind, Server, client, tool};
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, HashKvResponse, LeaseGrantRequest,
    PutRequest, kv_client::KvClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};
use serde_json::Value;

/// The number of files that each test with random rows creates.
const FILES: u64 = 8;

/// Rows of all buckets.
type Content = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Runs `bolttool` on a file. The error is bbolt's message.
fn bolttool(command: &str, file: &Path, more: &[&str]) -> Result<Vec<u8>, String> {
    let mut tool = Command::new(tool("bolttool"));
    let output = tool.arg(command).arg(file).args(more).output().unwrap();
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// What bbolt finds in a file, after its own check of all pages.
struct BboltView {
    content: Content,
    page_bytes: u64,
    free_pages: u64,
}

fn read_with_bbolt(file: &Path) -> Result<BboltView, String> {
    let found: Value = serde_json::from_slice(&bolttool("read", file, &[])?).unwrap();
    let bytes = |value: &Value| STANDARD.decode(value.as_str().unwrap()).unwrap();
    let row = |row: &Value| (bytes(&row["key"]), bytes(&row["value"]));
    let rows = |bucket: &Value| bucket["rows"].as_array().unwrap().iter().map(row).collect();
    let buckets = found["buckets"].as_array().unwrap().iter();
    Ok(BboltView {
        content: buckets
            .map(|bucket| (bytes(&bucket["name"]), rows(bucket)))
            .collect(),
        page_bytes: found["page_bytes"].as_u64().unwrap(),
        free_pages: found["free_pages"].as_u64().unwrap(),
    })
}

/// What we find, after our own check.
fn read(file: &Path) -> Result<Content, Error> {
    let database = Database::open(File::open(file).unwrap())?;
    database.check()?;
    let mut content = Content::new();
    for name in database.buckets()? {
        let rows = database
            .rows(&name)?
            .map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())));
        content.insert(name, rows.collect::<Result<_, _>>()?);
    }
    Ok(content)
}

/// Asserts that both readers find `content`.
fn assert_both_read(file: &Path, content: &Content) {
    let bbolt_view = read_with_bbolt(file).unwrap();
    // Not assert_eq: its message would be megabytes long.
    assert!(&bbolt_view.content == content, "bbolt found other rows");
    assert!(&read(file).unwrap() == content, "we found other rows");
}

/// The size of bbolt's page header, and of each element header that follows it.
const HEADER_BYTES: usize = 16;
/// The maximum length of a key in etcd's bucket `key`: a revision and a tombstone mark.
const REVISION_KEY_BYTES: usize = 18;

/// Writes `content` with our writer. Long buckets with short keys are reserved, as `key` is in a snapshot.
fn write(file: &Path, content: &Content) {
    let mut planner = Planner::new();
    for (name, rows) in content {
        if rows.len() > 10_000 && rows.keys().all(|key| key.len() <= REVISION_KEY_BYTES) {
            let bytes = rows
                .iter()
                .map(|(key, value)| HEADER_BYTES + key.len() + value.len());
            let bytes = bytes.sum::<usize>() as u64;
            planner
                .reserve_bucket(name, bytes, REVISION_KEY_BYTES)
                .unwrap();
            continue;
        }
        planner.bucket(name).unwrap();
        for (key, value) in rows {
            planner.row(key, value.len()).unwrap();
        }
    }

    let plan = planner.finish().unwrap();
    let length = plan.file_bytes();
    let sink = BufWriter::new(File::create(file).unwrap());
    let mut writer = Writer::new(plan, sink).unwrap();
    for (name, rows) in content {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    }
    writer.finish().unwrap();
    assert_eq!(fs::metadata(file).unwrap().len(), length);
}

/// Rows of all lengths, with keys that `bolttool change` modifies.
fn random_rows(rng: &mut StdRng, rows: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let row = |_| {
        let mut key = format!("key{:04}", rng.random_range(0..2000)).into_bytes();
        if rng.random_range(0..40) == 0 {
            key.resize(key.len() + rng.random_range(0..3000), 0);
        }
        let length = match rng.random_range(0..20) {
            0 => 0,
            1 => rng.random_range(0..20_000),
            _ => rng.random_range(0..200),
        };
        let mut value = vec![0; length];
        rng.fill_bytes(&mut value);
        (key, value)
    };
    (0..rows).map(row).collect()
}

fn random_content(seed: u64) -> Content {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut content = Content::new();
    content.insert(b"empty".to_vec(), BTreeMap::new());
    for name in ["first", "second", "third"] {
        let rows = [1, 30, 3000][rng.random_range(0..3)];
        content.insert(name.into(), random_rows(&mut rng, rows));
    }
    content
}

/// Trees of all heights: many short rows, branches with a few of the longest keys, and branches that fit only one key
/// each. With the last kind, bbolt's deletes reveal a branch that has a single child.
fn deep_trees() -> Content {
    let short = |i: u64| (i.to_be_bytes().to_vec(), vec![i as u8; 30]);
    let long = |i: u8| {
        let mut key = vec![1; MAX_KEY_BYTES];
        key[0] = i;
        (key, vec![i; 100])
    };
    let mixed = |i: usize| {
        let mut key = format!("key{i:04}").into_bytes();
        key.resize([3000, key.len()][i % 2], 0);
        (key, vec![i as u8; 400])
    };
    Content::from([
        (b"empty".to_vec(), BTreeMap::new()),
        (b"first".to_vec(), (0..40_000).map(short).collect()),
        (b"second".to_vec(), (0..60).map(long).collect()),
        (b"third".to_vec(), (0..2000).map(mixed).collect()),
    ])
}

#[test]
fn bbolt_reads_and_modifies_our_files() {
    let folder = tempfile::tempdir().unwrap();
    for seed in 0..FILES {
        let file = folder.path().join(format!("{seed}.db"));
        let content = match seed {
            0 => Content::new(),
            1 => deep_trees(),
            seed => random_content(seed),
        };
        write(&file, &content);
        println!("seed {seed}, {} bytes", fs::metadata(&file).unwrap().len());
        assert_both_read(&file, &content);
        // bbolt checks all pages after each of these transactions.
        bolttool("change", &file, &[&seed.to_string(), "25"]).unwrap();
        let changed = read_with_bbolt(&file).unwrap();
        assert_both_read(&file, &changed.content);
        assert_eq!(changed.content == content, seed == 0);
        // Write the result again with our writer.
        write(&file, &changed.content);
        assert_both_read(&file, &changed.content);
    }
}

#[test]
fn we_read_files_of_bbolt() {
    let folder = tempfile::tempdir().unwrap();
    for seed in 0..FILES {
        let sizes = ["1024", "4096", "16384", "65536"];
        for (page_bytes, options) in sizes.into_iter().zip([&[][..], &[], &["unsynced"], &[]]) {
            let file = folder.path().join(format!("{seed}-{page_bytes}.db"));
            let transactions = (seed * 6).to_string();
            let seed = seed.to_string();
            let arguments = [&[&seed, &transactions, page_bytes][..], options].concat();
            bolttool("write", &file, &arguments).unwrap();
            println!("{arguments:?}");
            let bbolt_view = read_with_bbolt(&file).unwrap();
            assert_eq!(bbolt_view.page_bytes.to_string(), page_bytes);
            assert!(
                bbolt_view.free_pages > 0,
                "there is nothing in the freelist"
            );
            assert_both_read(&file, &bbolt_view.content);
        }
    }
}

/// Such a freelist has another encoding, and spans many pages.
#[test]
fn we_read_freelist_above_65535_pages() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("db");
    bolttool("write", &file, &["1", "10", "1024", "longfree"]).unwrap();
    let bbolt_view = read_with_bbolt(&file).unwrap();
    assert!(bbolt_view.free_pages > u64::from(u16::MAX));
    assert_both_read(&file, &bbolt_view.content);
}

/// etcd has no nested buckets. Their pages are checked, and their rows are not mistaken for the parent's.
#[test]
fn nested_buckets_are_checked_but_not_read() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("db");
    bolttool("write", &file, &["1", "10", "4096", "nested"]).unwrap();
    read_with_bbolt(&file).unwrap();
    let database = Database::open(File::open(&file).unwrap()).unwrap();
    database.check().unwrap();
    assert!(database.buckets().unwrap().contains(&b"outer".to_vec()));
    let error = database
        .rows(b"outer")
        .unwrap()
        .next()
        .unwrap()
        .unwrap_err();
    assert!(error.to_string().contains(r#""inline""#), "{error}");
}

/// The comparison would prove nothing if bbolt's side accepted anything.
#[test]
fn bbolt_and_we_refuse_damaged_files() {
    // Offsets in a page of bbolt.
    const FLAGS_OFFSET: usize = 8;
    const COUNT_OFFSET: usize = 10;
    const META_CHECKSUM_OFFSET: usize = HEADER_BYTES + 56;
    const LEAF_FLAG: u8 = 2;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("db");
    let content = random_content(2);
    write(&file, &content);
    let good = fs::read(&file).unwrap();

    let both_refuse = |bytes: &[u8], expected_text: &str| {
        fs::write(&file, bytes).unwrap();
        assert!(read_with_bbolt(&file).is_err());
        let error = read(&file).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{error}");
    };

    // Keys out of order, in the first leaf that has two or more keys of the same length.
    let pages = good.chunks(PAGE_BYTES).position(|page| {
        let count = u16::from_le_bytes([page[COUNT_OFFSET], page[COUNT_OFFSET + 1]]);
        let key_length = |element: usize| &page[HEADER_BYTES * (element + 1)..][8..12];
        page[FLAGS_OFFSET] == LEAF_FLAG && count > 2 && key_length(0) == key_length(1)
    });
    let page_start = pages.unwrap() * PAGE_BYTES;
    // Bytes 4 to 8 of an element are the distance from the element to its key.
    let key_offset = |element: usize| {
        let offset = page_start + HEADER_BYTES * (element + 1);
        let distance = u32::from_le_bytes(good[offset + 4..offset + 8].try_into().unwrap());
        offset + distance as usize
    };
    let mut bytes = good.clone();
    let second_key = &good[key_offset(1)..][.."key0000".len()];
    bytes[key_offset(0)..][..second_key.len()].copy_from_slice(second_key);
    both_refuse(&bytes, "is not behind");

    // A page that is free and in use: the freelist on page 2 gets one entry, page 3.
    let mut bytes = good.clone();
    bytes[2 * PAGE_BYTES + COUNT_OFFSET] = 1;
    bytes[2 * PAGE_BYTES + HEADER_BYTES] = 3;
    both_refuse(&bytes, "page 3 is damaged: is in use and in the freelist");

    // The checksums of both meta pages.
    let mut bytes = good.clone();
    bytes[META_CHECKSUM_OFFSET] ^= 1;
    bytes[PAGE_BYTES + META_CHECKSUM_OFFSET] ^= 1;
    both_refuse(&bytes, "checksum");

    fs::write(&file, &good).unwrap();
    assert_both_read(&file, &content);
}

async fn hash(url: &str) -> HashKvResponse {
    let mut maintenance = MaintenanceClient::new(client::channel(url));
    let request = HashKvRequest { revision: 0 };
    client::eventually("hash", async || maintenance.hash_kv(request).await)
        .await
        .into_inner()
}

/// Runs puts, overwrites, deletes, leases and a compaction, so that the file is a realistic etcd database.
async fn fill(url: &str, leases: RangeInclusive<i64>) {
    let mut kv = KvClient::new(client::channel(url));
    let mut revision = 0;
    for i in 0..1500 {
        let value = match i % 100 {
            0 => "long".repeat(20_000),
            i => i.to_string(),
        };
        let request = PutRequest {
            key: format!("/key/{}", i % 700).into(),
            value: value.into(),
            ..PutRequest::default()
        };
        let put = kv.put(request).await.unwrap().into_inner();
        revision = put.header.unwrap().revision;
        if i % 200 == 0 {
            let request = DeleteRangeRequest {
                key: "/key/3".into(),
                range_end: "/key/4".into(),
                ..DeleteRangeRequest::default()
            };
            kv.delete_range(request).await.unwrap();
        }
    }

    let mut lease = LeaseClient::new(client::channel(url));
    for id in leases {
        let grant = LeaseGrantRequest { id, ttl: 10_000 };
        lease.lease_grant(grant).await.unwrap();
    }
    let compaction = CompactionRequest {
        revision: revision - 600,
        physical: true,
    };
    kv.compact(compaction).await.unwrap();
    client::put(url, "/last", "word").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_runs_on_our_rewrite_of_its_file() {
    let folder = tempfile::tempdir().unwrap();
    let mut etcd = Server::start(Kind::Etcd, folder.path(), &[]);
    fill(etcd.url(), 1..=20).await;
    let before = hash(etcd.url()).await;
    etcd.stop();

    let file = folder.path().join("data/member/snap/db");
    let content = read_with_bbolt(&file).unwrap().content;
    assert_both_read(&file, &content);
    assert!(content[b"key".as_slice()].len() > 500);
    assert_eq!(content[b"lease".as_slice()].len(), 20);
    assert!(content[b"meta".as_slice()].contains_key(b"consistent_index".as_slice()));

    // Replace etcd's file with a file of ours that has the same rows.
    let ours = folder.path().join("ours");
    write(&ours, &content);
    assert_both_read(&ours, &content);
    assert!(fs::metadata(&ours).unwrap().len() <= fs::metadata(&file).unwrap().len());
    fs::rename(&ours, &file).unwrap();
    etcd.restart();
    let after = hash(etcd.url()).await;
    assert_eq!(after.hash, before.hash);
    assert_eq!(after.hash_revision, before.hash_revision);
    assert_eq!(after.compact_revision, before.compact_revision);
    let last = client::get(etcd.url(), "/last", false).await;
    assert_eq!(last.as_deref(), Some("word"));

    // etcd can also write to it.
    fill(etcd.url(), 21..=30).await;
    let before = hash(etcd.url()).await;
    etcd.stop();
    let content = read_with_bbolt(&file).unwrap().content;
    assert_both_read(&file, &content);
    etcd.restart();
    assert_eq!(hash(etcd.url()).await.hash, before.hash);
}
