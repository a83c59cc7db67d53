//! Allows web pages that this machine serves on other ports to use the API, by the protocol of
//! browsers for that (CORS). All other pages get no permission, so browsers keep them out.

use axum::{
    extract::Request,
    http::{
        HeaderMap, HeaderValue, Method,
        header::{
            ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
            ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_HEADERS,
            ACCESS_CONTROL_REQUEST_METHOD, ORIGIN,
        },
    },
    middleware::Next,
    response::Response,
};
use tina_http::typed;
use tina_net::host::is_loopback;

/// Lets the browser send requests from web pages that this machine serves, and lets those pages
/// read the answers.
pub(crate) async fn allow_local_pages(request: Request, next: Next) -> Response {
    let Some(origin) = local_origin(request.headers()) else {
        return next.run(request).await;
    };
    let requested_headers = request.headers().get(ACCESS_CONTROL_REQUEST_HEADERS);
    let requested_headers = requested_headers.cloned();
    let is_preflight = request.method() == Method::OPTIONS
        && request
            .headers()
            .contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = if is_preflight {
        let mut response = typed(200, "text/plain", "");
        let headers = response.headers_mut();
        let methods = HeaderValue::from_static("GET, POST");
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.extend(
            requested_headers
                .map(|requested_headers| (ACCESS_CONTROL_ALLOW_HEADERS, requested_headers)),
        );
        response
    } else {
        next.run(request).await
    };
    let headers = response.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response
}

/// The origin of the page that sent the request, if this machine serves it.
fn local_origin(headers: &HeaderMap) -> Option<HeaderValue> {
    let origin = headers.get(ORIGIN)?;
    let (_, host) = origin.to_str().ok()?.split_once("://")?;
    is_loopback(host).then(|| origin.clone())
}
