//! Sizes to the byte, the rows for many shapes of keys, and when a scan is out of date.

use std::sync::atomic::AtomicU64;

use super::*;
use crate::text::escape;

/// Keys with the lengths of their values.
type Contents = Vec<(Vec<u8>, usize)>;
/// The key with a number.
type Shape = fn(u64) -> Vec<u8>;

/// Each shape with the row that has its keys.
const SHAPES: [(&str, Shape); 14] = [
    ("order:", |n| format!("order:{n:04}").into()),
    ("com.example.", |n| format!("com.example.{n}.id").into()),
    ("user_", |n| format!("user_{n}").into()),
    ("inode", |n| format!("inode{n:06}").into()),
    ("A", |n| [b"A", &n.to_le_bytes()[..], b"I"].concat()),
    ("C", |n| [b"C", &n.to_be_bytes()[..]].concat()),
    ("jfs", |n| {
        let kind = [b"jfs\xfdA", b"jfs\xfdD"][n as usize % 2];
        [kind, &n.to_le_bytes()[..]].concat()
    }),
    ("tuple", |n| format!("tuple\0{n}\0").into()),
    ("session|", |n| format!("session|{:016x}", hash(n)).into()),
    ("blob", |n| [b"blob", &hash(n).to_le_bytes()[..]].concat()),
    ("/app/", |n| format!("/app/{:x}/state", hash(n)).into()),
    ("tenant-", |n| format!("tenant-{n}/config").into()),
    ("订单", |n| format!("订单{n}").into()),
    ("订阅", |n| format!("订阅{n}").into()),
];

