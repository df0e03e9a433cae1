//! The `TabletAdmin` gRPC service, which splits tablets.

use super::cluster::{AdminService, parse_tablets};
use crate::base::wire::v1::tablet_admin_server::TabletAdmin;
use crate::base::wire::v1::{SetTabletsRequest, SetTabletsResponse};
use crate::net::tokens::Right;
use tonic::{Request, Response, Status};
use treering_replication::cluster::FeatureCommand;

#[tonic::async_trait]
impl TabletAdmin for AdminService {
    async fn set_tablets(
        &self,
        request: Request<SetTabletsRequest>,
    ) -> Result<Response<SetTabletsResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let SetTabletsRequest { name, count, is_fixed } = request.into_inner();
        let (id, _) = self.find_keyspace(&name)?;
        let command = FeatureCommand::SetTablets { id, count: parse_tablets(count)?, is_fixed };
        self.commit(self.meta.change_feature(command)).await?;
        Ok(Response::new(SetTabletsResponse {}))
    }
}
