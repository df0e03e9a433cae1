//! The read-only web console of the `treering` program, which every node serves on its client port.
//!
//! The API of this crate serves only that program. It is unstable, and may change in any release.
//!
//! ```text
//! every node               the node that serves the page                        browser
//! traffic → reporter ──→ collector → view, chart → snapshot ──→ http, guard ──→ page/
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | `host` | What the console needs from its node. |
//! | `traffic` | Keeps the last minutes of request rates and latencies. |
//! | `reporter` | Describes this node to the collectors, over the peer port. |
//! | `collector` | Polls the nodes while a console is open, and publishes one shared snapshot. |
//! | `view`, `chart` | Turn the reports into the JSON and the SVG charts of a snapshot. |
//! | `tables` | Selects the DynamoDB tables to list by name. |
//! | `ring` | Describes the token ring, and locates a key. |
//! | `http`, `guard` | Serve the page and its data; check the host, the origin and the token. |
//!
//! The JSON is private to the page, whose `types.js` describes it. `docs/operating/console.md` is
//! the manual.

#![allow(missing_docs, reason = "many items are public only for treering-server")]

mod chart;
mod collector;
mod guard;
mod host;
mod http;
mod reporter;
mod ring;
mod tables;
mod traffic;
mod view;

pub use host::{Host, StatusSource};
pub use tables::top_tables;

use axum::Router;
use collector::Feed;
use guard::Guard;
use reporter::Reporter;
use std::convert::Infallible;
use std::sync::Arc;
use treering_dataplane::base::wire::peer::telemetry_server::TelemetryServer;
use treering_dataplane::net::tokens::Tokens;

/// The console of a node.
pub struct Console {
    reporter: Arc<Reporter>,
    feed: Arc<Feed>,
    guard: Arc<Guard>,
}

impl Console {
    /// Creates the console. Its data requires one of the `tokens`, if there are any. With a
    /// `checked_host`, requests must name that host, an IP address or `localhost`.
    pub fn new(host: Host, tokens: Option<Arc<Tokens>>, checked_host: Option<String>) -> Console {
        let admission = Arc::clone(host.driver.admission());
        Console {
            reporter: Arc::new(Reporter::new(host)),
            feed: Arc::default(),
            guard: Arc::new(Guard { tokens, checked_host, admission }),
        }
    }

    /// Returns the HTTP routes for the client port.
    pub fn routes(&self) -> Router {
        http::routes(&self.feed, &self.reporter.host.meta, &self.guard)
    }

    /// Returns the gRPC service for the peer port.
    pub fn telemetry_service(&self) -> TelemetryServer<Reporter> {
        TelemetryServer::from_arc(Arc::clone(&self.reporter))
    }

    /// Records this node's traffic, and collects snapshots on demand.
    pub async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.reporter.record_traffic() => never,
            never = collector::run(&self.reporter, &self.feed) => never,
        }
    }
}
