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
const FILE_COUNT: u64 = 8;

/// The rows of a database: bucket name, then key, then value.
type Content = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Runs `bolttool` on a file. The error is bbolt's message.
fn bolttool(command: &str, file: &Path, extra_arguments: &[&str]) -> Result<Vec<u8>, String> {
    let mut tool = Command::new(tool("bolttool"));
    let output = tool
        .arg(command)
        .arg(file)
        .args(extra_arguments)
        .output()
        .unwrap();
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
    let report: Value = serde_json::from_slice(&bolttool("read", file, &[])?).unwrap();
    let decode_base64 = |value: &Value| STANDARD.decode(value.as_str().unwrap()).unwrap();
    let parse_row = |row: &Value| (decode_base64(&row["key"]), decode_base64(&row["value"]));
    let rows = |bucket: &Value| {
        bucket["rows"]
            .as_array()
            .unwrap()
            .iter()
            .map(parse_row)
            .collect()
    };
    let buckets = report["buckets"].as_array().unwrap().iter();
    Ok(BboltView {
        content: buckets
            .map(|bucket| (decode_base64(&bucket["name"]), rows(bucket)))
            .collect(),
        page_bytes: report["page_bytes"].as_u64().unwrap(),
        free_pages: report["free_pages"].as_u64().unwrap(),
    })
}

/// Reads a file with Cairn's `bolt` crate, after checking all its pages.
fn read_with_cairn(file: &Path) -> Result<Content, Error> {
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
fn assert_bbolt_and_cairn_read(file: &Path, content: &Content) {
    let bbolt_view = read_with_bbolt(file).unwrap();
    // Not assert_eq: its message would be megabytes long.
    assert!(&bbolt_view.content == content, "bbolt found other rows");
    assert!(
        &read_with_cairn(file).unwrap() == content,
        "we found other rows"
    );
}

/// The size of bbolt's page header, and of each element header that follows it.
const HEADER_BYTES: usize = 16;
/// The maximum length of a key in etcd's bucket `key`: a revision and a tombstone mark.
const MAX_REVISION_KEY_BYTES: usize = 18;

/// Writes `content` with Cairn's writer, which first plans the file's layout. A snapshot announces the bucket `key`
/// only by its total size. To cover that path too, large buckets with short keys are announced in the same way.
fn write_with_cairn(file: &Path, content: &Content) {
    let mut planner = Planner::new();
    for (name, rows) in content {
        if rows.len() > 10_000 && rows.keys().all(|key| key.len() <= MAX_REVISION_KEY_BYTES) {
            let row_sizes = rows
                .iter()
                .map(|(key, value)| HEADER_BYTES + key.len() + value.len());
            let bucket_bytes = row_sizes.sum::<usize>() as u64;
            planner
                .reserve_bucket(name, bucket_bytes, MAX_REVISION_KEY_BYTES)
                .unwrap();
            continue;
        }
        planner.bucket(name).unwrap();
        for (key, value) in rows {
            planner.row(key, value.len()).unwrap();
        }
    }

    let plan = planner.finish().unwrap();
    let planned_bytes = plan.file_bytes();
    let sink = BufWriter::new(File::create(file).unwrap());
    let mut writer = Writer::new(plan, sink).unwrap();
    for (name, rows) in content {
        writer.bucket(name).unwrap();
        for (key, value) in rows {
            writer.row(key, value).unwrap();
        }
    }
    writer.finish().unwrap();
    assert_eq!(fs::metadata(file).unwrap().len(), planned_bytes);
}

/// Random rows, mostly short, with some long keys and some empty or multi-page values. `bolttool change` modifies keys
/// of this form.
fn random_rows(rng: &mut StdRng, row_count: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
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
    (0..row_count).map(row).collect()
}

/// One empty bucket, and three buckets with few or many random rows.
fn random_content(seed: u64) -> Content {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut content = Content::new();
    content.insert(b"empty".to_vec(), BTreeMap::new());
    for name in ["first", "second", "third"] {
        let row_count = [1, 30, 3000][rng.random_range(0..3)];
        content.insert(name.into(), random_rows(&mut rng, row_count));
    }
    content
}

/// Trees of all heights: many short rows, branches with a few of the longest keys, and branches that fit only one key
/// each. The last kind would make bbolt's deletes fail if our writer produced a branch with a single child.
fn deep_trees() -> Content {
    let short_row = |i: u64| (i.to_be_bytes().to_vec(), vec![i as u8; 30]);
    let longest_key_row = |i: u8| {
        let mut key = vec![1; MAX_KEY_BYTES];
        key[0] = i;
        (key, vec![i; 100])
    };
    let alternating_row = |i: usize| {
        let mut key = format!("key{i:04}").into_bytes();
        if i.is_multiple_of(2) {
            key.resize(3000, 0);
        }
        (key, vec![i as u8; 400])
    };
    Content::from([
        (b"empty".to_vec(), BTreeMap::new()),
        (b"first".to_vec(), (0..40_000).map(short_row).collect()),
        (b"second".to_vec(), (0..60).map(longest_key_row).collect()),
        (b"third".to_vec(), (0..2000).map(alternating_row).collect()),
    ])
}

#[test]
fn bbolt_reads_and_modifies_our_files() {
    let folder = tempfile::tempdir().unwrap();
    for seed in 0..FILE_COUNT {
        let file = folder.path().join(format!("{seed}.db"));
        let content = match seed {
            0 => Content::new(),
            1 => deep_trees(),
            seed => random_content(seed),
        };
        write_with_cairn(&file, &content);
        println!("seed {seed}, {} bytes", fs::metadata(&file).unwrap().len());
        assert_bbolt_and_cairn_read(&file, &content);
        // bbolt changes the file in 25 random transactions, and checks all pages after each.
        bolttool("change", &file, &[&seed.to_string(), "25"]).unwrap();
        let changed = read_with_bbolt(&file).unwrap();
        assert_bbolt_and_cairn_read(&file, &changed.content);
        // Only the file without buckets stays the same.
        assert_eq!(changed.content == content, seed == 0);
        // Write the result again with our writer.
        write_with_cairn(&file, &changed.content);
        assert_bbolt_and_cairn_read(&file, &changed.content);
    }
}

#[test]
fn we_read_files_of_bbolt() {
    let folder = tempfile::tempdir().unwrap();
    for seed in 0..FILE_COUNT {
        // (page size, further options of bolttool)
        for (page_bytes, options) in [
            ("1024", &[][..]),
            ("4096", &[]),
            ("16384", &["unsynced"]),
            ("65536", &[]),
        ] {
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
            assert_bbolt_and_cairn_read(&file, &bbolt_view.content);
        }
    }
}

/// A freelist of more than 65,535 pages has another encoding, and itself spans many pages.
#[test]
fn we_read_freelist_above_65535_pages() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("db");
    // Seed 1, 10 transactions, pages of 1024 bytes. "longfree" makes the freelist very long.
    bolttool("write", &file, &["1", "10", "1024", "longfree"]).unwrap();
    let bbolt_view = read_with_bbolt(&file).unwrap();
    assert!(bbolt_view.free_pages > u64::from(u16::MAX));
    assert_bbolt_and_cairn_read(&file, &bbolt_view.content);
}

