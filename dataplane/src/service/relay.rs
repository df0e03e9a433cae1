//! Relays calls on the peer port to a node that their caller cannot reach directly.
//!
//! A call takes at most one such hop, and only to a member. Relaying gives a caller no new rights,
//! because any caller on the peer port can already act as any node.

use crate::net::dial::{Dialer, relay_target};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tonic::Status;
use tonic::transport::Channel;
use tower::ServiceExt;
use treering_replication::base::ids::NodeId;

/// Returns the peer address of a node, or `None` if it is not a member.
type MemberAddress = Arc<dyn Fn(NodeId) -> Option<String> + Send + Sync>;

/// Makes the routes of `router` relay the calls that are meant for other nodes.
pub fn with_relay(router: Router, dialer: Dialer, member_address: MemberAddress) -> Router {
    let relay = Relay { member_address, dialer, channels: Arc::default() };
    router.route_layer(from_fn(move |request, next| relay.clone().handle(request, next)))
}

/// The middleware that relays calls.
#[derive(Clone)]
struct Relay {
    member_address: MemberAddress,
    dialer: Dialer,
    /// The connection to each target, with its address.
    channels: Arc<Mutex<HashMap<NodeId, (String, Channel)>>>,
}

impl Relay {
    /// Relays `request` if it is for another node, and otherwise passes it to `next`.
    async fn handle(self, request: Request, next: Next) -> Response {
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
        let mut channels = self.channels.lock();
        let address = (self.member_address)(target)?;
        if let Some((_, channel)) = channels.get(&target).filter(|(used, _)| *used == address) {
            return Some(channel.clone());
        }
        channels.retain(|node, _| (self.member_address)(*node).is_some());
        let channel = self.dialer.dial(&address).ok()?;
        channels.insert(target, (address, channel.clone()));
        Some(channel)
    }
}
