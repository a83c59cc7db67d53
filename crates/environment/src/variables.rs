//! The environment variables that point a program's API clients at the policy.

use tina_serve::warn_once;

use super::model_names::POLICY;

/// The variables that hold a client's own base URL or key. The program finds what the user had set
/// under the second name.
const ORIGINALS: [(&str, &str); 4] = [
    ("OPENAI_API_KEY", "TINA_ORIGINAL_OPENAI_API_KEY"),
    ("OPENAI_BASE_URL", "TINA_ORIGINAL_OPENAI_BASE_URL"),
    ("OPENAI_API_BASE", "TINA_ORIGINAL_OPENAI_API_BASE"),
    ("ANTHROPIC_BASE_URL", "TINA_ORIGINAL_ANTHROPIC_BASE_URL"),
];

/// Returns the variables for a program that reaches the policy at `url` with `key`.
pub(super) fn for_program(url: &str, key: &str) -> Vec<(&'static str, String)> {
    let own = |name: &str| std::env::var(name).ok();
    let [upper, lower] = ["NO_PROXY", "no_proxy"].map(own);
    let direct = |own: &Option<String>, other: &Option<String>| {
        without_proxy(own.as_ref().or(other.as_ref()).map_or("", String::as_str))
    };
    let mut variables = vec![
        ("OPENAI_BASE_URL", url.to_owned()),
        // LangChain checks `OPENAI_API_BASE` first.
        ("OPENAI_API_BASE", url.to_owned()),
        ("OPENAI_API_KEY", key.to_owned()),
        ("TINA_MODEL", POLICY.to_owned()),
        ("NO_PROXY", direct(&upper, &lower)),
        ("no_proxy", direct(&lower, &upper)),
    ];
    // Keep the user's own Anthropic key, because the program may call another model, such as an LLM
    // judge.
    if std::env::var_os("ANTHROPIC_API_KEY").is_none() {
        variables.push(("ANTHROPIC_API_KEY", key.to_owned()));
        variables.push(("ANTHROPIC_BASE_URL", url.to_owned()));
    }

    let mut moves = Vec::new();
    for (name, original) in ORIGINALS {
        let is_replaced = variables.iter().any(|(set, _)| *set == name);
        if is_replaced && let Some(value) = own(name) {
            variables.push((original, value));
            moves.push(format!("your {name} is in {original}"));
        }
    }
    if !moves.is_empty() {
        warn_once(&format!(
            "Tina points the environment's API clients at the policy. For calls to other models, {}",
            moves.join(", and ")
        ));
    }
    variables
}

/// Adds the loopback addresses to a `NO_PROXY` list, so that clients don't send model calls to a
/// proxy.
fn without_proxy(hosts: &str) -> String {
    const LOOPBACK: &str = "127.0.0.1,localhost";
    match hosts.trim() {
        "" => LOOPBACK.to_owned(),
        // `*` already matches all hosts, and HTTP clients only recognize `*` when it is the whole
        // value of `NO_PROXY`.
        "*" => "*".to_owned(),
        hosts => format!("{hosts},{LOOPBACK}"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn this_machine_is_added_to_the_hosts_without_a_proxy() {
        for (before, after) in [
            ("", "127.0.0.1,localhost"),
            ("a.example,.b", "a.example,.b,127.0.0.1,localhost"),
            ("*", "*"),
        ] {
            assert_eq!(super::without_proxy(before), after);
        }
    }
}
