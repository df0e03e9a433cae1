//! This node, as the DynamoDB gateway uses it.

use super::archive::NodeArchive;
use crate::service::AdminService;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::supervisor::Supervisor;
use treering_dataplane::base::wire::is_dynamodb_name;
use treering_dataplane::driver::Driver;
use treering_dataplane::keyspace_names::KeyspaceNames;
use treering_dynamodb::{Archive, Host, Keyspace};
use treering_meta::{CHANGE_TIMEOUT, Meta, MetaError, default_settings};
use treering_replication::base::ids::{KeyspaceId, NodeId};
use treering_replication::base::token::{Tablets, Token};
use treering_replication::cluster::{FeatureCommand, RAFT, Settings};
use treering_replication::request::{Request, RequestError, Response};

/// The name of the task that maintains the tables.
pub(super) const MAINTENANCE: &str = "dynamodb-maintenance";
const TABLET_COUNT_MIN: u32 = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct NodeHost {
    node: NodeId,
    driver: Arc<Driver>,
    meta: Meta,
    names: Arc<KeyspaceNames>,
    archive: NodeArchive,
    supervisor: Supervisor,
    /// Held during a creation, so that concurrent requests propose it once.
    creation: Mutex<()>,
}

impl NodeHost {
    pub(super) fn new(
        admin: &AdminService,
        names: &Arc<KeyspaceNames>,
        archive: NodeArchive,
        supervisor: &Supervisor,
    ) -> NodeHost {
        NodeHost {
            node: admin.node,
            driver: Arc::clone(&admin.driver),
            meta: admin.meta.clone(),
            names: Arc::clone(names),
            archive,
            supervisor: supervisor.clone(),
            creation: Mutex::default(),
        }
    }

    fn exists(&self, name: &str) -> bool {
        self.names.resolve(name).is_some() || self.meta.state().cluster.find_keyspace(name).is_ok()
    }

    /// Returns the error for a metadata change that this node cannot make or observe now.
    fn unavailable(&self) -> RequestError {
        let ((_, voters), unreachable) = (self.meta.leader_and_voters(), self.meta.unreachable());
        let reachable = voters.iter().filter(|it| !unreachable.contains(it)).count() as u8;
        match usize::from(reachable) > voters.len() / 2 {
            true => RequestError::TimedOut { heard: reachable },
            false => RequestError::Unavailable { reachable, members: voters.len() as u8 },
        }
    }

    /// Waits for `event` as long as a metadata change may take, unless this node is isolated.
    async fn wait_for(&self, event: impl Future<Output = ()>) -> Result<(), RequestError> {
        let isolation = poll_until(POLL_INTERVAL, || self.meta.is_isolated());
        tokio::select! {
            biased;
            () = event => Ok(()),
            _ = timeout(CHANGE_TIMEOUT, isolation) => Err(self.unavailable()),
        }
    }

    /// Succeeds once this node knows of every keyspace that was created before the call.
    async fn catch_up(&self) -> Result<(), RequestError> {
        if self.meta.catch_up().await { Ok(()) } else { Err(self.unavailable()) }
    }

    /// Waits for a creation or drop of the keyspace that this node has applied only in part.
    async fn settle(&self, name: &str) -> Result<(), RequestError> {
        let is_settled = || self.names.resolve(name).is_some() || !self.exists(name);
        self.wait_for(poll_until(POLL_INTERVAL, is_settled)).await
    }

    /// Creates a keyspace, and waits until all live nodes serve it.
    async fn create(&self, name: &str) -> Result<(), RequestError> {
        let _guard = self.creation.lock().await;
        if self.exists(name) {
            return Ok(());
        }
        if self.meta.is_isolated() {
            return Err(self.unavailable());
        }
        let command = FeatureCommand::CreateKeyspace(new_settings(name, &self.meta), None);
        match self.meta.change_feature(command).await {
            Ok(_) => Ok(()),
            Err(MetaError::NoLeader) => Err(self.unavailable()),
            Err(MetaError::Refused(reason)) => {
                // Another node may have been first.
                self.catch_up().await?;
                match self.exists(name) {
                    true => Ok(()),
                    false => Err(RequestError::invalid(format!(
                        "cannot create the keyspace {name}: {reason}"
                    ))),
                }
            }
        }
    }

    async fn open(&self, name: &str, creates: bool) -> Result<Option<Keyspace>, RequestError> {
        self.settle(name).await?;
        if !self.exists(name) {
            match creates {
                true => self.create(name).await?,
                // A creation does not wait for a node that is paused or cut off.
                false => self.catch_up().await?,
            }
            if !creates && !self.exists(name) {
                return Ok(None);
            }
        }
        self.settle(name).await?;
        // This waits for the replication engine of a keyspace that another request has created.
        self.meta.await_served(self.meta.state().cluster.epoch()).await;
        self.keyspace(name).map(Some).ok_or_else(|| {
            RequestError::invalid(format!(
                "the keyspace {name} cannot hold tables, because its engine is not raft; select \
                 another with the path of the endpoint"
            ))
        })
    }
}

impl Host for NodeHost {
    fn keyspace(&self, name: &str) -> Option<Keyspace> {
        let keyspace = self.names.resolve(name).filter(|it| it.is_raft)?;
        Some(Keyspace { id: keyspace.id, tablets: keyspace.tablets })
    }

    fn open_keyspace<'a>(
        &'a self,
        name: &'a str,
        creates: bool,
    ) -> BoxFuture<'a, Result<Option<Keyspace>, RequestError>> {
        Box::pin(self.open(name, creates))
    }

    fn keyspaces(&self) -> Vec<(String, Keyspace)> {
        let names = self.names.matching(is_dynamodb_name);
        names.into_iter().filter_map(|name| self.keyspace(&name).map(|it| (name, it))).collect()
    }

    fn submit(&self, keyspace: KeyspaceId, request: Request) -> BoxFuture<'_, Response> {
        self.driver.execute_admitted(keyspace, request)
    }

    fn maintains(&self, keyspace: KeyspaceId, token: Token) -> bool {
        self.meta.state().cluster.keyspace(keyspace).is_ok_and(|keyspace| {
            let replicas = keyspace.tablet(keyspace.tablet_of(token)).members().read;
            self.meta.first_live(replicas) == Some(self.node)
        })
    }

    fn now_ms(&self) -> u64 {
        self.driver.now_ms()
    }

    fn random(&self) -> u64 {
        treering_dataplane::dynamodb::random()
    }

    fn archive(&self) -> Option<&dyn Archive> {
        Some(&self.archive)
    }

    fn report_error(&self, error: &str) {
        self.supervisor.report_error(MAINTENANCE, error);
    }

    fn report_panic(&self, cause: &str) {
        self.supervisor.report_panic(MAINTENANCE, cause);
    }
}

fn new_settings(name: &str, meta: &Meta) -> Settings {
    let node_count = meta.state().cluster.nodes().filter(|node| node.weight > 0).count();
    let defaults = default_settings(name, node_count.clamp(1, 3) as u16);
    let settings = Settings { engine: RAFT.to_owned(), ..defaults };
    let minimum = Tablets::new(TABLET_COUNT_MIN).expect("the count is a power of 2");
    Settings { tablets: meta.initial_tablets(&settings).max(minimum), ..settings }
}
