//! Decides whether a request's `model` means the policy.
//!
//! An unchanged agent calls the policy by a hosted model's name. But a program may also want that
//! very model, as an LLM judge or a simulated user, and the policy must not be trained in that role.
//! Only the config can tell these apart.

use tina_serve::{ApiError, warn_once};

/// The policy's own name.
pub(super) const POLICY: &str = "tina";

/// Refuses a request for another model than the policy. `configured` is `environment.model_names`.
pub(super) fn check(name: &str, configured: &[String]) -> Result<(), ApiError> {
    if name.is_empty() || name == POLICY || configured.iter().any(|known| known == name) {
        return Ok(());
    }

    let problem = format!(
        "{name:?} is not the policy, which is the only model at this URL. If {name:?} means the policy, \
         add it to environment.model_names. For another model, such as an LLM judge or a simulated user, \
         give its client a base URL and an API key: OPENAI_BASE_URL and OPENAI_API_KEY lead to the policy \
         (docs/environments.md#calling-other-models)"
    );
    // The program may catch the error, and return a default reward.
    warn_once(&format!(
        "a request of the environment is refused: {problem}"
    ));
    Err(ApiError {
        status: 404,
        code: Some("model_not_found"),
        ..ApiError::field("model", problem)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_name_means_the_policy_only_if_the_config_says_so() {
        let configured = ["gpt-5".to_owned()];
        for name in ["", "tina", "gpt-5"] {
            assert!(check(name, &configured).is_ok(), "{name}");
        }
        assert!(check("judge", &configured).is_err());
        assert!(check("gpt-5", &[]).is_err());
    }
}
