//! Relays calls on the peer port to a node that their caller cannot reach directly.
//!
//! A call takes at most one such hop, and only to a member. Relaying gives a caller no new rights,
//! because any caller on the peer port can already act as any node.

use crate::meta::Meta;
use crate::net::dial::{Dialer, relay_target};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;
use treering_replication::base::ids::NodeId;

/// The middleware that relays calls.
#[derive(Clone)]
pub(crate) struct Relay {
    meta: Meta,
    dialer: Dialer,
    /// The connection to each target, with its address.
    channels: Arc<Mutex<HashMap<NodeId, (String, Channel)>>>,
}

impl Relay {
    pub(crate) fn new(meta: Meta, dialer: Dialer) -> Relay {
        Relay { meta, dialer, channels: Arc::default() }
    }

    /// Relays `request` if it is for another node, and otherwise passes it to `next`.
    pub(crate) async fn handle(self, request: Request, next: Next) -> Response {
        let Some(target) = relay_target(request.uri()) else { return next.run(request).await };
        let relayed = async {
            let call = self.channel(target)?.oneshot(request.map(tonic::body::Body::new));
            Some(call.await.ok()?.map(Body::new))
        };
        relayed.await.unwrap_or_else(|| {
            // The next call dials again, which also picks up renewed certificates.
            self.channels.lock().remove(&target);
            Status::unavailable(format!("the relay cannot reach node {}", target.0)).into_http()
        })
    }

    fn channel(&self, target: NodeId) -> Option<Channel> {
        let state = self.meta.state();
        let mut channels = self.channels.lock();
        channels.retain(|node, _| state.addresses.contains_key(node));
        let address = self.meta.peer_address(target);
        let address = address.filter(|_| state.addresses.contains_key(&target))?;
        if let Some((_, channel)) = channels.get(&target).filter(|(used, _)| *used == address) {
            return Some(channel.clone());
        }
        let channel = self.dialer.dial(&address).ok()?;
        channels.insert(target, (address, channel.clone()));
        Some(channel)
    }
}
