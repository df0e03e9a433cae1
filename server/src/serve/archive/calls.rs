//! Passes tasks to the worker of this node or of another.

use crate::service::AdminService;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use treering_archive::Worker;
use treering_dataplane::base::poll::poll_until;
use treering_dataplane::base::task::run_on;
use treering_dataplane::base::wire::MESSAGE_BYTES_MAX;
use treering_dataplane::base::wire::peer::archive_worker_client::ArchiveWorkerClient;
use treering_dataplane::base::wire::peer::archive_worker_server::ArchiveWorker;
use treering_dataplane::base::wire::peer::{ArchiveReply, ArchiveTask};
use treering_dataplane::net::dial::Route;
use treering_replication::base::ids::NodeId;

/// A node seems alive shortly before it is ready, so a task waits for this long.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Both ends of the `ArchiveWorker` service.
pub(in crate::serve) struct Calls {
    admin: AdminService,
    runtime: Handle,
    /// It is weak, because the worker owns this value through its host.
    worker: Mutex<Weak<Worker>>,
    /// They are separate from the connections of the metadata group, which tasks must not delay.
    channels: Mutex<HashMap<NodeId, (Route, Channel)>>,
}

impl Calls {
    pub(super) fn new(admin: AdminService, runtime: Handle) -> Calls {
        Calls { admin, runtime, worker: Mutex::default(), channels: Mutex::default() }
    }

    pub(super) fn set_worker(&self, worker: &Arc<Worker>) {
        *self.worker.lock() = Arc::downgrade(worker);
    }

    /// Returns the worker while the node is ready and knows the cluster time.
    pub(super) fn ready_worker(&self) -> Option<Arc<Worker>> {
        self.admin.driver.cluster_time_ms().and_then(|_| self.worker.lock().upgrade())
    }

    /// Executes `task` on `node`. Dropping the future cancels it.
    pub(super) async fn call(&self, node: NodeId, task: Bytes) -> Result<Bytes, Status> {
        if node == self.admin.node {
            return self.call_locally(task).await;
        }
        let (meta, client) = (&self.admin.meta, ArchiveWorkerClient::new(self.channel(node)?));
        let stamp = Some(meta.fence().stamp());
        let request = ArchiveTask { cluster: meta.cluster(), target: node.0, stamp, task };
        let response = client.max_decoding_message_size(MESSAGE_BYTES_MAX).execute(request).await;
        // The next call dials again, which also picks up renewed certificates.
        let response = response.inspect_err(|_| drop(self.channels.lock().remove(&node)))?;
        Ok(response.into_inner().reply)
    }

    async fn call_locally(&self, task: Bytes) -> Result<Bytes, Status> {
        let ready = poll_until(READY_POLL_INTERVAL, || self.ready_worker().is_some());
        let waited = tokio::time::timeout(READY_TIMEOUT, ready).await;
        let Some(worker) = waited.ok().and_then(|()| self.ready_worker()) else {
            return Err(Status::unavailable("the node is starting or shutting down"));
        };
        let reply = run_on(&self.runtime, async move { worker.execute(&task).await }).await;
        reply.map_err(|error| Status::unavailable(error.to_string()))
    }

    fn channel(&self, node: NodeId) -> Result<Channel, Status> {
        let AdminService { meta, dialer, .. } = &self.admin;
        let route =
            meta.route(node).ok_or_else(|| Status::unavailable("its address is unknown"))?;
        let (state, mut channels) = (meta.state(), self.channels.lock());
        if let Some((_, channel)) = channels.get(&node).filter(|(used, _)| *used == route) {
            return Ok(channel.clone());
        }
        channels.retain(|node, _| state.addresses.contains_key(node));
        let endpoint = dialer.endpoint_of(&route).map_err(|it| Status::unavailable(it.to_string()));
        let channel = endpoint?.keep_alive_while_idle(false).connect_lazy();
        channels.insert(node, (route, channel.clone()));
        Ok(channel)
    }
}

#[tonic::async_trait]
impl ArchiveWorker for Calls {
    async fn execute(
        &self,
        request: Request<ArchiveTask>,
    ) -> Result<Response<ArchiveReply>, Status> {
        let ArchiveTask { cluster, target, stamp, task } = request.into_inner();
        let AdminService { meta, node, .. } = &self.admin;
        if (cluster, target) != (meta.cluster(), node.0) || !meta.fence().admit(stamp.as_ref()) {
            return Err(Status::unavailable(
                "this node is not the target, or has fenced the sender",
            ));
        }
        Ok(Response::new(ArchiveReply { reply: self.call_locally(task).await? }))
    }
}
