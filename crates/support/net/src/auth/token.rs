//! The shared secret, and the role tokens derived from it. Both are sent as `authorization: Bearer
//! TOKEN`.
//!
//! The secret grants every role (worker, learner, reader and operator). A role token grants one
//! role. Its format is `tina-ROLE-HEX`, where `HEX` is the HMAC-SHA256 (RFC 2104) of a text that
//! names the role, keyed with the secret. The coordinator recomputes the token from the secret. A
//! token reveals neither the secret nor another role's token, as long as the secret can't be
//! guessed.

use std::sync::Arc;

use aws_lc_rs::hmac;
use subtle::{ConditionallySelectable as _, ConstantTimeEq as _};
use tina_base::{
    Role,
    digest::{Digest, hex, sha256},
    token::TOKEN_VARIABLE,
};
use tonic::Status;

use super::Roles;

/// The minimum length in bytes of a secret from which per-role access tokens may be issued. A
/// shorter secret could be brute-forced from such a token.
pub const MIN_SECRET: usize = 20;

/// The length of a role's token, in hex digits.
const ROLE_DIGITS: usize = 64;

/// Derives the token of one role from the secret.
pub fn role_token(secret: &str, role: Role) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = hmac::sign(&key, format!("tina.v1 token of the role {role}").as_bytes());
    format!("tina-{role}-{}", hex(tag.as_ref()))
}

/// Returns the role named in a token of the form `tina-ROLE-HEX`. Returns `None` for any other
/// string, which is then treated as the shared secret.
pub fn role_of_token(token: &str) -> Option<Role> {
    let (role, digits) = token.strip_prefix("tina-")?.split_once('-')?;
    let is_hex = digits.len() == ROLE_DIGITS && digits.bytes().all(|b| b.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }
    role.parse().ok()
}

/// Returns the token that a process of this role sends. A secret is turned into a role token, so
/// that the secret itself is never transmitted. A role token is returned unchanged.
pub fn token_for(role: Role, given: &str) -> String {
    match role_of_token(given) {
        Some(_) => given.to_owned(),
        None => role_token(given, role),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("can't generate a secret: the system's random source failed")]
pub struct NoRandomSource;

/// Generates a secret of 256 random bits from the operating system, in hex.
pub fn new_secret() -> Result<String, NoRandomSource> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|_| NoRandomSource)?;
    Ok(hex(&bytes))
}

/// Checks the bearer token of every call. A `TokenCheck` that was created without a token accepts
/// all calls, and must only be used on a loopback address.
#[derive(Clone)]
pub struct TokenCheck {
    // Digests are compared instead of tokens, so that the time of a comparison reveals neither a
    // token's text nor its length.
    expected: Option<Arc<[(Digest, Roles)]>>,
}

impl std::fmt::Debug for TokenCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenCheck")
            .field("demands_a_token", &self.expected.is_some())
            .finish()
    }
}

impl TokenCheck {
    /// Creates a check from the expected credential. Given the shared secret, it accepts the secret
    /// and all role tokens derived from it. Given a role token, it accepts only that token. Given
    /// `None`, it accepts every caller.
    pub fn new(token: Option<&str>) -> Self {
        let accepted = |token: &str| match role_of_token(token) {
            Some(role) => vec![(sha256(token.as_bytes()), Roles::new(&[role]))],
            None => Role::ALL
                .into_iter()
                .map(|role| (role_token(token, role), Roles::new(&[role])))
                .chain([(token.to_owned(), Roles::ALL)])
                .map(|(token, roles)| (sha256(token.as_bytes()), roles))
                .collect(),
        };
        Self {
            expected: token.map(|token| accepted(token).into()),
        }
    }

    /// Returns whether callers must present a token.
    pub fn requires_token(&self) -> bool {
        self.expected.is_some()
    }

