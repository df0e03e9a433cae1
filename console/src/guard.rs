//! Keeps the console's data from callers without a token, and from pages of other origins.
//!
//! | threat | defence |
//! | --- | --- |
//! | A page reads the data with `fetch` | No CORS headers; requests of other origins get 403 |
//! | A page embeds the data or the console | `Cross-Origin-Resource-Policy`, `frame-ancestors` |
//! | A page points its own DNS name at the node | The token, the certificate, or the `Host` check |
//! | A page uses the operator's credentials | The token is sent by script, never in a cookie |
//! | A name or a key contains markup | The policy allows no inline script and no HTML sinks |

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::sync::Arc;
use tonic::metadata::MetadataMap;
use treering_dataplane::admission::Admission;
use treering_dataplane::net::own_host::is_own_host;
use treering_dataplane::net::tokens::{Denial, Right, Tokens};
use treering_replication::storage::KEY_BYTES_MAX;

/// The headers of every response.
const RESPONSE_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src \
         'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types chart",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The settings that decide who may use the console.
pub(crate) struct Guard {
    pub(crate) tokens: Option<Arc<Tokens>>,
    /// The advertised host, if only the `Host` check prevents DNS rebinding. A page under a
    /// foreign name has no token, and a browser rejects the node's certificate for that name.
    pub(crate) checked_host: Option<String>,
    pub(crate) admission: Arc<Admission>,
}

/// Checks the host of any request to the console, and adds the [`RESPONSE_HEADERS`].
pub(crate) async fn protect_page(
    State(guard): State<Arc<Guard>>,
    request: Request,
    next: Next,
) -> Response {
    let is_accepted = guard.checked_host.as_ref().is_none_or(|advertised| {
        authority(&request).is_some_and(|authority| is_own_host(authority.host(), advertised))
    });
    let mut response = match is_accepted {
        true => next.run(request).await,
        false => {
            let message = "this node has neither tokens nor TLS, so it serves the console only \
                under its IP address, `localhost` or its `advertise` name; use one of those\n";
            (StatusCode::MISDIRECTED_REQUEST, message).into_response()
        }
    };
    for (name, value) in RESPONSE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Checks the origin and the token of a request for data, and counts it as an open call.
pub(crate) async fn protect_data(
    State(guard): State<Arc<Guard>>,
    request: Request,
    next: Next,
) -> Response {
    if is_cross_origin(&request) {
        let message = "pages of other origins cannot use the console\n";
        return (StatusCode::FORBIDDEN, message).into_response();
    }
    if let Some(tokens) = &guard.tokens {
        let headers = MetadataMap::from_headers(request.headers().clone());
        // Hot keys are user data, so the token must be able to read every keyspace.
        match tokens.grant(&headers).and_then(|grant| grant.check(Right::Read, None)) {
            Ok(()) => {}
            Err(denial @ Denial::Unknown) => {
                let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
                return (StatusCode::UNAUTHORIZED, challenge, format!("{denial}\n"))
                    .into_response();
            }
            Err(denial) => return (StatusCode::FORBIDDEN, format!("{denial}\n")).into_response(),
        }
    }
    let bytes = KEY_BYTES_MAX + Admission::header_bytes(request.headers());
    let Some(_permit) = guard.admission.control_calls.try_acquire(bytes) else {
        guard.admission.count_rejection("open calls");
        let message = "too many calls are open; retry later\n";
        return (StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    next.run(request).await
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Returns the host and port of a request. HTTP/2 sends them in the URI.
fn authority(request: &Request) -> Option<Authority> {
    let from_header = || header_text(request.headers(), "host")?.parse().ok();
    request.uri().authority().cloned().or_else(from_header)
}

fn is_cross_origin(request: &Request) -> bool {
    // This header stays correct behind a proxy, but browsers send it only to secure origins.
    if let Some(site) = header_text(request.headers(), "sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    header_text(request.headers(), "origin").is_some_and(|origin| {
        let origin = origin.split_once("://").and_then(|(_, rest)| rest.parse::<Authority>().ok());
        origin.is_none() || origin != authority(request)
    })
}
