//! Draws what the neighbour does in one round. Its requests are built from the descriptors of the RPCs.

use std::fmt;

use base64::{Engine, engine::general_purpose::STANDARD};
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor,
    Value,
};
use proto::{
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request},
    keys::range_end,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{GREEDY, LEASE};

/// How often each RPC is drawn. Those that a tenant may not call are refused early, so they are rare.
const WEIGHTS: [(u32, &str); 4] = [
    (30, "KV.Range KV.Txn Watch.Watch"),
    (
        12,
        "KV.RangeStream KV.Put KV.DeleteRange Lease.LeaseTimeToLive Auth.Authenticate",
    ),
    (
        4,
        "Lease.LeaseGrant Lease.LeaseRevoke Lease.LeaseKeepAlive Lease.LeaseLeases Lock.Lock Lock.Unlock \
         Election.Campaign Election.Proclaim Election.Resign Election.Leader Election.Observe Health.Watch",
    ),
    (
        1,
        "KV.Compact Auth.AuthStatus Auth.AuthEnable Auth.AuthDisable Auth.UserAdd Auth.UserGet Auth.UserList \
         Auth.UserDelete Auth.UserChangePassword Auth.UserGrantRole Auth.UserRevokeRole Auth.RoleAdd Auth.RoleGet \
         Auth.RoleList Auth.RoleDelete Auth.RoleGrantPermission Auth.RoleRevokePermission Cluster.MemberList \
         Cluster.MemberAdd Cluster.MemberRemove Cluster.MemberUpdate Cluster.MemberPromote Maintenance.Status \
         Maintenance.Alarm Maintenance.Snapshot Maintenance.Defragment Maintenance.Hash Maintenance.HashKV \
         Maintenance.MoveLeader Maintenance.Downgrade Health.Check Health.List Journal.Follow Usage.List \
         Usage.Sample Site.Status Site.Change",
    ),
];

/// The default limits of a request.
const MAX_REQUEST_BYTES: usize = 1536 << 10;
const MAX_TXN_OPS: usize = 128;
/// The most that a list of equal elements takes of a request.
const MAX_LIST_BYTES: usize = MAX_REQUEST_BYTES / 3;
/// The neighbour keeps to these windows of HTTP/2's flow control, because it never reads the server's updates.
const STREAM_WINDOW: usize = 2_000_000;
const CONNECTION_WINDOW: usize = 15 << 20;
/// More connections than a member accepts.
const TOO_MANY_CONNECTIONS: usize = 21_000;
/// The most that the neighbour has open at once.
const MAX_CALLS: usize = 100_000;
const MAX_BYTES: usize = 2 << 30;
const MAX_DEPTH: usize = 5;
/// The longest lists that two levels of a transaction can both have.
const NESTED_OPS: usize = MAX_TXN_OPS / 2;

/// How the neighbour reads its responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    Fast,
    SlowLink,
    Never,
    /// It cancels each call at once, and makes it again.
    Cancels,
}

#[derive(Clone, Debug)]
pub struct Plan {
    pub has_limits: bool,
    pub method: MethodDescriptor,
    /// Set if the call goes through the JSON gateway.
    pub rest_path: Option<&'static str>,
    pub is_websocket: bool,
    pub request: DynamicMessage,
    pub has_token: bool,
    pub connections: usize,
    pub calls_per_connection: usize,
    /// Other than 1 only if the client streams.
    pub messages_per_call: usize,
    pub reading: Reading,
    /// Whether it replaces its connections again and again.
    pub reconnects: bool,
    /// Whether the request is a write that goes through a range of keys.
    pub is_long_write: bool,
}

fn weighted_methods() -> Vec<(MethodDescriptor, u32)> {
    let pool = DescriptorPool::decode(proto::ALL_DESCRIPTORS).unwrap();
    let mut methods = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            let name = format!("{}.{}", service.name(), method.name());
            let is_listed = |(_, names): &&(u32, &str)| names.split(' ').any(|known| known == name);
            let Some((weight, _)) = WEIGHTS.iter().find(is_listed) else {
                panic!("the hunt does not know {name}: give it a weight");
            };
            methods.push((method, *weight));
        }
    }
    methods
}

fn one_of<T: Clone>(rng: &mut StdRng, choices: &[T]) -> T {
    choices.choose(rng).unwrap().clone()
}

impl Plan {
    pub fn draw(seed: u64) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let methods = weighted_methods();
        let (method, _) = methods.choose_weighted(rng, |(_, weight)| *weight).unwrap();
        let request = std::iter::repeat_with(|| draw_message(rng, &method.input(), 0))
            .find(|request| request.encoded_len() < MAX_REQUEST_BYTES)
            .unwrap();
        let request_bytes = request.encoded_len() + size_of::<u64>();

