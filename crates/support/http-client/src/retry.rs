//! Retries requests after transient errors.

use std::{thread, time::Duration};

use tracing::warn;
use ureq::http::HeaderMap;

use crate::request::{RequestError, text};

const RETRIES: u32 = 2;
/// The maximum number of retries when the Hub's response says how long to wait. It is higher than
/// the usual limit, `RETRIES`.
const RETRIES_WITH_RETRY_AFTER: u32 = 5;
/// The longest that Tina waits before a retry when the Hub requests a delay. The Hub's rate limits
/// use five-minute windows.
pub(super) const MAX_RETRY_WAIT: Duration = Duration::from_secs(300);

/// Retries a request after transient errors, unless the Hub requests a delay above
/// `max_retry_wait`.
pub(super) fn retried<T>(
    max_retry_wait: Duration,
    mut request: impl FnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let mut failures = 0;
    loop {
        let error = match request() {
            Err(error) if error.is_transient() => error,
            outcome => return outcome,
        };
        failures += 1;
        match pause(&error, failures, max_retry_wait) {
            Some(pause) => thread::sleep(pause),
            None => return Err(error),
        }
    }
}

/// Returns the delay after `failures` consecutive failures. Returns `None` if the retries are used
/// up or the delay would exceed `max_retry_wait`.
pub(super) fn pause(
    error: &RequestError,
    failures: u32,
    max_retry_wait: Duration,
) -> Option<Duration> {
    let Some(requested) = error.retry_after() else {
        let pause = Duration::from_millis(300) * failures;
        return (failures <= RETRIES && pause <= max_retry_wait).then_some(pause);
    };
    if failures > RETRIES_WITH_RETRY_AFTER || requested > max_retry_wait {
        return None;
    }
    warn!(%error, seconds = requested.as_secs(), "rate limited by the Hub, waiting before a retry");
    Some(requested)
}

/// Parses the requested delay from `Retry-After: 55` or `RateLimit: "api";r=0;t=55`.
pub(super) fn retry_after(status: u16, headers: &HeaderMap) -> Option<Duration> {
    let seconds = rate_limit_reset(status, headers).or_else(|| text(headers, "retry-after"))?;
    Some(Duration::from_secs(seconds.trim().parse().ok()?))
}

/// The Hub sends `RateLimit` with every response, so it only asks for a delay if the request was
/// refused and no request remains (`r=0`).
fn rate_limit_reset(status: u16, headers: &HeaderMap) -> Option<&str> {
    let mut parts = text(headers, "ratelimit")?.split(';').map(str::trim);
    if status != 429 || !parts.clone().any(|part| part == "r=0") {
        return None;
    }
    parts.find_map(|part| part.strip_prefix("t="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_waits_for_longer_than_allowed() {
        let busy = |seconds| RequestError::Status {
            url: String::new(),
            status: 429,
            detail: String::new(),
            retry_after: Some(Duration::from_secs(seconds)),
        };
        let waited = |seconds| pause(&busy(seconds), 1, MAX_RETRY_WAIT);
        assert_eq!(waited(55), Some(Duration::from_secs(55)));
        assert_eq!(waited(86_400), None);
    }

    #[test]
    fn retry_after_and_ratelimit_headers_set_the_delay() {
        for (status, name, value, seconds) in [
            (503, "retry-after", "7", Some(7)),
            (429, "ratelimit", r#""api";r=0;t=55"#, Some(55)),
            (429, "ratelimit", r#""api";r=480;t=55"#, None),
            (502, "ratelimit", r#""api";r=0;t=55"#, None),
            (429, "retry-after", "Wed, 21 Oct 2026 07:28:00 GMT", None),
            (429, "date", "7", None),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(retry_after(status, &headers), expected, "{name}: {value}");
        }
    }
}
