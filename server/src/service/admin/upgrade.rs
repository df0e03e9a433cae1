//! The `UpgradeAdmin` gRPC service, which raises the cluster version.

use super::cluster::{AdminService, invalid_argument};
use tonic::{Request, Response, Status};
use treering_dataplane::base::wire::v1::upgrade_admin_server::UpgradeAdmin;
use treering_dataplane::base::wire::v1::{FinalizeUpgradeRequest, FinalizeUpgradeResponse};
use treering_dataplane::net::tokens::Right;
use treering_replication::cluster::ClusterVersion;

#[tonic::async_trait]
impl UpgradeAdmin for AdminService {
    async fn finalize_upgrade(
        &self,
        request: Request<FinalizeUpgradeRequest>,
    ) -> Result<Response<FinalizeUpgradeResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let version = ClusterVersion::try_from(request.get_ref().cluster_version);
        let version = version.map_err(Status::failed_precondition)?;
        if version.is_automatic() {
            return Err(invalid_argument(format!("cluster version {version} needs no finalizing")));
        }
        self.commit(self.meta.finalize_upgrade(version)).await?;
        Ok(Response::new(FinalizeUpgradeResponse {}))
    }
}
