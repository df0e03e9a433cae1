//! The `TabletAdmin` gRPC service, which splits tablets.

use super::cluster::{AdminService, parse_tablets};
use crate::node::monitoring::outage::can_finish_split;
use tonic::{Request, Response, Status};
use treering_dataplane::base::wire::v1::tablet_admin_server::TabletAdmin;
use treering_dataplane::base::wire::v1::{SetTabletsRequest, SetTabletsResponse};
use treering_dataplane::net::tokens::Right;
use treering_replication::cluster::FeatureCommand;

#[tonic::async_trait]
impl TabletAdmin for AdminService {
    async fn set_tablets(
        &self,
        request: Request<SetTabletsRequest>,
    ) -> Result<Response<SetTabletsResponse>, Status> {
        self.authorize(&request, Right::Admin)?;
        let SetTabletsRequest { name, count, is_fixed } = request.into_inner();
        let ((id, _), count) = (self.find_keyspace(&name).await?, parse_tablets(count)?);
        if let Ok(keyspace) = self.meta.state().cluster.keyspace(id)
            && count > keyspace.target_tablets()
            && !can_finish_split(keyspace, &self.driver.down_nodes())
        {
            return Err(Status::unavailable(format!(
                "keyspace {name:?} cannot split while some of its tablets lack a majority; start \
                 the nodes that are down (see `treering status`)"
            )));
        }
        let command = FeatureCommand::SetTablets { id, count, is_fixed };
        self.commit(self.meta.change_feature(command)).await?;
        Ok(Response::new(SetTabletsResponse {}))
    }
}
