//! Sends valid and invalid random JSON to both servers. The responses must be equal.
//!
//! `CAIRN_REQUESTS` sets the number of requests, `CAIRN_SEED` the random seed. A failure prints both.

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use e2e::setting;
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{HttpRequest, ServerPair};

/// The default number of requests.
const REQUESTS: u64 = 3000;
/// The maximum number of differences that are printed.
const MAX_SHOWN_DIFFERENCES: usize = 20;
/// The maximum nesting depth of messages.
const MAX_DEPTH: usize = 6;

/// Paths that are not tested. They change authentication or membership, or their responses always differ (times, random
/// IDs, sizes), or they are streams, for which Cairn reports undecodable requests differently.
const SKIPPED_PATHS: &[&str] = &[
    "/v3/auth/disable",
    "/v3/auth/enable",
    "/v3/cluster/member/add",
    "/v3/election/",
    "/v3/kv/lease/timetolive",
    "/v3/lease/grant",
    "/v3/lease/keepalive",
    "/v3/lease/timetolive",
    "/v3/lock/",
    "/v3/maintenance/",
    "/v3/watch",
];

/// The values of `bytes` fields. Go's sort is stable for so few keys, so both servers order equal sort fields alike.
const BYTE_STRINGS: &[&[u8]] = &[b"a", b"b", b"ab", b"b\xff\xfe", b"c", b"\0", b""];
/// The values of string fields, as JSON.
const TEXTS: &[&str] = &[
    r#""a""#,
    r#""""#,
    r#""root""#,
    r#""\u00e9 <&>""#,
    r#""\ud83d\ude00 \t""#,
    r#""http://127.0.0.1:3""#,
];
/// The values of numeric fields, as JSON. Numbers may be quoted.
const NUMBERS: &[&str] = &["0", "1", "\"2\"", "3", "\"5\"", "7", "2e1", "30.0", "-1"];
/// Unusual values, some of which are valid for some field types.
const UNUSUAL_VALUES: &[&str] = &[
    "null",
    "true",
    "\"true\"",
    "1.5",
    "1e400",
    "-0",
    "01",
    "+1",
    "\"+1\"",
    "\" 1\"",
    "\"1e2\"",
    "9223372036854775807",
    "9223372036854775808",
    "\"-9223372036854775809\"",
    "18446744073709551616",
    "\"\"",
    "\"YQ\"",
    "\"Y!==\"",
    "\"\\u00\"",
    "\"\\ud800\"",
    "\"\\x\"",
    "\"\u{7f}\"",
    "\"\u{1}\"",
    "[]",
    "{}",
    "[null]",
    "[[]]",
    "{\"a\":1}",
    "nul",
    "NaN",
    "\"NaN\"",
    "'a'",
    "",
];
/// Characters that are inserted into a body to break its syntax.
const NOISE: &[char] = &[
    '{', '}', '[', ']', ',', ':', '"', '\\', ' ', '\n', '0', '9', '-', '.', 'e', 'n', 't', 'é',
    '\u{0}', '/',
];

/// Generates random JSON for a protobuf message type. Most of it is valid.
struct BodyGenerator {
    rng: StdRng,
}

impl BodyGenerator {
    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    fn body(&mut self, descriptor: &MessageDescriptor) -> String {
        let mut body = self.random_message(descriptor, 0);

        // Sometimes break the syntax.
        if self.rng.random_bool(0.15) {
            let offsets: Vec<usize> = body.char_indices().map(|(offset, _)| offset).collect();
            let offset = self.one_of(&offsets);
            match self.rng.random_range(0..3) {
                0 => body.truncate(offset),
                1 => drop(body.remove(offset)),
                _ => body.insert(offset, self.one_of(NOISE)),
            }
        }
        body
    }

    fn random_message(&mut self, descriptor: &MessageDescriptor, depth: usize) -> String {
        let mut fields = Vec::new();
        for field in descriptor.fields().filter(|_| depth < MAX_DEPTH) {
            // A field is absent or present about equally often. Rarely it is given twice, which is invalid.
            let times = match self.rng.random_range(0..100) {
                0..50 => 0,
                50..98 => 1,
                _ => 2,
            };
            for _ in 0..times {
                fields.push(self.random_field(&field, depth));
            }
        }
        if self.rng.random_bool(0.03) {
            fields.push(format!("\"unknown\":{}", self.one_of(UNUSUAL_VALUES)));
        }
        let separator = self.one_of(&[",", ",", " , ", ",\n\t"]);
        format!("{{{}}}", fields.join(separator))
    }

