//! Authentication and role-based authorization.
//!
//! - [`Roles`] is a set of the kinds of caller (worker, learner, reader and operator), and
//!   [`allowed_roles`] lists which of them may call each method.
//! - [`TokenCheck`] verifies the shared secret and the role tokens derived from it.
//! - [`certificate_roles`] reads the roles from a client certificate.
//! - `local_user` keeps other users of the machine out of a port that needs no credentials.
//! - [`AuthGate`] wraps a service with all of these checks.

mod gate;
mod local_user;
mod role;
mod token;

pub use gate::{AuthGate, AuthPolicy, certificate_roles, host_of};
pub use role::{Roles, allowed_roles};
pub use token::{
    MIN_SECRET, NoRandomSource, TokenCheck, new_secret, role_of_token, role_token, token_for,
};
