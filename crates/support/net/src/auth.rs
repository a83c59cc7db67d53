//! Authentication and role-based authorization.
//!
//! - [`Roles`] is a set of the kinds of caller (worker, learner, reader and operator), and a
//!   [`Permission`] says which of them may use a method or route.
//! - [`TokenCheck`] verifies the shared secret and the role tokens derived from it.
//! - [`certificate_roles`] reads the roles from a client certificate.
//! - `local_user` keeps other users of the machine out of a port that needs no credentials. Where the
//!   system can't tell them apart, [`token_file_for`] gives the port a token.
//! - [`AuthGate`] wraps a gRPC service with all of these checks, and [`crate::http::guard`] HTTP routes.

mod gate;
mod local_user;
mod permission;
mod role;
mod secret_file;
mod token;

pub use gate::{AuthGate, AuthPolicy, certificate_roles, host_of};
pub use permission::Permission;
pub use role::Roles;
pub use secret_file::{SecretFileError, create_secret_file, token_file_for};
pub use token::{
    MIN_SECRET, NoRandomSource, TokenCheck, new_secret, role_of_token, role_token, token_for,
};