        let rest_paths = rest::PATHS.iter();
        let rest_paths: Vec<_> = rest_paths
            .filter(|(_, name)| *name == method.full_name())
            .collect();
        let rest_path = rest_paths.choose(rng).filter(|_| rng.random_ratio(1, 4));
        let messages_per_call = if method.is_client_streaming() {
            one_of(rng, &[0, 1, 1, 300]).min(STREAM_WINDOW / request_bytes)
        } else {
            1
        };
        let call_bytes = request_bytes * messages_per_call.max(1);
        let calls_per_connection = match rest_path {
            Some(_) => 1,
            None => one_of(rng, &[1, 30, 3000]).min(CONNECTION_WINDOW / call_bytes),
        };
        let connections = one_of(rng, &[1, 1, 16, 16, 500, TOO_MANY_CONNECTIONS])
            .min(MAX_CALLS / calls_per_connection)
            .min(MAX_BYTES / (call_bytes * calls_per_connection));
        let readings = [
            Reading::Fast,
            Reading::SlowLink,
            Reading::Never,
            Reading::Cancels,
        ];

        Self {
            has_limits: rng.random(),
            is_long_write: is_long_write(method, &request),
            method: method.clone(),
            rest_path: rest_path.map(|(path, _)| *path),
            request,
            has_token: rng.random_ratio(9, 10),
            connections,
            calls_per_connection,
            messages_per_call,
            reading: one_of(rng, &readings),
            reconnects: rng.random_ratio(1, 4),
            is_websocket: rest_path.is_some() && rng.random_ratio(1, 3),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} bytes, {} connections x {} calls x {} messages, {:?}",
            self.rest_path.unwrap_or(self.method.name()),
            self.request.encoded_len(),
            self.connections,
            self.calls_per_connection,
            self.messages_per_call,
            self.reading
        )?;
        let traits = [
            (self.is_websocket, "websocket"),
            (self.reconnects, "reconnects"),
            (!self.has_token, "no token"),
            (self.has_limits, "limits"),
            (self.is_long_write, "long write"),
        ];
        let mut traits = traits.iter().filter(|(is_set, _)| *is_set);
        traits.try_for_each(|(_, name)| write!(f, ", {name}"))
    }
}

fn draw_message(rng: &mut StdRng, descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    // An empty message takes two bytes of a request, and over a hundred of memory.
    if depth > 0 && rng.random_ratio(1, 16) {
        return message;
    }
    let chosen: Vec<FieldDescriptor> = descriptor
        .oneofs()
        .map(|oneof| {
            // The first field is the costly one: a range, or the creation of a watch.
            let fields: Vec<_> = oneof.fields().collect();
            let is_first = rng.random_ratio(1, 2);
            one_of(rng, &fields[..if is_first { 1 } else { fields.len() }])
        })
        .collect();

    let key = draw_key(rng);
    for field in descriptor.fields() {
        let is_chosen = field.containing_oneof().is_none() || chosen.contains(&field);
        if !is_chosen || depth == MAX_DEPTH {
            continue;
        }
        let value = if field.is_list() {
            // Many operations are valid only if they are alike: puts must not share a key with a delete.
            let counts = match depth {
                0 => &[
                    0,
                    0,
                    1,
                    1,
                    2,
                    2,
                    NESTED_OPS,
                    MAX_TXN_OPS,
                    MAX_TXN_OPS,
                    usize::MAX,
                ][..],
                _ => &[0, 1, 1, 2, NESTED_OPS],
            };
            let count = one_of(rng, counts);
            let mut draw = || draw_value(rng, &field, &key, depth);
            if count < NESTED_OPS {
                Value::List(std::iter::repeat_with(draw).take(count).collect())
            } else {
                let element = draw();
                let count = count.min(MAX_LIST_BYTES / size_in_list(&element));
                Value::List(vec![element; count])
            }
        } else {
            draw_value(rng, &field, &key, depth)
        };
        message.set_field(&field, value);
    }
    message
}

fn size_in_list(element: &Value) -> usize {
    let content = match element {
        Value::Message(message) => message.encoded_len(),
        Value::String(text) => text.len(),
        _ => 0,
    };
    content + 2
}

fn draw_key(rng: &mut StdRng) -> Vec<u8> {
    let long_name = "k".repeat(200_000);
    let names = [
        "", "small/", "large/", "large/", "large/7", "new", &long_name,
    ];
    format!("/{GREEDY}/{}", one_of(rng, &names)).into_bytes()
}

