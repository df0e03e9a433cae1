//! Connects the crate `treering-console` to this node.

use crate::node::monitoring::metrics::Metrics;
use crate::service::{AdminService, AutoscaleService};
use crate::settings::Settings;
use std::sync::Arc;
use treering_console::{Console, Host, StatusSource};
use treering_dataplane::base::wire::peer::TableSummary;
use treering_dataplane::base::wire::v1::{AutoscaleStatus, NodeStatus, StatusResponse};
use treering_meta::MetaState;
use treering_replication::base::ids::NodeId;

pub(super) fn create(
    settings: &Settings,
    admin: &AdminService,
    autoscale: &AutoscaleService,
    metrics: &Arc<Metrics>,
) -> Console {
    let services = Services {
        admin: admin.clone(),
        autoscale: autoscale.clone(),
        metrics: Arc::clone(metrics),
    };
    let host = Host {
        node: admin.node,
        meta: admin.meta.clone(),
        driver: Arc::clone(&admin.driver),
        clock: admin.clock,
        calls: Arc::clone(&metrics.calls),
        status: Box::new(services),
    };
    let is_open = admin.tokens.is_none() && settings.tls.is_none();
    Console::new(host, admin.tokens.clone(), is_open.then(|| settings.advertise.clone()))
}

struct Services {
    admin: AdminService,
    autoscale: AutoscaleService,
    metrics: Arc<Metrics>,
}

impl StatusSource for Services {
    fn local(&self) -> NodeStatus {
        self.admin.local_status(false)
    }

    fn registered(&self, state: &MetaState, node: NodeId) -> NodeStatus {
        self.admin.status_from_metadata(state, node)
    }

    fn cluster(
        &self,
        state: &MetaState,
        reported: Vec<(NodeId, Option<NodeStatus>)>,
    ) -> StatusResponse {
        self.admin.combine(state, reported)
    }

    fn autoscaler(&self) -> AutoscaleStatus {
        self.autoscale.local_status()
    }

    fn tables(&self) -> Option<TableSummary> {
        #[cfg(feature = "dynamodb")]
        return Some(self.metrics.tables.summary());
        #[cfg(not(feature = "dynamodb"))]
        None
    }
}
