//! HTTP routes, each declared with its permission.
//!
//! `clippy.toml` forbids axum's own ways of adding a route, so none can be served without one.

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderValue, header::AUTHORIZATION},
    middleware::{self, Next},
    response::Response,
    routing::MethodRouter,
};
use tonic::Code;

use super::HttpError;
use crate::auth::{AuthPolicy, Permission};

/// Routes whose handlers need the state `S`.
#[must_use]
pub struct Routes<S = ()>(Vec<Route<S>>);

struct Route<S> {
    path: String,
    permission: Permission,
    handler: MethodRouter<S>,
}

impl<S> Default for Routes<S> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<S: Clone> Routes<S> {
    pub fn route(mut self, path: &str, permission: Permission, handler: MethodRouter<S>) -> Self {
        self.0.push(Route {
            path: path.to_owned(),
            permission,
            handler,
        });
        self
    }

    pub fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }

    pub fn with_prefix(mut self, prefix: &str) -> Self {
        for route in &mut self.0 {
            route.path.insert_str(0, prefix);
        }
        self
    }

    pub fn with_state(self, state: S) -> Routes {
        self.map(|handler| handler.with_state(state.clone()))
    }

    /// Changes each handler. A layer that is added here sees only authorized requests.
    pub fn map<T>(self, change: impl Fn(MethodRouter<S>) -> MethodRouter<T>) -> Routes<T> {
        let routes = self.0.into_iter().map(|route| Route {
            path: route.path,
            permission: route.permission,
            handler: change(route.handler),
        });
        Routes(routes.collect())
    }
}

/// Returns a router that checks each route's permission.
///
/// If no credentials are configured, all routes require a `Host` header that names the local machine.
/// That prevents a DNS rebinding attack by a web site that the user visits.
#[allow(
    clippy::disallowed_methods,
    reason = "this is where a route gets its check"
)]
pub fn guard(admission: AuthPolicy, routes: Routes) -> Router {
    let mut router = Router::new();
    for route in routes.0 {
        tracing::debug!(path = route.path, permission = ?route.permission, "route");
        let check = middleware::from_fn_with_state((admission.clone(), route.permission), admit);
        router = router.route(&route.path, route.handler.layer(check));
    }
    router
}

async fn admit(
    State((admission, permission)): State<(AuthPolicy, Permission)>,
    mut request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    if !admission.allows_host(&request) {
        return Err(HttpError::new(
            403,
            "without a token, this port accepts only requests addressed to localhost",
        ));
    }

    key_as_token(&mut request);
    if let Err(status) = admission.authorize_request(&request, permission) {
        let code = match status.code() {
            Code::Unauthenticated => 401,
            _ => 403,
        };
        return Err(HttpError::new(code, status.message()));
    }
    Ok(next.run(request).await)
}

/// Converts the `x-api-key` header, which Anthropic and Tinker clients send, to a bearer token.
fn key_as_token(request: &mut Request) {
    let key = request.headers().get("x-api-key");
    let key = key.and_then(|key| key.to_str().ok());
    // Tinker's SDK accepts only keys that begin with `tml-`.
    let key = key.map(|key| format!("Bearer {}", key.trim_start_matches("tml-")));
    if let Some(key) = key.and_then(|key| HeaderValue::from_str(&key).ok()) {
        request.headers_mut().insert(AUTHORIZATION, key);
    }
}
