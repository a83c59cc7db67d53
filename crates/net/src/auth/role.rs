//! Sets of roles, and the methods that each role may call.

use std::fmt;

use tina_base::Role;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles(pub(super) u8);

impl Roles {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self::new(&Role::ALL);

    pub const fn new(roles: &[Role]) -> Self {
        let (mut bits, mut at) = (0, 0);
        while at < roles.len() {
            bits |= 1 << roles[at] as u8;
            at += 1;
        }
        Self(bits)
    }

    /// Returns the intersection of the two sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn has(self, role: Role) -> bool {
        self.0 & (1 << role as u8) != 0
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named: Vec<&str> = Role::ALL
            .into_iter()
            .filter(|role| self.has(*role))
            .map(Role::as_str)
            .collect();
        out.write_str(&named.join(" or "))
    }
}

/// Returns the roles that may call the method at `path` (`/PACKAGE.SERVICE/METHOD`). Unlisted
/// methods are denied, so a new method must be added here.
pub fn allowed_roles(path: &str) -> Roles {
    const WORKER: Roles = Roles::new(&[Role::Worker]);
    const LEARNER: Roles = Roles::new(&[Role::Learner]);
    const FETCHERS: Roles = Roles::new(&[Role::Worker, Role::Learner]);
    const READERS: Roles = Roles::new(&[Role::Reader, Role::Operator]);
    const OPERATOR: Roles = Roles::new(&[Role::Operator]);
    if ["/metrics", "/tokenize", "/detokenize", "/tokenizer_info"].contains(&path) {
        return READERS;
    }
    let (service, method) = path
        .strip_prefix('/')
        .and_then(|path| path.split_once('/'))
        .unwrap_or_default();
    match (service, method) {
        ("tina.v1.Rollouts", "Work") | ("tina.v1.Models", "Describe" | "Fetch") => WORKER,
        ("tina.v1.Learning", "Learn") | ("tina.v1.Ranks", "Join") => LEARNER,
        ("tina.v1.Adapters", "Fetch") => FETCHERS,
        ("tina.v1.Adapters", "Publish") => LEARNER,
        ("tina.v1.Status", "GetStatus" | "WatchStatus") => READERS,
        ("tina.v1.Control", "Pause" | "Resume" | "Stop") => OPERATOR,
        ("tina.v1.Control", "Scale" | "Drain" | "Update" | "Reload") => OPERATOR,
        // `/v1/feedback` and `/v1/improve` change the served model, so read-only callers may not
        // use them.
        ("v1", "feedback" | "improve") => OPERATOR,
        // `tina show` serves each run's API under a prefix, `/runs/NAME/`.
        ("runs", route) => match route.find('/').map(|at| &route[at..]) {
            Some(route) if route.starts_with("/v1/") && !route.contains(['%', '?', '#']) => {
                allowed_roles(route)
            }
            _ => Roles::NONE,
        },
        // The dashboard uses `/data`, and the OpenAI-compatible API uses `/v1`.
        ("data" | "v1", _) => READERS,
        // `/inference/v1/generate` is vLLM's route for sampling from token ids, so it has the same
        // permissions as `/v1/completions`.
        ("inference", "v1/generate") => READERS,
        // `/api` is the Tinker API, which can train the model and therefore needs the operator
        // role.
        ("api", _) => OPERATOR,
        // Any role may list the services through gRPC reflection.
        (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => Roles::ALL,
        _ => Roles::NONE,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_role_is_read_as_it_is_written() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
        }
        let error = "admin".parse::<Role>().unwrap_err().to_string();
        assert!(error.contains("operator"), "{error}");
    }

    #[test]
    fn role_sets_support_membership_and_intersection() {
        let set = Roles::new(&[Role::Worker, Role::Operator]);
        assert!(set.has(Role::Worker) && set.has(Role::Operator));
        assert!(!set.has(Role::Learner) && !set.has(Role::Reader));
        assert_eq!(set.to_string(), "worker or operator");
        assert!(set.and(Roles::new(&[Role::Reader])).is_empty());
        assert_eq!(Roles::ALL.and(set), set);
    }

    #[test]
    fn every_grpc_method_allows_some_role_and_unknown_paths_allow_none() {
        let files =
            prost_types::FileDescriptorSet::decode(tina_proto::FILE_DESCRIPTOR_SET).unwrap();
        let mut methods = 0;
        for file in &files.file {
            for service in &file.service {
                for method in &service.method {
                    let (service, method) = (service.name(), method.name());
                    let path = format!("/{}.{service}/{method}", file.package());
                    assert!(!allowed_roles(&path).is_empty(), "{path} is for no role");
                    methods += 1;
                }
            }
        }
        assert!(methods >= 10, "{methods}");
        for path in [
            "",
            "/",
            "/tina.v1.Adapters/Delete",
            "/tina.v1.Status",
            "tina.v1.Status/GetStatus",
            "/other.Service/GetStatus",
        ] {
            assert!(allowed_roles(path).is_empty(), "{path}");
        }
    }

    #[test]
    fn readers_may_ask_a_model_but_not_change_it() {
        for api in ["/v1", "/runs/tickets/v1"] {
            assert!(allowed_roles(&format!("{api}/chat/completions")).has(Role::Reader));
            for route in ["feedback", "improve"] {
                assert_eq!(
                    allowed_roles(&format!("{api}/{route}")),
                    Roles::new(&[Role::Operator])
                );
            }
        }
        for path in [
            "/runs/tickets/v1/%69mprove",
            "/runs/tickets/tina.v1.Rollouts/Work",
            "/runs",
        ] {
            assert!(allowed_roles(path).is_empty(), "{path}");
        }
    }

    #[test]
    fn only_operators_may_change_a_running_job() {
        for method in ["Scale", "Drain", "Update", "Reload"] {
            let path = format!("/tina.v1.Control/{method}");
            assert_eq!(allowed_roles(&path), Roles::new(&[Role::Operator]));
        }
    }

    #[test]
    fn each_role_may_call_only_its_own_methods() {
        let may = |role: Role| -> Vec<&str> {
            let calls = [
                "/tina.v1.Rollouts/Work",
                "/tina.v1.Learning/Learn",
                "/tina.v1.Adapters/Fetch",
                "/tina.v1.Adapters/Publish",
                "/tina.v1.Status/GetStatus",
                "/tina.v1.Control/Stop",
            ];
            let may = calls
                .into_iter()
                .filter(|path| allowed_roles(path).has(role));
            may.map(|path| path.split_once('/').unwrap().1.rsplit('/').next().unwrap())
                .collect()
        };
        assert_eq!(may(Role::Worker), ["Work", "Fetch"]);
        assert_eq!(may(Role::Learner), ["Learn", "Fetch", "Publish"]);
        assert_eq!(may(Role::Reader), ["GetStatus"]);
        assert_eq!(may(Role::Operator), ["GetStatus", "Stop"]);
    }
}