/// etcd has no nested buckets. Their pages are checked, and their rows are not mistaken for the parent's.
#[test]
fn nested_buckets_are_checked_but_not_read() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("db");
    // Seed 1, 10 transactions, pages of 4096 bytes. "nested" adds buckets inside the bucket "outer".
    bolttool("write", &file, &["1", "10", "4096", "nested"]).unwrap();
    read_with_bbolt(&file).unwrap();
    let database = Database::open(File::open(&file).unwrap()).unwrap();
    database.check().unwrap();
    assert!(database.buckets().unwrap().contains(&b"outer".to_vec()));
    // Reading the rows of "outer" fails at its first nested bucket, "inline".
    let error = database
        .rows(b"outer")
        .unwrap()
        .next()
        .unwrap()
        .unwrap_err();
    assert!(error.to_string().contains(r#""inline""#), "{error}");
}

/// A control test: comparing with bbolt would prove nothing if `bolttool` accepted every file.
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
    write_with_cairn(&file, &content);
    let good = fs::read(&file).unwrap();

    let assert_bbolt_and_cairn_refuse = |bytes: &[u8], expected_text: &str| {
        fs::write(&file, bytes).unwrap();
        assert!(read_with_bbolt(&file).is_err());
        let error = read_with_cairn(&file).unwrap_err().to_string();
        assert!(error.contains(expected_text), "{error}");
    };

    // Put keys out of order: find a leaf whose first two keys have the same length, and copy the second over the first.
    let leaf_page = good.chunks(PAGE_BYTES).position(|page| {
        let count = u16::from_le_bytes([page[COUNT_OFFSET], page[COUNT_OFFSET + 1]]);
        // Elements are as long as the page header. Bytes 8 to 12 of an element are the length of its key.
        let key_length = |element: usize| &page[HEADER_BYTES * (element + 1)..][8..12];
        page[FLAGS_OFFSET] == LEAF_FLAG && count > 2 && key_length(0) == key_length(1)
    });
    let page_start = leaf_page.unwrap() * PAGE_BYTES;
    // Bytes 4 to 8 of an element are the distance from the element to its key.
    let key_offset = |element: usize| {
        let offset = page_start + HEADER_BYTES * (element + 1);
        let distance = u32::from_le_bytes(good[offset + 4..offset + 8].try_into().unwrap());
        offset + distance as usize
    };
    let mut bytes = good.clone();
    let second_key = &good[key_offset(1)..][.."key0000".len()];
    bytes[key_offset(0)..][..second_key.len()].copy_from_slice(second_key);
    assert_bbolt_and_cairn_refuse(&bytes, "is not behind");

    // A page that is free and in use: the freelist on page 2 gets one entry, page 3.
    let mut bytes = good.clone();
    bytes[2 * PAGE_BYTES + COUNT_OFFSET] = 1;
    bytes[2 * PAGE_BYTES + HEADER_BYTES] = 3;
    assert_bbolt_and_cairn_refuse(&bytes, "page 3 is damaged: is in use and in the freelist");

    // Wrong checksums in both meta pages.
    let mut bytes = good.clone();
    bytes[META_CHECKSUM_OFFSET] ^= 1;
    bytes[PAGE_BYTES + META_CHECKSUM_OFFSET] ^= 1;
    assert_bbolt_and_cairn_refuse(&bytes, "checksum");

    fs::write(&file, &good).unwrap();
    assert_bbolt_and_cairn_read(&file, &content);
}

