//! The `Autoscale` gRPC service, which `treering autoscale` calls.

use super::authorize::authorize_cluster_call;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};
use treering_autoscaler::Activity;
use treering_dataplane::base::wire::v1::autoscale_client::AutoscaleClient;
use treering_dataplane::base::wire::v1::autoscale_server::Autoscale;
use treering_dataplane::base::wire::v1::autoscale_settings::Mode as WireMode;
use treering_dataplane::base::wire::v1::{
    AutoscaleSettings, AutoscaleStatus, ErrorReason, GetAutoscaleRequest, autoscale_status,
};
use treering_dataplane::net::tokens::{Right, Tokens};
use treering_dataplane::service::convert::response::{new_error, to_status};
use treering_meta::{Meta, MetaError};
use treering_replication::autoscale::{Config, ConfigChange, Mode, Phase, Step};
use treering_replication::base::ids::NodeId;

/// The timeout for the leader's status.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// A node's implementation of the `Autoscale` service.
#[derive(Clone)]
pub(crate) struct AutoscaleService {
    pub(crate) node: NodeId,
    pub(crate) meta: Meta,
    pub(crate) provisioner: String,
    pub(crate) activity: watch::Receiver<Activity>,
    /// The accepted tokens. `None` disables token authentication.
    pub(crate) tokens: Option<Arc<Tokens>>,
    /// True for the instance on the peer port, which only reports this node's status.
    pub(crate) is_for_nodes: bool,
}

impl AutoscaleService {
    fn authorize<T>(&self, request: &Request<T>, right: Right) -> Result<(), Status> {
        authorize_cluster_call(self.tokens.as_deref(), self.is_for_nodes, request, right)
    }

    /// Returns the leader's status, or else the part that this node knows.
    async fn status(&self) -> AutoscaleStatus {
        let (leader, _) = self.meta.leader_and_voters();
        let fetching = async {
            let leader = leader.filter(|leader| *leader != self.node && !self.is_for_nodes)?;
            let channel = self.meta.dial(leader)?;
            AutoscaleClient::new(channel).get_autoscale(GetAutoscaleRequest {}).await.ok()
        };
        if let Ok(Some(response)) = tokio::time::timeout(LEADER_TIMEOUT, fetching).await {
            return response.into_inner();
        }
        self.local_status()
    }

    /// Returns the part of the status that this node knows. Only the leader knows all of it.
    pub(crate) fn local_status(&self) -> AutoscaleStatus {
        let (leader, _) = self.meta.leader_and_voters();
        let (record, state) = (self.meta.autoscale(), self.meta.state());
        let history = record.history.iter().cloned().map(|event| autoscale_status::Event {
            time_ms: event.time_ms,
            kind: event.kind,
            text: event.text,
        });
        let status = AutoscaleStatus {
            settings: Some(to_settings(&record.config)),
            data_nodes: state.cluster.nodes().filter(|node| node.weight > 0).count() as u32,
            step: record.step.as_ref().map(to_step),
            history: history.collect(),
            ..AutoscaleStatus::default()
        };
        if leader != Some(self.node) {
            return status;
        }
        let Activity { explanation, problem } = self.activity.borrow().clone();
        let (leader, provisioner) = (self.node.0, self.provisioner.clone());
        AutoscaleStatus { leader, provisioner, explanation, problem, ..status }
    }
}

fn to_settings(config: &Config) -> AutoscaleSettings {
    let mode = match config.mode {
        Mode::Off => WireMode::Off,
        Mode::DryRun => WireMode::DryRun,
        Mode::On => WireMode::On,
    };
    AutoscaleSettings {
        mode: mode.into(),
        min_nodes: Some(config.min_nodes),
        max_nodes: Some(config.max_nodes).filter(|count| *count > 0),
        target_percent: Some(config.target_percent),
        grow_delay_s: Some(config.grow_delay_s),
        shrink_delay_s: Some(config.shrink_delay_s),
        join_timeout_s: Some(config.join_timeout_s),
    }
}

fn to_step(step: &Step) -> autoscale_status::Step {
    let phase = match step.phase {
        Phase::Provision { .. } => "provision",
        Phase::Rebalance => "rebalance",
        Phase::Drain { .. } => "drain",
        Phase::Release => "release",
    };
    let machines = step.members.iter().map(|member| member.machine.name.clone()).collect();
    autoscale_status::Step { phase: phase.to_owned(), machines, text: step.to_string() }
}

fn to_change(settings: &AutoscaleSettings) -> Result<ConfigChange, Status> {
    let mut change = ConfigChange::default();
    change.mode = match WireMode::try_from(settings.mode) {
        Ok(WireMode::Unspecified) => None,
        Ok(WireMode::Off) => Some(Mode::Off),
        Ok(WireMode::DryRun) => Some(Mode::DryRun),
        Ok(WireMode::On) => Some(Mode::On),
        Err(_) => {
            let message = format!("unknown autoscaler mode {}", settings.mode);
            return Err(to_status(new_error(Code::InvalidArgument, ErrorReason::Invalid, message)));
        }
    };
    change.min_nodes = settings.min_nodes;
    change.max_nodes = settings.max_nodes;
    change.target_percent = settings.target_percent;
    change.grow_delay_s = settings.grow_delay_s;
    change.shrink_delay_s = settings.shrink_delay_s;
    change.join_timeout_s = settings.join_timeout_s;
    Ok(change)
}

#[tonic::async_trait]
impl Autoscale for AutoscaleService {
    async fn get_autoscale(
        &self,
        request: Request<GetAutoscaleRequest>,
    ) -> Result<Response<AutoscaleStatus>, Status> {
        self.authorize(&request, Right::Read)?;
        Ok(Response::new(self.status().await))
    }

    async fn configure_autoscale(
        &self,
        request: Request<AutoscaleSettings>,
    ) -> Result<Response<AutoscaleStatus>, Status> {
        self.authorize(&request, Right::Admin)?;
        if let Err(cause) = self.meta.configure_autoscale(to_change(request.get_ref())?).await {
            let (code, reason) = match cause {
                MetaError::Refused(_) => (Code::FailedPrecondition, ErrorReason::Invalid),
                MetaError::NoLeader => (Code::Unavailable, ErrorReason::Unavailable),
            };
            return Err(to_status(new_error(code, reason, cause.to_string())));
        }
        Ok(Response::new(self.status().await))
    }
}