fn hash(number: u64) -> u64 {
    let mixed = (number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

fn family(count: u64, length: usize, shape: impl Fn(u64) -> Vec<u8>) -> Contents {
    (0..count).map(|number| (shape(number), length)).collect()
}

fn measure(store: &Arc<MemoryStore>, max_bytes: usize, prefix: &Bytes) -> Space {
    block_on(async {
        let state = State::at(store.clone(), &Span::Prefix(prefix.clone()), None).await?;
        Space::measure_within(max_bytes, &state, prefix, &AtomicU64::new(0)).await
    })
}

fn fill(store: &MemoryStore, contents: &Contents) {
    store.change(|writer| {
        for (key, length) in contents {
            let request = PutRequest {
                key: key.clone().into(),
                value: vec![7; *length].into(),
                ..PutRequest::default()
            };
            writer.put(&request).unwrap();
        }
    });
}

/// What `cairn du` shows by default.
fn divide(contents: &Contents, max_bytes: usize) -> Part {
    let store = MemoryStore::new(usize::MAX, &[]);
    fill(&store, contents);
    measure(&store, max_bytes, &Bytes::new()).divide(&Bytes::new(), 4, 20)
}

/// The names, each after a dash for each level below the first.
fn rows(contents: &[Contents]) -> Vec<String> {
    let whole = divide(&contents.concat(), usize::MAX);
    let parts = whole.flatten().into_iter().skip(1);
    parts
        .map(|(depth, part)| "-".repeat(depth - 1) + &escape(&part.prefix))
        .collect()
}

/// The size of the keys with a prefix, by a plain comparison of each state with the next.
fn model_size(store: &MemoryStore, compacted: i64, prefix: &[u8]) -> Size {
    let states = store.states.lock();
    let mut size = Size::default();
    for (index, keys) in states.iter().enumerate().skip(compacted as usize - 1) {
        for (key, value) in keys.iter().filter(|(key, _)| key.starts_with(prefix)) {
            let bytes = (key.len() + value.len()) as u64;
            match states.get(index + 1).map(|next| next.get(key)) {
                None => (size.keys, size.live_bytes) = (size.keys + 1, size.live_bytes + bytes),
                Some(None) => size.history_bytes += bytes + key.len() as u64,
                Some(Some(next)) if next != value => size.history_bytes += bytes,
                Some(Some(_)) => {}
            }
        }
    }
    size
}

/// The parts of each row lie inside of it, and have no key in common. So with its rest they add up to it.
fn assert_nested(whole: &Part) {
    for (_, outer) in whole.flatten() {
        let mut sum = outer.rest();
        for part in &outer.parts {
            sum += part.size;
            assert!(part.prefix.starts_with(&outer.prefix) && part.prefix != outer.prefix);
            let overlaps = |other: &&Part| other.prefix.starts_with(&part.prefix);
            assert_eq!(outer.parts.iter().filter(overlaps).count(), 1);
        }
        assert_eq!(sum, outer.size);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn du_agrees_to_the_byte_with_a_plain_scan(
        writes in writes(200),
        prefix in "[ab/]{0,2}",
        compaction: prop::sample::Index,
        // The small size holds twenty prefixes.
        max_bytes in prop::sample::select(&[3300, usize::MAX][..]),
        limit in prop::sample::select(&[0, 7, usize::MAX][..]),
    ) {
        let store = MemoryStore::new(usize::MAX, &writes);
        let compacted = compaction.index(store.revision() as usize) as i64 + 1;
        store.change(|writer| writer.compact(compacted).unwrap());
        let prefix = Bytes::from(prefix);
        let space = measure(&store, max_bytes, &prefix);
        let whole = space.divide(&prefix, usize::MAX, limit);

        prop_assert_eq!(space.total, model_size(&store, compacted, &prefix));
        let parts = whole.flatten();
        prop_assert!(parts.len() - 1 <= limit);
        assert_nested(&whole);
        for (_, part) in &parts {
            let expected = model_size(&store, compacted, &part.prefix);
            prop_assert!(part.size == expected || (!part.is_exact && part.size.bytes() < expected.bytes()));
            prop_assert_eq!(space.divide(&part.prefix, 0, 0).size, part.size);
        }
        let mut live = store.keys_at(store.revision());
        live.retain(|key, _| key.starts_with(&prefix));
        let largest = live.iter().map(|(key, value)| (key.len() + value.len()) as u64).max();
        prop_assert_eq!(space.largest_keys.first().map(|key| key.bytes), largest);
    }

    #[test]
    fn each_large_family_of_keys_has_its_row(
        shapes in prop::sample::subsequence(&SHAPES[..], 1..6),
        sizes in prop::collection::vec((300..700_u64, prop::sample::select(&[0, 30, 1000][..])), 6),
        has_huge_key: bool,
        max_bytes in prop::sample::select(&[100_000, usize::MAX][..]),
    ) {
        let families = shapes.iter().zip(sizes).map(|((_, shape), (count, length))| family(count, length, shape));
        let mut contents = families.collect::<Vec<_>>().concat();
        let mut names: Vec<_> = shapes.iter().map(|(name, _)| *name).collect();
        if has_huge_key {
            contents.push((b"dump".into(), 500_000));
            names.push("dump");
        }
        let size_of = |prefix: &[u8]| {
            let keys = contents.iter().filter(|(key, _)| key.starts_with(prefix));
            keys.fold((0, 0), |(count, bytes), (key, length)| (count + 1, bytes + (key.len() + length) as u64))
        };
        let whole = divide(&contents, max_bytes);
        let parts = whole.flatten();

        assert_nested(&whole);
        for (_, part) in &parts {
            prop_assert_eq!((part.size.keys, part.size.live_bytes), size_of(&part.prefix));
            prop_assert!(part.is_exact && !part.prefix.contains(&0), "{:?}", part.prefix);
        }
        let total = whole.size.bytes();
        prop_assert!(whole.rest().bytes() < total / 20, "{whole:#?}");
        // So little memory loses names that a real scan keeps.
        if max_bytes == usize::MAX {
            for name in names.iter().filter(|name| size_of(name.as_bytes()).1 > total / 7) {
                prop_assert!(parts.iter().any(|(_, part)| part.prefix == *name), "{name}: {whole:#?}");
            }
            prop_assert!(parts.iter().filter(|(_, part)| part.size.bytes() < total / 200).count() <= 5, "{whole:#?}");
        }
    }
}

#[test]
fn one_family_has_one_row() {
    for (name, shape) in SHAPES {
        let expected = match name {
            "jfs" => vec![name, r"-jfs\xfdA", r"-jfs\xfdD"],
            _ => vec![name],
        };
        let mut found = rows(&[family(2000, 100, shape)]);
        // A few of its small folders may follow.
        found.retain(|row| !row.starts_with("-/app/"));
        assert_eq!(found, expected);
    }
}

#[test]
fn rows_follow_the_branches_below_a_prefix() {
    let named = |start: &'static str, count, length| {
        family(count, length, |n| format!("{start}{n:04}").into())
    };
    assert_eq!(
        rows(&[
            named("shop.orders.eu.", 500, 100),
            named("shop.orders.us.", 300, 100),
            named("shop.offers.", 200, 100),
            named("/app/index", 400, 100),
            named("/app/inode", 300, 100),
            named("/app/config/", 1, 0),
        ]),
        [
            "shop.",
            "-shop.orders.",
            "--shop.orders.eu.",
            "--shop.orders.us.",
            "-shop.offers.",
            "/app/",
            "-/app/index",
            "-/app/inode",
            "-/app/config/",
        ]
    );
    let huge = vec![(b"order:0042.pdf".into(), 1 << 20)];
    assert_eq!(
        rows(&[named("order:", 1000, 10), huge]),
        ["order:", "-order:0042.pdf"]
    );
}

#[test]
fn hashes_without_a_prefix_have_rows_only_if_those_are_large() {
    let digits = rows(&[family(2000, 10, |n| format!("{:016x}", hash(n)).into())]);
    let first_level = digits.iter().filter(|row| row.len() == 1);
    assert_eq!(first_level.count(), 16, "{digits:?}");

    let raw = family(5000, 10, |n| hash(n).to_be_bytes().into());
    let config = family(100, 10, |n| format!("config/{n}").into());
    assert_eq!(rows(&[raw, config]), ["config/"]);
}

#[test]
fn kubernetes_has_the_rows_of_its_folders() {
    let folders = [
        ("pods/kube-system/coredns-", 300),
        ("pods/kube-public/web-", 200),
        ("persistentvolumes/pvc-", 90),
        ("persistentvolumeclaims/default/data-", 80),
        ("secrets/default/token-", 70),
        ("services/specs/default/web-", 60),
        ("apiextensions.k8s.io/customresourcedefinitions/crd-", 30),
        ("apiregistration.k8s.io/apiservices/v", 1),
    ];
    let contents = folders.map(|(start, count)| {
        family(count, 1000, |n| {
            format!("/registry/{start}{:x}", hash(n)).into()
        })
    });
    let found = rows(&contents);
    assert_eq!(
        found.join(" ").replace("/registry/", ""),
        " -pods/ --pods/kube-system/ --pods/kube-public/ -persistentvolumes/ -persistentvolumeclaims/ \
         --persistentvolumeclaims/default/ -secrets/ --secrets/default/ -services/ --services/specs/ \
         ---services/specs/default/ -apiextensions.k8s.io/ --apiextensions.k8s.io/customresourcedefinitions/ \
         -apiregistration.k8s.io/ --apiregistration.k8s.io/apiservices/"
    );
}

#[test]
fn small_folder_with_much_history_stays_exact_among_many_keys() {
    let store = MemoryStore::new(usize::MAX, &[]);
    fill(&store, &family(5000, 100, |n| format!("/pods/{n}").into()));
    for _ in 0..100 {
        let leases = ["/leases/a/1", "/leases/b/1"];
        fill(&store, &leases.map(|key| (key.into(), 1000)).into());
    }
    let space = measure(&store, 100_000, &Bytes::new());
    let leases = space.divide(&"/leases/".into(), 1, 20);
    let sizes = leases.parts.iter();
    let sizes: Vec<_> = sizes.map(|part| (part.is_exact, part.size.keys)).collect();
    assert_eq!(sizes, [(true, 1), (true, 1)]);
    // A click into the few keys that were dropped needs a scan of its own.
    assert!(space.covers(b"/leases/") && !space.covers(b"/pods/123"));
}

#[test]
fn scan_is_outdated_by_large_changes_of_its_prefix() {
    type Edit = fn(&MemoryStore);
    let changes: [(bool, Edit); 7] = [
        (false, |_| {}),
        (false, |store| store.put("a/small", "value", 0)),
        (false, |store| fill(store, &vec![(b"b".into(), 100_000)])),
        (true, |store| fill(store, &vec![(b"a/new".into(), 10_000)])),
        (true, |store| fill(store, &vec![(b"a/big".into(), 0)])),
        (true, |store| {
            store.write(&Write::DeletePrefix("a/1".into()))
        }),
        (true, |store| {
            let newest = store.revision();
            store.change(|writer| writer.compact(newest)).unwrap();
        }),
    ];
    for (number, (is_large, change)) in changes.into_iter().enumerate() {
        let store = MemoryStore::new(usize::MAX, &[]);
        fill(&store, &family(100, 1000, |n| format!("a/{n}").into()));
        for _ in 0..2 {
            fill(&store, &vec![(b"a/big".into(), 20_000)]);
        }
        let space = measure(&store, usize::MAX, &Bytes::new());
        let mut drift = Drift::new(&space, &"a/".into());
        change(&store);
        assert_eq!(block_on(drift.is_large(&*store)), is_large, "{number}");

        // Small changes add up.
        let outdated = (0..10).map(|_| {
            fill(&store, &vec![(b"a/0".into(), 1000)]);
            block_on(drift.is_large(&*store))
        });
        let outdated: Vec<_> = outdated.collect();
        assert_eq!((outdated[3], outdated[9]), (is_large, true), "{number}");
    }
}
