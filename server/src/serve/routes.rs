//! The HTTP and gRPC routes of a node.

use super::archive::Archiver;
use super::control;
use crate::node::monitoring::metrics::Metrics;
use crate::service::{
    AdminService, ArchiveService, AutoscaleService, PeerService, RecoveryService,
};
use axum::Extension;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::from_fn;
use axum::routing::{MethodRouter, get};
use std::sync::Arc;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::server::{HealthReporter, HealthService};
use treering_console::Console;
use treering_dataplane::base::error::{Error, Result};
use treering_dataplane::base::wire::peer::archive_worker_server::ArchiveWorkerServer;
use treering_dataplane::base::wire::peer::peer_server::PeerServer;
use treering_dataplane::base::wire::peer::recovery_server::RecoveryServer;
use treering_dataplane::base::wire::v1::admin_server::AdminServer;
use treering_dataplane::base::wire::v1::archive_server::ArchiveServer;
use treering_dataplane::base::wire::v1::autoscale_server::AutoscaleServer;
use treering_dataplane::base::wire::v1::change_admin_server::ChangeAdminServer;
use treering_dataplane::base::wire::v1::tablet_admin_server::TabletAdminServer;
use treering_dataplane::base::wire::v1::upgrade_admin_server::UpgradeAdminServer;
use treering_dataplane::base::wire::{DESCRIPTORS, MESSAGE_BYTES_MAX};
use treering_dataplane::net::tokens::{Right, Tokens};
use treering_dataplane::service::{KvService, grpc_only, link_route, with_relay};

/// The Prometheus text exposition format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Builds the routes of the client port and of the peer port, in that order.
pub(super) fn services(
    kv: KvService,
    admin: AdminService,
    autoscale: AutoscaleService,
    peer: PeerService,
    archiver: &Archiver,
    console: &Console,
    metrics: Arc<Metrics>,
) -> Result<(HealthReporter, [Routes; 2])> {
    let (health, health_service) = tonic_health::server::health_reporter();
    let (limit, tokens) = (MESSAGE_BYTES_MAX, admin.tokens.clone());
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // The google.rpc types, which tools need to decode error details.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let to_error = |error: tonic_reflection::server::Error| Error::Refused(error.to_string());
    let control_limit = control::REQUEST_BYTES_MAX;
    let recovery = RecoveryService {
        peer: peer.clone(),
        dialer: admin.dialer.clone(),
        tokens: tokens.clone(),
        is_for_nodes: false,
    };
    let archive = ArchiveService {
        admin: admin.clone(),
        host: Arc::clone(&archiver.host),
        runtime: archiver.runtime.clone(),
    };
    let control_routes =
        Routes::new(AdminServer::new(admin.clone()).max_decoding_message_size(control_limit))
            .add_service(
                ChangeAdminServer::new(admin.clone()).max_decoding_message_size(control_limit),
            )
            .add_service(
                TabletAdminServer::new(admin.clone()).max_decoding_message_size(control_limit),
            )
            .add_service(
                UpgradeAdminServer::new(admin.clone()).max_decoding_message_size(control_limit),
            )
            .add_service(
                RecoveryServer::new(recovery.clone()).max_decoding_message_size(control_limit),
            )
            .add_service(
                AutoscaleServer::new(autoscale.clone()).max_decoding_message_size(control_limit),
            )
            .add_service(ArchiveServer::new(archive).max_decoding_message_size(control_limit))
            .add_service(health_service.max_decoding_message_size(control_limit))
            .add_service(
                reflection().build_v1().map_err(to_error)?.max_decoding_message_size(control_limit),
            )
            .add_service(
                reflection()
                    .build_v1alpha()
                    .map_err(to_error)?
                    .max_decoding_message_size(control_limit),
            );
    let admission = Arc::clone(admin.driver.admission());
    let admit = move |request, next| control::admit(Arc::clone(&admission), request, next);
    let control_routes = control_routes.into_axum_router().route_layer(from_fn(admit));
    let control_routes = control_routes.route_layer(Extension(Arc::clone(&archiver.host)));
    let client_routes = grpc_only(control_routes.merge(kv.routes()))
        .merge(console.routes())
        .route("/metrics", metrics_page(metrics, tokens))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", readiness(health.clone()));
    let link = link_route(Arc::clone(&admin.driver), Arc::new(peer.clone()));
    let (meta, dialer) = (admin.meta.clone(), admin.dialer.clone());
    let member_address =
        move |node| meta.peer_address(node).filter(|_| meta.state().addresses.contains_key(&node));
    let peer_routes = Routes::new(
        PeerServer::new(peer)
            .max_decoding_message_size(2 * limit)
            .max_encoding_message_size(2 * limit),
    )
    .add_service(
        ArchiveWorkerServer::from_arc(Arc::clone(&archiver.calls)).max_decoding_message_size(limit),
    )
    .add_service(console.telemetry_service().max_decoding_message_size(control_limit))
    // Peers authenticate with certificates, not tokens.
    .add_service(RecoveryServer::new(RecoveryService {
        tokens: None,
        is_for_nodes: true,
        ..recovery
    }))
    .add_service(AutoscaleServer::new(AutoscaleService {
        tokens: None,
        is_for_nodes: true,
        ..autoscale
    }))
    .add_service(AdminServer::new(AdminService { tokens: None, is_for_nodes: true, ..admin }));
    let peer_routes = peer_routes.into_axum_router().merge(link);
    let peer_routes = grpc_only(with_relay(peer_routes, dialer, Arc::new(member_address)));
    Ok((health, [client_routes, peer_routes].map(|router| Routes::from(router).prepare())))
}

