//! Authentication and role-based authorization.
//!
//! - [`Role`] and [`Roles`] define the kinds of caller (worker, learner, reader and operator), and
//!   [`allowed_roles`] lists which of them may call each method.
//! - [`TokenCheck`] verifies the shared secret and the role tokens derived from it.
//! - [`certificate_roles`] reads the roles from a client certificate.
//! - [`AuthGate`] wraps a service with all of these checks.

mod gate;
mod role;
mod token;

pub use gate::{AuthGate, AuthPolicy, certificate_roles, host_of};
pub use role::{Role, Roles, UnknownRole, allowed_roles};
pub use token::{
    MIN_SECRET, TOKEN_VARIABLE, TokenCheck, TokenError, new_secret, read_token, role_of_token,
    role_token, token_for,
};
