//! etcd's REST paths and the methods behind them.

use std::collections::HashMap;

use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::{Error, Kind, Method};

/// Each path with the full name of its method. All use POST.
pub const PATHS: &[(&str, &str)] = &[
    ("/v3/kv/range", "etcdserverpb.KV.Range"),
    ("/v3/kv/put", "etcdserverpb.KV.Put"),
    ("/v3/kv/deleterange", "etcdserverpb.KV.DeleteRange"),
    ("/v3/kv/txn", "etcdserverpb.KV.Txn"),
    ("/v3/kv/compaction", "etcdserverpb.KV.Compact"),
    ("/v3/watch", "etcdserverpb.Watch.Watch"),
    ("/v3/lease/grant", "etcdserverpb.Lease.LeaseGrant"),
    ("/v3/lease/revoke", "etcdserverpb.Lease.LeaseRevoke"),
    ("/v3/kv/lease/revoke", "etcdserverpb.Lease.LeaseRevoke"),
    ("/v3/lease/keepalive", "etcdserverpb.Lease.LeaseKeepAlive"),
    ("/v3/lease/timetolive", "etcdserverpb.Lease.LeaseTimeToLive"),
    (
        "/v3/kv/lease/timetolive",
        "etcdserverpb.Lease.LeaseTimeToLive",
    ),
    ("/v3/lease/leases", "etcdserverpb.Lease.LeaseLeases"),
    ("/v3/kv/lease/leases", "etcdserverpb.Lease.LeaseLeases"),
    ("/v3/cluster/member/add", "etcdserverpb.Cluster.MemberAdd"),
    (
        "/v3/cluster/member/remove",
        "etcdserverpb.Cluster.MemberRemove",
    ),
    (
        "/v3/cluster/member/update",
        "etcdserverpb.Cluster.MemberUpdate",
    ),
    ("/v3/cluster/member/list", "etcdserverpb.Cluster.MemberList"),
    (
        "/v3/cluster/member/promote",
        "etcdserverpb.Cluster.MemberPromote",
    ),
    ("/v3/maintenance/alarm", "etcdserverpb.Maintenance.Alarm"),
    ("/v3/maintenance/status", "etcdserverpb.Maintenance.Status"),
    (
        "/v3/maintenance/defragment",
        "etcdserverpb.Maintenance.Defragment",
    ),
    ("/v3/maintenance/hash", "etcdserverpb.Maintenance.Hash"),
    ("/v3/maintenance/hashkv", "etcdserverpb.Maintenance.HashKV"),
    (
        "/v3/maintenance/snapshot",
        "etcdserverpb.Maintenance.Snapshot",
    ),
    (
        "/v3/maintenance/transfer-leadership",
        "etcdserverpb.Maintenance.MoveLeader",
    ),
    (
        "/v3/maintenance/downgrade",
        "etcdserverpb.Maintenance.Downgrade",
    ),
    ("/v3/auth/enable", "etcdserverpb.Auth.AuthEnable"),
    ("/v3/auth/disable", "etcdserverpb.Auth.AuthDisable"),
    ("/v3/auth/status", "etcdserverpb.Auth.AuthStatus"),
    ("/v3/auth/authenticate", "etcdserverpb.Auth.Authenticate"),
    ("/v3/auth/user/add", "etcdserverpb.Auth.UserAdd"),
    ("/v3/auth/user/get", "etcdserverpb.Auth.UserGet"),
    ("/v3/auth/user/list", "etcdserverpb.Auth.UserList"),
    ("/v3/auth/user/delete", "etcdserverpb.Auth.UserDelete"),
    (
        "/v3/auth/user/changepw",
        "etcdserverpb.Auth.UserChangePassword",
    ),
    ("/v3/auth/user/grant", "etcdserverpb.Auth.UserGrantRole"),
    ("/v3/auth/user/revoke", "etcdserverpb.Auth.UserRevokeRole"),
    ("/v3/auth/role/add", "etcdserverpb.Auth.RoleAdd"),
    ("/v3/auth/role/get", "etcdserverpb.Auth.RoleGet"),
    ("/v3/auth/role/list", "etcdserverpb.Auth.RoleList"),
    ("/v3/auth/role/delete", "etcdserverpb.Auth.RoleDelete"),
    (
        "/v3/auth/role/grant",
        "etcdserverpb.Auth.RoleGrantPermission",
    ),
    (
        "/v3/auth/role/revoke",
        "etcdserverpb.Auth.RoleRevokePermission",
    ),
    ("/v3/lock/lock", "v3lockpb.Lock.Lock"),
    ("/v3/lock/unlock", "v3lockpb.Lock.Unlock"),
    ("/v3/election/campaign", "v3electionpb.Election.Campaign"),
    ("/v3/election/proclaim", "v3electionpb.Election.Proclaim"),
    ("/v3/election/leader", "v3electionpb.Election.Leader"),
    ("/v3/election/observe", "v3electionpb.Election.Observe"),
    ("/v3/election/resign", "v3electionpb.Election.Resign"),
];

/// All paths with their methods.
pub(crate) fn methods(pool: &DescriptorPool) -> Result<HashMap<&'static str, Method>, Error> {
    let services: Vec<_> = pool.services().collect();
    let methods_by_name: HashMap<String, MethodDescriptor> = services
        .iter()
        .flat_map(|service| service.methods())
        .map(|method| (method.full_name().to_owned(), method))
        .collect();
    PATHS
        .iter()
        .map(|&(path, name)| {
            let method = methods_by_name.get(name).ok_or(Error::NoMethod(name))?;
            Ok((path, to_method(method)))
        })
        .collect()
}

fn to_method(method: &MethodDescriptor) -> Method {
    let kind = if method.is_client_streaming() {
        Kind::Bidi
    } else if method.is_server_streaming() {
        Kind::ServerStream
    } else {
        Kind::Unary
    };
    let service = method.parent_service();
    Method {
        path: format!("/{}/{}", service.full_name(), method.name()),
        kind,
        input: method.input(),
        output: method.output(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_has_its_method() {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let methods = methods(&pool).unwrap();
        assert_eq!(methods.len(), PATHS.len(), "a path stands there twice");
        let kind = |path: &str| methods[path].kind;
        assert_eq!(methods["/v3/kv/range"].path, "/etcdserverpb.KV/Range");
        assert_eq!(kind("/v3/watch"), Kind::Bidi);
        assert_eq!(kind("/v3/lease/keepalive"), Kind::Bidi);
        assert_eq!(kind("/v3/maintenance/snapshot"), Kind::ServerStream);
        assert_eq!(kind("/v3/election/observe"), Kind::ServerStream);
        assert_eq!(kind("/v3/kv/txn"), Kind::Unary);
    }

    #[test]
    fn all_methods_but_range_stream_have_paths() {
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
        let routed_methods: Vec<&str> = PATHS.iter().map(|(_, name)| *name).collect();
        let services: Vec<_> = pool.services().collect();
        let missing: Vec<String> = services
            .iter()
            .flat_map(|service| service.methods())
            .map(|method| method.full_name().to_owned())
            // gRPC's health service is not part of etcd's REST API.
            .filter(|name| !name.starts_with("grpc.") && !routed_methods.contains(&name.as_str()))
            .collect();
        assert_eq!(missing, ["etcdserverpb.KV.RangeStream"]);
    }
}
