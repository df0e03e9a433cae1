//! The read-only web console, which every node serves on its client port.
//!
//! ```text
//! every node               the node that serves the page                        browser
//! traffic → reporter ──→ collector → view, chart → snapshot ──→ http, guard ──→ page/
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `traffic` | Keeps the last minutes of request rates and latencies. |
//! | `reporter` | Describes this node to the collectors, over the peer port. |
//! | `collector` | Polls the nodes while a console is open, and publishes one shared snapshot. |
//! | `view`, `chart` | Turn the reports into the JSON and the SVG charts of a snapshot. |
//! | `ring` | Describes the token ring, and locates a key. |
//! | `http`, `guard` | Serve the page and its data; check the host, the origin and the token. |
//!
//! The JSON is private to the page, whose `types.js` describes it. `docs/operating/console.md` is
//! the manual.

mod chart;
mod collector;
mod guard;
mod http;
mod reporter;
mod ring;
mod traffic;
mod view;

use crate::node::monitoring::metrics::Metrics;
use crate::service::{AdminService, AutoscaleService};
use crate::settings::Settings;
use axum::Router;
use collector::Feed;
use guard::Guard;
use reporter::Reporter;
use std::convert::Infallible;
use std::sync::Arc;
use treering_dataplane::base::wire::peer::telemetry_server::TelemetryServer;

/// Returns the URL of the console of the node with these settings.
pub(crate) fn url(settings: &Settings) -> String {
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    format!("{scheme}://{}:{}/console/", settings.advertise, settings.listen.port())
}

/// The console of a node.
pub(crate) struct Console {
    reporter: Arc<Reporter>,
    feed: Arc<Feed>,
    guard: Arc<Guard>,
}

impl Console {
    pub(crate) fn new(
        settings: &Settings,
        admin: &AdminService,
        autoscale: &AutoscaleService,
        metrics: Arc<Metrics>,
    ) -> Console {
        let admission = Arc::clone(admin.driver.admission());
        Console {
            reporter: Arc::new(Reporter::new(admin.clone(), autoscale.clone(), metrics)),
            feed: Arc::default(),
            guard: Arc::new(Guard::new(settings, admin.tokens.clone(), admission)),
        }
    }

    /// Returns the HTTP routes for the client port.
    pub(crate) fn routes(&self) -> Router {
        http::routes(&self.feed, &self.reporter.admin.meta, &self.guard)
    }

    /// Returns the gRPC service for the peer port.
    pub(crate) fn telemetry_service(&self) -> TelemetryServer<Reporter> {
        TelemetryServer::from_arc(Arc::clone(&self.reporter))
    }

    /// Records this node's traffic, and collects snapshots on demand.
    pub(crate) async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.reporter.record_traffic() => never,
            never = collector::run(&self.reporter, &self.feed) => never,
        }
    }
}