fn draw_value(rng: &mut StdRng, field: &FieldDescriptor, key: &[u8], depth: usize) -> Value {
    match (field.name(), field.kind()) {
        (_, Kind::Message(nested)) => Value::Message(draw_message(rng, &nested, depth + 1)),
        ("key" | "name", Kind::Bytes) => Value::Bytes(key.to_vec().into()),
        ("range_end", Kind::Bytes) if key.ends_with(b"/") => Value::Bytes(range_end(key).into()),
        ("value", Kind::Bytes) => {
            Value::Bytes(vec![b'w'; one_of(rng, &[0, 10_000, 1_200_000])].into())
        }
        (_, Kind::Bytes) => Value::Bytes([][..].into()),
        (_, Kind::String) if rng.random_ratio(1, 8) => Value::String("n".repeat(1_000_000)),
        // The tenant's name is also its password and its role.
        (_, Kind::String) => Value::String(GREEDY.to_owned()),
        ("revision" | "start_revision", Kind::Int64) => Value::I64(one_of(rng, &[0, 2, 3000])),
        ("limit", Kind::Int64) => Value::I64(one_of(rng, &[0, 0, 1, 10_000])),
        ("ID" | "lease", Kind::Int64) => Value::I64(one_of(rng, &[0, LEASE, LEASE])),
        ("TTL", Kind::Int64) => Value::I64(one_of(rng, &[1, 1_000_000])),
        (_, Kind::Int64) => Value::I64(one_of(rng, &[0, 0, 0, 0, 0, 0, 0, 1])),
        (_, Kind::Uint64) => Value::U64(rng.random()),
        (_, Kind::Uint32 | Kind::Fixed32) => Value::U32(rng.random()),
        ("keys", Kind::Bool) => Value::Bool(rng.random_ratio(3, 4)),
        (_, Kind::Bool) => Value::Bool(rng.random_ratio(1, 4)),
        (_, Kind::Enum(values)) => {
            let numbers: Vec<i32> = values.values().map(|value| value.number()).collect();
            let is_default = rng.random_ratio(2, 3);
            Value::EnumNumber(if is_default { 0 } else { one_of(rng, &numbers) })
        }
        _ => panic!("the hunt cannot draw the field {}", field.full_name()),
    }
}

/// Whether a request goes through a range of keys or thousands of operations while it is applied, or deletes the keys of
/// the large lease.
fn is_long_write(method: &MethodDescriptor, request: &DynamicMessage) -> bool {
    let field = |name: &str| request.get_field_by_name(name).unwrap().into_owned();
    match method.name() {
        "DeleteRange" => !field("range_end").as_bytes().unwrap().is_empty(),
        "LeaseRevoke" => field("ID").as_i64() == Some(LEASE),
        "Txn" => {
            let txn = TxnRequest::decode(&request.encode_to_vec()[..]).unwrap();
            let (writes, has_ranges) = writes_and_has_ranges(&txn);
            writes && (has_ranges || count_operations(&txn) >= NESTED_OPS * NESTED_OPS)
        }
        _ => false,
    }
}

fn count_operations(txn: &TxnRequest) -> usize {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_operations(nested),
        _ => 1,
    };
    txn.compare.len()
        + txn
            .success
            .iter()
            .chain(&txn.failure)
            .map(of_op)
            .sum::<usize>()
}

fn writes_and_has_ranges(txn: &TxnRequest) -> (bool, bool) {
    let compares_range = txn.compare.iter().any(|test| !test.range_end.is_empty());
    let of_op = |op: &RequestOp| match &op.request {
        None => (false, false),
        Some(Request::RequestPut(_)) => (true, false),
        Some(Request::RequestRange(range)) => (false, !range.range_end.is_empty()),
        Some(Request::RequestDeleteRange(delete)) => (true, !delete.range_end.is_empty()),
        // A nested transaction goes through the log even if it only reads.
        Some(Request::RequestTxn(nested)) => (true, writes_and_has_ranges(nested).1),
    };
    let ops = txn.success.iter().chain(&txn.failure).map(of_op);
    ops.fold((false, compares_range), |all, op| {
        (all.0 || op.0, all.1 || op.1)
    })
}

/// A value in the JSON of etcd's gateway.
pub fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Message(message) => message
            .fields()
            .map(|(field, value)| (field.name().to_owned(), to_json(value)))
            .collect(),
        Value::List(values) => values.iter().map(to_json).collect(),
        Value::Bytes(bytes) => STANDARD.encode(bytes).into(),
        Value::String(text) => text.as_str().into(),
        Value::Bool(flag) => (*flag).into(),
        Value::I64(number) => number.to_string().into(),
        Value::U64(number) => number.to_string().into(),
        Value::U32(number) => (*number).into(),
        Value::EnumNumber(number) => (*number).into(),
        other => panic!("the hunt draws no {other:?}"),
    }
}

#[test]
fn every_rpc_and_rest_path_can_be_drawn() {
    let methods = weighted_methods();
    let rng = &mut StdRng::seed_from_u64(1);
    for (method, _) in &methods {
        for _ in 0..8 {
            to_json(&Value::Message(draw_message(rng, &method.input(), 0)));
        }
    }
    for (path, name) in rest::PATHS {
        let is_known = |(method, _): &(MethodDescriptor, u32)| method.full_name() == *name;
        assert!(methods.iter().any(is_known), "{path}");
    }
}
