//! Keeps web pages from calling the gRPC services.

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, Method, StatusCode, Version, header};
use axum::response::{IntoResponse, Response};

/// Restricts the routes added so far to gRPC requests, and handles unknown paths.
///
/// A browser sends a cross-origin POST with a form or text content type without a preflight, so
/// any web page could otherwise call a node on localhost. After DNS rebinding, a page can send any
/// content type, but its POST has an `Origin` header, and uses HTTP/1.1 unless there is TLS.
pub fn grpc_only(router: Router) -> Router {
    router.route_layer(axum::middleware::map_request(require_grpc)).fallback(unknown_path)
}

async fn require_grpc(request: Request) -> Result<Request, Response> {
    if !is_grpc(request.headers()) {
        let message = "this path requires content-type application/grpc\n";
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, message).into_response());
    }
    if request.method() != Method::POST {
        return Err((StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "POST")]).into_response());
    }
    if request.version() < Version::HTTP_2 && request.headers().contains_key(header::ORIGIN) {
        return Err((StatusCode::FORBIDDEN, "web pages cannot call the gRPC API\n").into_response());
    }
    Ok(request)
}

/// Returns true if the content type is gRPC with protobuf messages.
fn is_grpc(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = value.and_then(|value| value.split(';').next()).unwrap_or_default().trim();
    let accepted = ["application/grpc", "application/grpc+proto"];
    accepted.iter().any(|accepted_type| media_type.eq_ignore_ascii_case(accepted_type))
}

async fn unknown_path(request: Request) -> Response {
    match is_grpc(request.headers()) {
        true => tonic::Status::unimplemented("").into_http(),
        false => (StatusCode::NOT_FOUND, "not found\n").into_response(),
    }
}
