//! Ties a call to one run. A port outlives a run, and the next run may take it, so a client that
//! means a certain run names it in every call. The server refuses a call for another run before it
//! has any effect.

use tonic::{Code, Status, codegen::http::HeaderMap};

/// The gRPC metadata key. A call without it is for whichever run listens.
pub(crate) const HEADER: &str = "tina-run-id";

/// The reason for a refusal. It doesn't name the server's run, because the caller may have no
/// credentials.
pub const OTHER_RUN: &str = "another run now listens at this address";

/// A run's id contains its name, which may have characters that a header can't.
pub(crate) fn header_value(run_id: &str) -> String {
    run_id.escape_default().to_string()
}

/// Fails if the call names a run other than `own`. The code is not one of
/// [`crate::session::is_refusal`], because the caller's run may yet be resumed.
pub(crate) fn check(headers: &HeaderMap, own: &str) -> Result<(), Status> {
    match headers.get(HEADER) {
        Some(named) if *named != header_value(own) => Err(Status::not_found(OTHER_RUN)),
        _ => Ok(()),
    }
}

/// Whether the call was refused because it was meant for another run.
pub fn is_other_run(status: &Status) -> bool {
    status.code() == Code::NotFound && status.message() == OTHER_RUN
}

#[cfg(test)]
mod tests {
    use tonic::{Request, service::Interceptor as _};

    use super::*;
    use crate::client::ClientOptions;

    fn headers(run_id: Option<&str>) -> HeaderMap {
        let options = ClientOptions {
            run_id: run_id.map(str::to_owned),
            ..ClientOptions::default()
        };
        let request = options.interceptor().unwrap().call(Request::new(()));
        request.unwrap().metadata().clone().into_headers()
    }

    #[test]
    fn a_call_is_refused_only_if_it_names_another_run() {
        for own in ["a-1", "größe\n-1"] {
            assert!(check(&headers(None), own).is_ok());
            assert!(check(&headers(Some(own)), own).is_ok());
            let refused = check(&headers(Some("gruße\n-1")), own).unwrap_err();
            assert!(is_other_run(&refused), "{refused}");
        }
    }
}
