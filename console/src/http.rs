//! The HTTP routes of the console: the files of the page, and its data under `/console/api/`.

use crate::collector::Feed;
use crate::guard::{self, Guard};
use crate::ring;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use treering_meta::Meta;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::cluster::Keyspace;
use treering_replication::storage::KEY_BYTES_MAX;

/// How long a request waits for a snapshot, or for its own body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const JSON: &str = "application/json";

/// Lists files of the `page` directory with their names.
macro_rules! page_files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("page/", $name)))),*] };
}

const INDEX: &str = include_str!("page/index.html");
/// The files that the page loads. They contain no data, and need no token.
const FILES: &[(&str, &str)] = &page_files![
    "api.js",
    "archive.js",
    "charts.js",
    "dom.js",
    "format.js",
    "health.js",
    "icon.svg",
    "layout.css",
    "locate.js",
    "main.js",
    "nodes.js",
    "ring.js",
    "tables.js",
    "theme.css",
    "theme.js",
    "views.css"
];

/// Returns all routes of the console.
pub(crate) fn routes(feed: &Arc<Feed>, meta: &Meta, guard: &Arc<Guard>) -> Router {
    let mut router = Router::new()
        .route("/console/api/snapshot", get(snapshot).with_state(Arc::clone(feed)))
        .route("/console/api/keyspaces/{id}/ring", get(token_ring).with_state(meta.clone()))
        // The key is the body of a POST, so that it does not appear in the logs of proxies.
        .route("/console/api/keyspaces/{id}/locate", post(locate).with_state(meta.clone()))
        .route_layer(from_fn_with_state(Arc::clone(guard), guard::protect_data))
        .route("/console", get(|| async { Redirect::temporary("console/") }))
        .route("/console/", get(|| async { file("index.html", INDEX) }));
    for &(name, text) in FILES {
        let handler = get(move || async move { file(name, text) });
        router = router.route(&format!("/console/{name}"), handler);
    }
    router
        .route_layer(from_fn_with_state(Arc::clone(guard), guard::protect_page))
        .route("/", get(root))
}

fn file(name: &str, text: &'static str) -> Response {
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    ([(header::CONTENT_TYPE, content_type)], text).into_response()
}

/// Redirects browsers to the console. A health check that is aimed at `/` must not succeed.
async fn root(headers: HeaderMap) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    match accepted.is_some_and(|types| types.contains("text/html")) {
        true => Redirect::temporary("console/").into_response(),
        false => {
            (StatusCode::NOT_FOUND, "not found; the web console is at /console/\n").into_response()
        }
    }
}

async fn snapshot(State(feed): State<Arc<Feed>>, headers: HeaderMap) -> Response {
    let Ok(Some(snapshot)) = timeout(REQUEST_TIMEOUT, feed.snapshot()).await else {
        let message = "the node is starting, shutting down or too busy\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    let tag = format!("\"{}\"", snapshot.time_ms);
    if headers.get(header::IF_NONE_MATCH).is_some_and(|known| *known == *tag) {
        return (StatusCode::NOT_MODIFIED, [(header::ETAG, tag)]).into_response();
    }
    ([(header::CONTENT_TYPE, JSON), (header::ETAG, tag.as_str())], snapshot.json).into_response()
}

async fn token_ring(State(meta): State<Meta>, Path(id): Path<u32>) -> Response {
    describe_keyspace(&meta, id, ring::describe)
}

async fn locate(State(meta): State<Meta>, Path(id): Path<u32>, body: Body) -> Response {
    match timeout(REQUEST_TIMEOUT, axum::body::to_bytes(body, KEY_BYTES_MAX)).await {
        Ok(Ok(key)) if !key.is_empty() => {
            describe_keyspace(&meta, id, |keyspace| ring::locate(keyspace, &key))
        }
        Ok(_) => {
            let message = format!("a partition key must have 1 to {KEY_BYTES_MAX} bytes\n");
            (StatusCode::BAD_REQUEST, message).into_response()
        }
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "the key did not arrive in time\n").into_response(),
    }
}

fn describe_keyspace(meta: &Meta, id: u32, describe: impl FnOnce(&Keyspace) -> Value) -> Response {
    match meta.state().cluster.keyspace(KeyspaceId(id)).map(describe) {
        Ok(value) => ([(header::CONTENT_TYPE, JSON)], value.to_string()).into_response(),
        Err(_) => (StatusCode::NOT_FOUND, format!("no keyspace has the ID {id}\n")).into_response(),
    }
}