    fn random_field(&mut self, field: &FieldDescriptor, depth: usize) -> String {
        // The name is mostly the protobuf name, sometimes the camel-case JSON name, and rarely in (invalid) capitals.
        let name = match self.rng.random_range(0..20) {
            0 => field.name().to_uppercase(),
            1..6 => field.json_name().to_owned(),
            _ => field.name().to_owned(),
        };
        // Sometimes a list field gets a single value instead of a list, which is invalid.
        let value = if field.is_list() && self.rng.random_bool(0.95) {
            let length = self.rng.random_range(0..3);
            let values: Vec<String> = (0..length).map(|_| self.value(field, depth)).collect();
            format!("[{}]", values.join(","))
        } else {
            self.value(field, depth)
        };
        format!("\"{name}\":{value}")
    }

    fn value(&mut self, field: &FieldDescriptor, depth: usize) -> String {
        if self.rng.random_bool(0.04) {
            return self.one_of(UNUSUAL_VALUES).to_owned();
        }
        match field.kind() {
            Kind::Bytes => {
                let key = self.one_of(BYTE_STRINGS);
                if self.rng.random_bool(0.9) {
                    format!("\"{}\"", STANDARD.encode(key))
                } else {
                    format!("\"{}\"", URL_SAFE_NO_PAD.encode(key))
                }
            }
            Kind::Bool => self.one_of(&["true", "false"]).to_owned(),
            Kind::String => self.one_of(TEXTS).to_owned(),
            Kind::Enum(descriptor) => {
                let names: Vec<String> = descriptor
                    .values()
                    .map(|value| value.name().to_owned())
                    .collect();
                // An enum is given as an unusual or invalid value, by number, or by name.
                match self.rng.random_range(0..10) {
                    0 => self
                        .one_of(&["9", "-1", "\"1\"", "\"NONE\"", "1.0"])
                        .to_owned(),
                    1..3 => self.rng.random_range(0..names.len()).to_string(),
                    _ => format!("\"{}\"", names.choose(&mut self.rng).unwrap()),
                }
            }
            Kind::Message(descriptor) => self.random_message(&descriptor, depth + 1),
            _ => self.one_of(NUMBERS).to_owned(),
        }
    }
}

/// The gateway's paths that are not skipped, each with its request type.
fn paths() -> Vec<(&'static str, MessageDescriptor)> {
    let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
    let request_type_of = |name: &str| {
        let (service, method) = name.rsplit_once('.').unwrap();
        let service = pool.get_service_by_name(service).unwrap();
        let method = service
            .methods()
            .find(|candidate| candidate.name() == method);
        method.unwrap().input()
    };
    rest::PATHS
        .iter()
        .filter(|(path, _)| {
            !SKIPPED_PATHS
                .iter()
                .any(|skipped| path.starts_with(skipped))
        })
        .map(|(path, method)| (*path, request_type_of(method)))
        .collect()
}

#[test]
fn random_bodies_match_etcd() {
    let seed = setting("CAIRN_SEED", 1);
    let requests = setting("CAIRN_REQUESTS", REQUESTS);
    println!("CAIRN_SEED={seed} CAIRN_REQUESTS={requests}");
    let pair = ServerPair::start(&["--bcrypt-cost=4", "--unsafe-no-fsync"]);
    // Grant leases with IDs from `NUMBERS`, so that some random requests name an existing lease.
    for id in [1, 2, 5, 7] {
        let body = format!(r#"{{"TTL":"1000000","ID":"{id}"}}"#);
        pair.compare(HttpRequest::post("/v3/lease/grant", &body));
    }

    let paths = paths();
    // The KV paths have the most complex requests, so they get most of the traffic.
    let kv_paths: Vec<_> = paths
        .iter()
        .filter(|(path, _)| path.starts_with("/v3/kv"))
        .collect();

    let mut generator = BodyGenerator {
        rng: StdRng::seed_from_u64(seed),
    };
    let mut differences = Vec::new();
    let mut accepted = 0;
    for _ in 0..requests {
        let (path, input) = if generator.rng.random_bool(0.7) {
            *kv_paths.choose(&mut generator.rng).unwrap()
        } else {
            paths.choose(&mut generator.rng).unwrap()
        };

        let body = generator.body(input);
        let request = HttpRequest::post(path, &body);
        let [etcd, cairn] = pair.ports().map(|port| request.send(port).normalized());
        accepted += u64::from(etcd.status == 200);
        if etcd != cairn {
            differences.push(format!(
                "{path} {body}\n etcd:  {etcd:?}\n cairn: {cairn:?}"
            ));
        }
        if differences.len() == MAX_SHOWN_DIFFERENCES {
            break;
        }
    }

    assert!(differences.is_empty(), "{}", differences.join("\n"));
    // At least a fifth of the requests must be valid, or the test would cover only parse errors.
    println!("{accepted} of {requests} were taken");
    assert!(accepted > requests / 5);
}
