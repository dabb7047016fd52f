//! Counts of what a batch did, for metrics only. They do not affect the state.

use proto::etcdserverpb::{
    InternalRaftRequest, PutRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    request_op::Request, response_op::Response,
};

/// How often each kind of request was carried out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Keys put.
    pub puts: u64,
    /// Ranges of keys deleted.
    pub deletes: u64,
    /// Ranges read by requests that went through the log.
    pub ranges: u64,
    /// Transactions of more than one operation. etcd's metric counts only those.
    pub txns: u64,
    /// Bytes of the keys and values that were put.
    pub put_bytes: u64,
    /// The time to live of each lease granted, in seconds.
    pub granted_ttls: Vec<i64>,
    /// Leases revoked.
    pub revoked: u64,
    /// How many requests of each kind succeeded or failed, by etcd's names.
    pub requests: Vec<RequestCount>,
}

/// The number of applied requests with the same operation and outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestCount {
    /// etcd's name for the operation.
    pub op: &'static str,
    /// Whether they succeeded. As in etcd, the error `Compacted` counts as success.
    pub succeeded: bool,
    /// The number of such requests.
    pub count: u64,
}

/// etcd's name for reading keys.
pub const RANGE: &str = "Range";

/// etcd's name for a request's operation.
pub fn operation_name(r: &InternalRaftRequest) -> &'static str {
    match r {
        _ if r.put.is_some() => "Put",
        _ if r.txn.is_some() => "Txn",
        _ if r.range.is_some() => RANGE,
        _ if r.delete_range.is_some() => "DeleteRange",
        _ if r.compaction.is_some() => "Compaction",
        _ if r.lease_grant.is_some() => "LeaseGrant",
        _ if r.lease_revoke.is_some() => "LeaseRevoke",
        _ if r.lease_checkpoint.is_some() => "LeaseCheckpoint",
        _ if r.alarm.is_some() => "Alarm",
        _ if r.cluster_version_set.is_some() => "ClusterVersionSet",
        _ if r.cluster_member_attr_set.is_some() => "ClusterMemberAttrSet",
        _ if r.downgrade_info_set.is_some() => "DowngradeInfoSet",
        _ if r.downgrade_version_test.is_some() => "DowngradeVersionTest",
        _ if r.authenticate.is_some() => "Authenticate",
        _ if r.auth_enable.is_some() => "AuthEnable",
        _ if r.auth_disable.is_some() => "AuthDisable",
        _ if r.auth_user_add.is_some() => "AuthUserAdd",
        _ if r.auth_user_delete.is_some() => "AuthUserDelete",
        _ if r.auth_user_change_password.is_some() => "AuthUserChangePassword",
        _ if r.auth_user_grant_role.is_some() => "AuthUserGrantRole",
        _ if r.auth_user_get.is_some() => "AuthUserGet",
        _ if r.auth_user_revoke_role.is_some() => "AuthUserRevokeRole",
        _ if r.auth_user_list.is_some() => "AuthUserList",
        _ if r.auth_role_add.is_some() => "AuthRoleAdd",
        _ if r.auth_role_grant_permission.is_some() => "AuthRoleGrantPermission",
        _ if r.auth_role_get.is_some() => "AuthRoleGet",
        _ if r.auth_role_revoke_permission.is_some() => "AuthRoleRevokePermission",
        _ if r.auth_role_delete.is_some() => "AuthRoleDelete",
        _ if r.auth_role_list.is_some() => "AuthRoleList",
        _ => "unknown",
    }
}

/// etcd's label for a request in the metric of the time from proposal to response. It equals [`operation_name`] except
/// for `AuthStatus`, which that function reports as "unknown".
pub fn request_type(r: &InternalRaftRequest) -> &'static str {
    if r.auth_status.is_some() {
        "AuthStatus"
    } else {
        operation_name(r)
    }
}

impl Counts {
    /// Counts one applied request under its operation name and outcome.
    pub(crate) fn count_request(&mut self, op: &'static str, succeeded: bool) {
        let mut counters = self.requests.iter_mut();
        match counters.find(|counter| counter.op == op && counter.succeeded == succeeded) {
            Some(counter) => counter.count += 1,
            None => self.requests.push(RequestCount {
                op,
                succeeded,
                count: 1,
            }),
        }
    }

    pub(crate) fn count_put(&mut self, r: &PutRequest) {
        self.puts += 1;
        self.put_bytes += (r.key.len() + r.value.len()) as u64;
    }

    /// Counts the operations of the branch that a transaction took, and the transaction itself if it had several.
    pub(crate) fn count_txn(&mut self, r: &TxnRequest, response: &TxnResponse) {
        let operations_before = self.operations();
        self.count_branch(r, response);
        if self.operations() - operations_before > 1 {
            self.txns += 1;
        }
    }

    fn operations(&self) -> u64 {
        self.puts + self.deletes + self.ranges
    }

    fn count_branch(&mut self, r: &TxnRequest, response: &TxnResponse) {
        let branch: &[RequestOp] = if response.succeeded {
            &r.success
        } else {
            &r.failure
        };
        for (request, response) in branch.iter().zip(&response.responses) {
            self.count_operation(request, response);
        }
    }

    fn count_operation(&mut self, request: &RequestOp, response: &ResponseOp) {
        match (&request.request, &response.response) {
            (Some(Request::RequestPut(r)), _) => self.count_put(r),
            (Some(Request::RequestDeleteRange(_)), _) => self.deletes += 1,
            (Some(Request::RequestRange(_)), _) => self.ranges += 1,
            (Some(Request::RequestTxn(r)), Some(Response::ResponseTxn(response))) => {
                self.count_branch(r, response);
            }
            _ => {}
        }
    }
}

/// The number of ranges that a read-only transaction has read.
pub fn ranges_of(r: &TxnRequest, response: &TxnResponse) -> u64 {
    let mut counts = Counts::default();
    counts.count_branch(r, response);
    counts.ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_taken_branch_is_counted() {
        let put = |key: &'static str| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: key.into(),
                value: "value".into(),
                ..PutRequest::default()
            })),
        };
        let inner = TxnRequest {
            failure: vec![put("b"), put("c")],
            ..TxnRequest::default()
        };
        let request = TxnRequest {
            success: vec![
                put("a"),
                RequestOp {
                    request: Some(Request::RequestTxn(inner)),
                },
            ],
            failure: vec![put("never")],
            ..TxnRequest::default()
        };

        // The outer transaction takes its `success` branch, and the inner one its `failure` branch.
        let empty_response = ResponseOp::default();
        let nested = ResponseOp {
            response: Some(Response::ResponseTxn(TxnResponse {
                responses: vec![empty_response.clone(), empty_response.clone()],
                ..TxnResponse::default()
            })),
        };
        let response = TxnResponse {
            succeeded: true,
            responses: vec![empty_response, nested],
            ..TxnResponse::default()
        };

        // "a", "b" and "c" are put, each with 1 byte of key and 5 bytes of value.
        let mut counts = Counts::default();
        counts.count_txn(&request, &response);
        assert_eq!(counts.puts, 3);
        // A nested transaction is not counted separately.
        assert_eq!(counts.txns, 1);
        assert_eq!(counts.put_bytes, 18);
    }
}
