//! The HTTP and gRPC routes of a node.

use crate::base::error::{Error, Result};
use crate::base::wire::peer::peer_server::PeerServer;
use crate::base::wire::v1::admin_server::AdminServer;
use crate::base::wire::v1::kv_server::KvServer;
use crate::base::wire::{DESCRIPTORS, MESSAGE_BYTES_MAX};
use crate::net::tokens::{Right, Tokens};
use crate::node::metrics::Metrics;
use crate::service::{AdminService, KvService, PIPE_PATH, PeerService};
use axum::http::{HeaderMap, StatusCode};
use std::sync::Arc;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic_health::server::HealthReporter;

/// Builds the routes of the client port and of the peer port, in that order.
pub(super) fn services(
    kv: KvService,
    admin: AdminService,
    peer: PeerService,
    metrics: Arc<Metrics>,
    tokens: Option<Arc<Tokens>>,
) -> Result<(HealthReporter, [Routes; 2])> {
    let (health, health_service) = tonic_health::server::health_reporter();
    let limit = MESSAGE_BYTES_MAX;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let built = |error: tonic_reflection::server::Error| Error::Refused(error.to_string());
    let pipe = kv.clone().pipe_route();
    let mut client_routes = Routes::new(
        KvServer::new(kv).max_decoding_message_size(limit).max_encoding_message_size(limit),
    )
    .add_service(AdminServer::new(admin.clone()))
    .add_service(health_service)
    .add_service(reflection().build_v1().map_err(built)?)
    .add_service(reflection().build_v1alpha().map_err(built)?);
    let page = axum::routing::get(move |headers: HeaderMap| async move {
        let headers = MetadataMap::from_headers(headers);
        let allow = |tokens: &Arc<Tokens>| tokens.grant(&headers)?.check(Right::Read, None);
        match tokens.as_ref().map(allow).transpose() {
            // The engine's figures may have to wait until a manifest is written.
            Ok(_) => {
                let page = tokio::task::spawn_blocking(move || metrics.page()).await;
                page.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
            }
            Err(denial) => Err((StatusCode::UNAUTHORIZED, format!("{denial}\n"))),
        }
    });
    let router = std::mem::take(client_routes.axum_router_mut());
    *client_routes.axum_router_mut() = router.route("/metrics", page).route(PIPE_PATH, pipe);
    let peer_routes = Routes::new(
        PeerServer::new(peer)
            .max_decoding_message_size(2 * limit)
            .max_encoding_message_size(2 * limit),
    )
    // Nodes show certificates, no tokens.
    .add_service(AdminServer::new(AdminService { tokens: None, is_for_nodes: true, ..admin }))
    .prepare();
    Ok((health, [client_routes.prepare(), peer_routes]))
}