async fn hash(url: &str) -> HashKvResponse {
    let mut maintenance = MaintenanceClient::new(client::channel(url));
    let request = HashKvRequest { revision: 0 };
    client::eventually("hash", async || maintenance.hash_kv(request).await)
        .await
        .into_inner()
}

/// Runs puts, overwrites, deletes, leases and a compaction, so that the file is a realistic etcd database.
async fn write_keys_and_leases(url: &str, lease_ids: RangeInclusive<i64>) {
    let mut kv = KvClient::new(client::channel(url));
    let mut revision = 0;
    for i in 0..1500 {
        // Every hundredth value spans many pages, and each of the 700 keys is overwritten.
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
    for id in lease_ids {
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
    write_keys_and_leases(etcd.url(), 1..=20).await;
    let hash_before = hash(etcd.url()).await;
    etcd.stop();

    // Both readers find etcd's keys, leases and metadata in its file.
    let file = folder.path().join("data/member/snap/db");
    let content = read_with_bbolt(&file).unwrap().content;
    assert_bbolt_and_cairn_read(&file, &content);
    assert!(content[b"key".as_slice()].len() > 500);
    assert_eq!(content[b"lease".as_slice()].len(), 20);
    assert!(content[b"meta".as_slice()].contains_key(b"consistent_index".as_slice()));

    // Replace etcd's file with a file of ours that has the same rows.
    let rewritten = folder.path().join("ours");
    write_with_cairn(&rewritten, &content);
    assert_bbolt_and_cairn_read(&rewritten, &content);
    assert!(fs::metadata(&rewritten).unwrap().len() <= fs::metadata(&file).unwrap().len());
    fs::rename(&rewritten, &file).unwrap();
    etcd.restart();
    let hash_after = hash(etcd.url()).await;
    assert_eq!(hash_after.hash, hash_before.hash);
    assert_eq!(hash_after.hash_revision, hash_before.hash_revision);
    assert_eq!(hash_after.compact_revision, hash_before.compact_revision);
    let last = client::get(etcd.url(), "/last", false).await;
    assert_eq!(last.as_deref(), Some("word"));

    // etcd can also write to the rewritten file, and restart from it.
    write_keys_and_leases(etcd.url(), 21..=30).await;
    let hash_before = hash(etcd.url()).await;
    etcd.stop();
    let content = read_with_bbolt(&file).unwrap().content;
    assert_bbolt_and_cairn_read(&file, &content);
    etcd.restart();
    assert_eq!(hash(etcd.url()).await.hash, hash_before.hash);
}
