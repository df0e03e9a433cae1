//! Creates keyspaces for the `Admin` and `ChangeAdmin` services.

use super::changes::require_raft;
use super::cluster::{AdminService, invalid_argument, parse_factor, parse_tablets};
use crate::node::engines;
use tonic::Status;
use treering_dataplane::base::wire::v1::{CreateKeyspaceRequest, CreateKeyspaceResponse};
use treering_meta::default_settings;
use treering_replication::cluster::{ChangeRetention, Feature, Settings};
use treering_replication::quorum::SLOPPY_QUORUM;
use treering_replication::version::Conflict;

impl AdminService {
    /// Creates a keyspace, with a change stream if `retention` is set.
    pub(super) async fn create(
        &self,
        request: CreateKeyspaceRequest,
        retention: Option<ChangeRetention>,
    ) -> Result<CreateKeyspaceResponse, Status> {
        let (name, is_fixed) = (request.name.clone(), request.tablets > 0 && !request.may_split);
        let settings = self.new_settings(request)?;
        if retention.is_some() {
            require_raft(&settings)?;
        }
        self.commit(self.meta.create_keyspace(settings, retention, is_fixed)).await?;
        let cluster = &self.meta.state().cluster;
        let keyspace = cluster.find_keyspace(&name).and_then(|id| cluster.keyspace(id));
        let splits_automatically = keyspace.is_ok_and(|it| it.splits_automatically());
        Ok(CreateKeyspaceResponse { splits_automatically })
    }

    /// Checks a request to create a keyspace, and fills in the defaults.
    fn new_settings(&self, request: CreateKeyspaceRequest) -> Result<Settings, Status> {
        let node_count = self.meta.state().cluster.nodes().filter(|node| node.weight > 0).count();
        let mut settings = default_settings(&request.name, (node_count as u16).clamp(1, 3));
        if let Some(factor) = parse_factor(request.replicas, request.datacenters)? {
            settings.factor = factor;
        }
        if !request.engine.is_empty() {
            if engines::create(&request.engine).is_none() {
                let (engine, names) = (request.engine, engines::names().join(", "));
                let message = format!("unknown replication engine {engine:?}; use one of {names}");
                return Err(invalid_argument(message));
            }
            settings.engine = request.engine;
        }
        if request.sloppy || settings.engine == SLOPPY_QUORUM {
            if !["quorum", SLOPPY_QUORUM].contains(&&*settings.engine) {
                return Err(invalid_argument("sloppy quorums require the quorum engine"));
            }
            if !self.driver.inspect(|node| node.allows(Feature::SloppyQuorums)) {
                return Err(invalid_argument(Feature::SloppyQuorums.refusal()));
            }
            settings.engine = SLOPPY_QUORUM.to_owned();
        }
        settings.tablets = match request.tablets {
            0 => self.meta.initial_tablets(&settings),
            count => parse_tablets(count)?,
        };
        if request.last_writer_wins {
            if settings.uses_consensus() {
                return Err(invalid_argument(
                    "last-writer-wins does not apply to the raft engine, which orders all writes \
                     and has no conflicts",
                ));
            }
            settings.conflict = Conflict::LastWriterWins;
        }
        Ok(settings)
    }
}
