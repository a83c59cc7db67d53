//! Decides whether a request's `model` means the policy.
//!
//! An unchanged agent calls the policy by a hosted model's name. But a program may also want that
//! very model, as an LLM judge or a simulated user, and the policy must not be trained in that role.

/// The policy's own name.
pub(super) const POLICY: &str = "tina";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Addressee {
    Policy,
    /// The name isn't known to mean the policy, but the episode has shown no other name for it.
    AssumedPolicy,
    OtherModel,
    /// The request is for the policy, so this earlier name was wrongly assumed to mean it.
    PolicyAfter(String),
}

/// The names in one episode's requests. Episodes are independent, so that their results don't
/// depend on the order in which they run.
#[derive(Debug, Default)]
pub(super) struct ModelNames {
    has_named_policy: bool,
    assumed: Option<String>,
}

impl ModelNames {
    /// `configured` is `environment.model_names`.
    pub(super) fn resolve(&mut self, name: &str, configured: &[String]) -> Addressee {
        if name.is_empty() || configured.iter().any(|known| known == name) {
            return Addressee::Policy;
        }
        if name == POLICY {
            self.has_named_policy = true;
            let assumed = self.assumed.clone();
            return assumed.map_or(Addressee::Policy, Addressee::PolicyAfter);
        }
        if self.has_named_policy || !configured.is_empty() {
            return Addressee::OtherModel;
        }
        self.assumed.get_or_insert_with(|| name.to_owned());
        Addressee::AssumedPolicy
    }
}

/// Says how to reach the model `name`, whichever model the program means.
pub(super) fn remedy(name: &str) -> String {
    format!(
        "If {name:?} means the policy, add it to environment.model_names. For another model, such \
         as an LLM judge or a simulated user, give its client a base URL and an API key: \
         OPENAI_BASE_URL and OPENAI_API_KEY lead to the policy (docs/environments.md#calling-other-models)"
    )
}

#[cfg(test)]
mod tests {
    use super::{Addressee::*, *};

    fn resolved(names: &[&str], configured: &[&str]) -> Vec<Addressee> {
        let configured: Vec<String> = configured.iter().map(|name| (*name).to_owned()).collect();
        let mut episode = ModelNames::default();
        let names = names.iter();
        names
            .map(|name| episode.resolve(name, &configured))
            .collect()
    }

    #[test]
    fn other_names_mean_the_policy_only_if_nothing_says_otherwise() {
        assert_eq!(
            resolved(&["gpt-5", "", "claude"], &[]),
            [AssumedPolicy, Policy, AssumedPolicy]
        );
        assert_eq!(resolved(&["tina", "judge"], &[]), [Policy, OtherModel]);
        assert_eq!(
            resolved(&["user", "tina"], &[]),
            [AssumedPolicy, PolicyAfter("user".to_owned())]
        );
        assert_eq!(
            resolved(&["judge", "critic", "tina"], &["critic"]),
            [OtherModel, Policy, Policy]
        );
    }
}