/// Responds with 200 while the gRPC health status of the node is SERVING, and 503 otherwise.
fn readiness(health: HealthReporter) -> MethodRouter {
    let service = Arc::new(HealthService::from_health_reporter(health));
    get(move || async move {
        let checked = service.check(tonic::Request::new(HealthCheckRequest::default())).await;
        match checked.is_ok_and(|response| response.get_ref().status() == ServingStatus::Serving) {
            true => (StatusCode::OK, "ready\n"),
            false => (StatusCode::SERVICE_UNAVAILABLE, "not ready\n"),
        }
    })
}

/// Serves the metrics to callers that may read all keyspaces.
fn metrics_page(metrics: Arc<Metrics>, tokens: Option<Arc<Tokens>>) -> MethodRouter {
    get(move |request: Request| async move {
        let (request, _) = request.into_parts();
        let headers = MetadataMap::from_headers(request.headers);
        let authorize = |tokens: &Arc<Tokens>| tokens.grant(&headers)?.check(Right::Read, None);
        if let Some(Err(denial)) = tokens.as_ref().map(authorize) {
            return Err((StatusCode::UNAUTHORIZED, format!("{denial}\n")));
        }
        let query = request.uri.query().unwrap_or_default();
        let omits_deprecated = query.split('&').any(|pair| pair == "deprecated=false");
        // Collecting the storage engine's statistics may block on a manifest write.
        let page = tokio::task::spawn_blocking(move || match omits_deprecated {
            true => metrics.page_without_deprecated(),
            false => metrics.page(),
        });
        match page.await {
            Ok(page) => Ok(([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], page)),
            Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::codegen::Service;

    #[tokio::test]
    async fn readiness_follows_the_grpc_health_status() {
        use tonic_health::ServingStatus::{NotServing, Serving};
        let health = HealthReporter::new();
        let mut route = readiness(health.clone());
        for (status, code) in [(NotServing, 503), (Serving, 200), (NotServing, 503)] {
            health.set_service_status("", status).await;
            let response = route.call(Request::new(axum::body::Body::empty())).await.unwrap();
            assert_eq!(response.status(), code);
        }
    }
}