    /// Returns the roles that an `authorization` header grants. The comparison takes constant time.
    ///
    /// # Errors
    /// Returns Unauthenticated if the header grants no role.
    pub fn roles(&self, authorization: Option<&[u8]>) -> Result<Roles, Status> {
        let Some(expected) = &self.expected else {
            return Ok(Roles::ALL);
        };
        let token = authorization.and_then(|value| value.strip_prefix(b"Bearer "));
        let found = sha256(token.unwrap_or_default());
        let mut roles = 0;
        for (digest, of) in expected.iter() {
            roles |= u8::conditional_select(&0, &of.0, found.ct_eq(digest));
        }
        match Roles(roles) {
            roles if token.is_some() && !roles.is_empty() => Ok(roles),
            _ => Err(Status::unauthenticated(format!(
                "missing or wrong token: pass the coordinator's secret, or a role token derived \
                 from it, in {TOKEN_VARIABLE} or in a token file, or copy its current join file"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(check: &TokenCheck, header: Option<&str>) -> Result<Roles, Status> {
        check.roles(header.map(str::as_bytes))
    }

    #[test]
    fn only_the_correct_token_passes() {
        let check = TokenCheck::new(Some("s3cret"));
        assert!(call(&check, Some("Bearer s3cret")).is_ok());
        for wrong in [
            None,
            Some("Bearer s3cre"),
            Some("Bearer s3cret "),
            Some("s3cret"),
            Some("Bearer "),
        ] {
            let status = call(&check, wrong).unwrap_err();
            assert_eq!(status.code(), tonic::Code::Unauthenticated, "{wrong:?}");
            assert!(!status.message().contains("s3cret"));
        }
        assert!(!format!("{check:?}").contains("s3cret"));
    }

    #[test]
    fn a_role_s_token_is_an_hmac_that_stays_what_it_is() {
        // The expected HMAC-SHA256 was computed with `openssl dgst -sha256 -hmac s3cret`.
        let token = role_token("s3cret", Role::Reader);
        assert_eq!(
            token,
            "tina-reader-c0fc37e24cc164bd468319b6e34701994b0014c63c4ab10e6c6ba2bb20164414"
        );
        assert_eq!(role_of_token(&token), Some(Role::Reader));
        assert_eq!(role_of_token(&token[..token.len() - 1]), None);
        assert_eq!(role_of_token(&token.replace("reader", "admin")), None);
        assert_eq!(token_for(Role::Worker, &token), token);
        assert_eq!(
            token_for(Role::Worker, "s3cret"),
            role_token("s3cret", Role::Worker)
        );
    }

    #[test]
    fn a_role_token_grants_its_role_and_the_secret_grants_all_roles() {
        let check = TokenCheck::new(Some("s3cret"));
        let roles = |token: &str| check.roles(Some(format!("Bearer {token}").as_bytes())).ok();
        for role in Role::ALL {
            let token = role_token("s3cret", role);
            assert_eq!(roles(&token), Some(Roles::new(&[role])));
            let narrow = TokenCheck::new(Some(&token));
            let header = |token: &str| format!("Bearer {token}").into_bytes();
            assert_eq!(
                narrow.roles(Some(&header(&token))).ok(),
                Some(Roles::new(&[role]))
            );
            assert!(narrow.roles(Some(&header("s3cret"))).is_err());
        }
        assert_eq!(roles("s3cret"), Some(Roles::ALL));
        assert_eq!(roles(&role_token("other", Role::Worker)), None);
    }

    #[test]
    fn a_new_secret_is_long_and_another_each_time() {
        let [one, other] = [new_secret().unwrap(), new_secret().unwrap()];
        assert!(one.len() >= MIN_SECRET && one != other);
        assert_eq!(role_of_token(&one), None);
    }

    #[test]
    fn without_a_token_all_pass() {
        assert!(call(&TokenCheck::new(None), None).is_ok());
        assert!(call(&TokenCheck::new(None), Some("Bearer whatever")).is_ok());
    }
}
