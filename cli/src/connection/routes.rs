//! The tablets of a keyspace during an import or a restore, which may itself make them split.
//!
//! Outdated routes are correct but slow: a node rejects a load unless it has replicas of all its
//! keys, and the writes then go through the WAL.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use treering_client::proto::{RouteRequest, RouteResponse};
use treering_client::unstable::{Failover, tablet_of};
use treering_client::wire::kv_client;

/// A refresh that has found nothing new is not repeated for this long.
const REFRESH_PAUSE: Duration = Duration::from_secs(1);

/// Returns the request for the current tablets of a keyspace.
pub(crate) fn route_request(keyspace: &str) -> RouteRequest {
    RouteRequest { keyspace: keyspace.to_owned(), knows_splits: true }
}

/// The latest number of tablets, for the thread that forms the batches.
#[derive(Clone, Debug)]
pub(crate) struct TabletCount(Arc<AtomicUsize>);

impl TabletCount {
    pub(crate) fn new(count: usize) -> TabletCount {
        TabletCount(Arc::new(count.into()))
    }

    pub(crate) fn tablet_of(&self, token: u64) -> usize {
        tablet_of(token, self.0.load(Ordering::Relaxed))
    }
}

pub(crate) struct Routes {
    latest: RefCell<Rc<RouteResponse>>,
    count: TabletCount,
    paused_at: Cell<Option<Instant>>,
}

impl Routes {
    pub(crate) fn new(routes: RouteResponse) -> Routes {
        let count = TabletCount::new(routes.tablets.len());
        Routes { latest: Rc::new(routes).into(), count, paused_at: Cell::default() }
    }

    pub(crate) fn latest(&self) -> Rc<RouteResponse> {
        Rc::clone(&self.latest.borrow())
    }

    pub(crate) fn tablet_count(&self) -> TabletCount {
        self.count.clone()
    }

    /// Fetches the routes from a node that has rejected a load. After an error the old ones remain.
    pub(super) async fn refresh(&self, failover: &Failover, node: Channel, keyspace: &str) {
        if self.paused_at.get().is_some_and(|time| time.elapsed() < REFRESH_PAUSE) {
            return;
        }
        self.paused_at.set(Some(Instant::now()));
        if let Ok(request) = failover.request(route_request(keyspace))
            && let Ok(routes) = failover.receive(kv_client(node).route(request)).await
            && routes.get_ref().epoch > self.latest().epoch
        {
            self.count.0.store(routes.get_ref().tablets.len(), Ordering::Relaxed);
            self.latest.replace(Rc::new(routes.into_inner()));
            self.paused_at.set(None);
        }
    }
}
