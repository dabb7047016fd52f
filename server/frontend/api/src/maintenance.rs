//! The Maintenance service.

use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeRequest,
    DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, SnapshotRequest, StatusRequest, StatusResponse, alarm_request::AlarmAction,
    downgrade_request::DowngradeAction, maintenance_server::Maintenance,
};
use tonic::{Request, Response, Status};

use crate::{Administration, caller::Caller, gate, snapshot, status};

/// etcd's error text.
const UNKNOWN_METHOD: &str = "etcdserver: unknown method";
/// Metadata of a status response: term and index of the last entry in the member's log, such as `7/8123`. As in etcd,
/// the index in the status itself is the commit index that the member knows. That does not show which member has the
/// last acknowledged writes. The operator reads this (`operator/src/etcd.rs`); etcd's clients ignore it.
const LAST_ENTRY: &str = "cairn-last-entry";
/// Metadata of a status response: free bytes on the member's disk and the bytes that a snapshot needs, such as
/// `12884901888/9663676416`. A member that reports it sends and receives snapshots as engine files. The operator reads
/// this too.
const SNAPSHOT_ROOM: &str = "cairn-snapshot-room";

pub(crate) struct MaintenanceService<B>(pub B);

impl<B: Administration> MaintenanceService<B> {
    async fn require_root<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let caller = Caller::for_unary(&self.0, request);
        self.0.require_root(&caller).await.map_err(status::from)
    }
}

#[tonic::async_trait]
impl<B: Administration> Maintenance for MaintenanceService<B> {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        let request = request.into_inner();
        let permitted = match request.action() {
            AlarmAction::Get => self.0.require_user(&caller).await,
            _ => self.0.require_root(&caller).await,
        };
        permitted.map_err(status::from)?;
        let mut response = self.0.alarm(&caller, request).await.map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        gate::admit_on_any_member(&self.0, request.metadata()).await?;
        let caller = Caller::for_unary(&self.0, &request);
        self.0.require_user(&caller).await.map_err(status::from)?;
        let mut response = self.0.status().await.map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        let mut response = Response::new(response);
        let last = self
            .0
            .last_entry()
            .and_then(|last| format!("{}/{}", last.term, last.index).parse().ok());
        if let Some(last) = last {
            response.metadata_mut().insert(LAST_ENTRY, last);
        }
        let room = self
            .0
            .snapshot_room()
            .and_then(|room| format!("{}/{}", room.free, room.needed).parse().ok());
        if let Some(room) = room {
            response.metadata_mut().insert(SNAPSHOT_ROOM, room);
        }
        Ok(response)
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        self.0.defragment().await.map_err(status::from)?;
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        let mut response = self.0.hash().await.map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        let mut response = self
            .0
            .hash_kv(request.into_inner())
            .await
            .map_err(status::from)?;
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }

    type SnapshotStream = snapshot::Blobs;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        // Learners serve snapshots too, as in etcd.
        gate::admit_on_any_member(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        snapshot::open(&self.0).await
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        let target = request.into_inner().target_id;
        self.0.move_leader(target).await.map_err(status::from)?;
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        gate::admit_on_voter(&self.0, request.metadata()).await?;
        self.require_root(&request).await?;
        let request = request.into_inner();
        if DowngradeAction::try_from(request.action).is_err() {
            return Err(Status::unknown(UNKNOWN_METHOD));
        }
        let version = self.0.downgrade(request).await.map_err(status::from)?;
        let mut response = DowngradeResponse {
            version,
            header: None,
        };
        status::fill_header(&self.0, &mut response.header);
        Ok(Response::new(response))
    }
}
