//! Removes the credentials of URLs from a text that is shown or logged.

/// Replaces what precedes the `@` of each URL's host with `***`. The user's name goes too, because
/// many services take a token there.
pub fn without_passwords(text: &str) -> String {
    let mut parts = text.split("://");
    let mut shown = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        shown += "://";
        match end_of_credentials(part) {
            Some(at) => shown.extend(["***", &part[at..]]),
            None => shown += part,
        }
    }
    shown
}

/// Returns the position of the `@` that ends the credentials. `rest` is the text after `://`.
fn end_of_credentials(rest: &str) -> Option<usize> {
    let url = rest.split(|c: char| c.is_whitespace() || c == '"').next()?;
    let authority = url.split(['/', '?', '#']).next()?;
    if let Some(at) = authority.rfind('@') {
        return Some(at);
    }

    // A password with an unescaped `/` makes the URL invalid, and an error then quotes it.
    let (host, port) = authority.split_once(':')?;
    let is_port = port.bytes().all(|byte| byte.is_ascii_digit());
    if is_port || host.starts_with('[') {
        return None;
    }
    url.rfind('@')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_hidden_and_the_rest_stays() {
        for (text, shown) in [
            ("http://bob:pw@hub:80/a", "http://***@hub:80/a"),
            ("https://token@hub", "https://***@hub"),
            ("http://bob:p@w@hub/a@b", "http://***@hub/a@b"),
            ("http://bob:p/w#1@hub", "http://***@hub"),
            (
                "was \"http://a:b@c\", is \"socks5://d:e@[::1]:9\"",
                "was \"http://***@c\", is \"socks5://***@[::1]:9\"",
            ),
        ] {
            assert_eq!(without_passwords(text), shown);
        }
        for text in [
            "http://hub:80/org/name@main",
            "http://[::1]:80/a@b",
            "see http://hub or write to me@example.org",
            "hf:org/name@main://",
            r#"{"url":"http://hub","by":"me@example.org"}"#,
        ] {
            assert_eq!(without_passwords(text), text);
        }
    }
}
