//! Compiles the .proto files with protox, so that no machine needs protoc.

use std::{env, error::Error, fs, path::Path};

use prost::Message;
use prost_build::{Service, ServiceGenerator};

/// etcd's top-level .proto files. The files that they import are compiled with them.
const ETCD_FILES: &[&str] = &[
    "etcdserverpb/etcdserver.proto",
    "etcdserverpb/raft_internal.proto",
    "grpc/health/v1/health.proto",
    "leasepb/lease.proto",
    "snappb/snap.proto",
    "v3electionpb/v3election.proto",
    "v3lockpb/v3lock.proto",
    "walpb/record.proto",
];

/// The files that are Cairn's own and not etcd's.
const CAIRN_FILES: &[&str] = &[
    "cairnpb/journal.proto",
    "cairnpb/site.proto",
    "cairnpb/usage.proto",
];
/// Messages that are also stored or printed as JSON.
const JSON_MESSAGES: &[&str] = &[
    ".cairnpb.FirstMember",
    ".cairnpb.Fork",
    ".cairnpb.History",
    ".cairnpb.SiteStatus",
];
const JSON_ATTRIBUTES: &str =
    "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default, rename_all = \"camelCase\")]";

/// Response types that servers use instead of the generated ones, as (protobuf type, Rust type). The wire format is the
/// same, but their repeated fields are already encoded.
const PRE_ENCODED_RESPONSES: &[(&str, &str)] = &[
    (
        ".etcdserverpb.RangeResponse",
        "crate::framed::RangeResponse",
    ),
    (
        ".etcdserverpb.WatchResponse",
        "crate::framed::WatchResponse",
    ),
];

/// The request that servers receive as its bytes: decoded, it can take sixty times as much memory.
const UNDECODED_REQUEST: &str = ".etcdserverpb.TxnRequest";

/// Generates gRPC clients and servers. Only servers use [`PRE_ENCODED_RESPONSES`], to send stored bytes as they are.
struct GrpcGenerator {
    clients: Box<dyn ServiceGenerator>,
    servers: Box<dyn ServiceGenerator>,
}

impl ServiceGenerator for GrpcGenerator {
    fn generate(&mut self, mut service: Service, code: &mut String) {
        self.clients.generate(service.clone(), code);
        for method in &mut service.methods {
            if method.input_proto_type == UNDECODED_REQUEST {
                method.input_type = "crate::Undecoded".to_owned();
            }
            let output = &method.output_proto_type;
            if let Some((_, rust_type)) = PRE_ENCODED_RESPONSES
                .iter()
                .find(|(proto_type, _)| proto_type == output)
            {
                method.output_type = (*rust_type).to_owned();
            }
        }
        self.servers.generate(service, code);
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    // `proto::DESCRIPTORS` has only etcd's files, whereas code is generated for Cairn's too.
    let descriptors = protox::compile(ETCD_FILES, ["proto"])?;
    let descriptors_path = Path::new(&env::var("OUT_DIR")?).join("descriptors.bin");
    fs::write(descriptors_path, descriptors.encode_to_vec())?;
    let all_descriptors = protox::compile(ETCD_FILES.iter().chain(CAIRN_FILES), ["proto"])?;
    let all_path = Path::new(&env::var("OUT_DIR")?).join("all_descriptors.bin");
    fs::write(all_path, all_descriptors.encode_to_vec())?;
    let mut config = prost_build::Config::new();
    // Bytes fields share the receive buffer instead of copying out of it.
    config.bytes(["."]);
    for message in JSON_MESSAGES {
        config.type_attribute(message, JSON_ATTRIBUTES);
    }
    config.field_attribute(".cairnpb.SiteStatus.failed_promotion", "#[serde(skip)]");
    let only_if_known = "#[serde(skip_serializing_if = \"Option::is_none\")]";
    config.field_attribute(".cairnpb.SiteStatus.needs_rejoin", only_if_known);
    config.field_attribute(".cairnpb.SiteStatus.knows_other_site", only_if_known);
    if env::var_os("CARGO_FEATURE_GRPC").is_some() {
        let clients = tonic_prost_build::configure().build_server(false);
        let servers = tonic_prost_build::configure()
            .build_client(false)
            .codec_path("crate::codec::Codec");
        config.service_generator(Box::new(GrpcGenerator {
            clients: clients.service_generator(),
            servers: servers.service_generator(),
        }));
    }
    config.compile_fds(all_descriptors)?;
    Ok(())
}
