//! The Maintenance service.

use contract::health;
use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, StatusRequest, StatusResponse, alarm_request::AlarmAction,
    downgrade_request::DowngradeAction, maintenance_server::Maintenance,
};
use serde_json::json;
use tonic::{Request, Response, Status};

use crate::{MaintenanceBackend, caller::Caller, snapshot, status};

/// etcd's error text.
const UNKNOWN_METHOD: &str = "etcdserver: unknown method";
/// Metadata of a status response: term and index of the last entry in the member's log, such as `7/8123`. The status
/// itself has only the commit index that the member knows, which does not show which member has the last acknowledged
/// writes. The operator reads this key (`operator/src/etcd.rs`); etcd's clients ignore it.
const LAST_ENTRY_KEY: &str = "cairn-last-entry";
/// Metadata of a status response: free bytes on the member's disk and the bytes that a snapshot needs, such as
/// `12884901888/9663676416`. The operator reads this key too.
const SNAPSHOT_SPACE_KEY: &str = "cairn-snapshot-room";

pub(crate) struct MaintenanceService<B> {
    pub backend: B,
}

#[tonic::async_trait]
impl<B: MaintenanceBackend> Maintenance for MaintenanceService<B> {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let caller = Caller::from_request_if_auth_enabled(&self.backend, &request);
        let request = request.into_inner();
        if request.action() != AlarmAction::Get {
            let permitted = self.backend.require_root(&caller).await;
            permitted.map_err(status::from_error)?;
        }
        let mut response = self
            .backend
            .alarm(&caller, request)
            .await
            .map_err(status::from_error)?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let mut response = self.backend.status().await.map_err(status::from_error)?;
        status::fill_header(&self.backend, &mut response.header);
        let mut response = Response::new(response);
        // Cairn adds three facts for the operator as metadata, because etcd's message has no fields for them.
        if let Some(entry) = self.backend.last_entry()
            && let Ok(value) = format!("{}/{}", entry.term, entry.index).parse()
        {
            response.metadata_mut().insert(LAST_ENTRY_KEY, value);
        }
        if let Some(space) = self.backend.snapshot_room()
            && let Ok(value) = format!("{}/{}", space.free, space.needed).parse()
        {
            response.metadata_mut().insert(SNAPSHOT_SPACE_KEY, value);
        }
        if let Some(problem) = self.backend.health_problem()
            && let Ok(value) = json!(problem).to_string().parse()
        {
            response.metadata_mut().insert(health::METADATA_KEY, value);
        }
        Ok(response)
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.backend
            .defragment()
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let mut response = self.backend.hash().await.map_err(status::from_error)?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let mut response = self
            .backend
            .hash_kv(request.into_inner())
            .await
            .map_err(status::from_error)?;
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }

    type SnapshotStream = snapshot::BlobStream;

    async fn snapshot(
        &self,
        _: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        snapshot::open(&self.backend).await
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let target = request.into_inner().target_id;
        self.backend
            .move_leader(target)
            .await
            .map_err(status::from_error)?;
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let request = request.into_inner();
        if DowngradeAction::try_from(request.action).is_err() {
            return Err(Status::unknown(UNKNOWN_METHOD));
        }
        let version = self
            .backend
            .downgrade(request)
            .await
            .map_err(status::from_error)?;
        let mut response = DowngradeResponse {
            version,
            header: None,
        };
        status::fill_header(&self.backend, &mut response.header);
        Ok(Response::new(response))
    }
}
