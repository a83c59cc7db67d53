//! A CORS policy that allows only web pages served from localhost, on any port, to use the API.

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
use tina_base::host::is_loopback;
use tina_net::http::typed_response;

/// Answers CORS preflight requests and adds `Access-Control-Allow-Origin` for localhost origins.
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
        let mut response = typed_response(200, "text/plain", "");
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

/// Returns the request's `Origin` header if it is a loopback address.
fn local_origin(headers: &HeaderMap) -> Option<HeaderValue> {
    let origin = headers.get(ORIGIN)?;
    let (_, host) = origin.to_str().ok()?.split_once("://")?;
    is_loopback(host).then(|| origin.clone())
}
