//! Recognises the AppArmor policy with which Ubuntu 24.04 keeps bubblewrap from creating a sandbox.

const RESTRICTION: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
const APPARMOR_ADVICE: &str = "AppArmor restricts user namespaces here. Allow them for bubblewrap alone with the \
    profile bwrap-userns-restrict: sudo apt install apparmor-profiles && sudo install -m 644 \
    /usr/share/apparmor/extra-profiles/bwrap-userns-restrict /etc/apparmor.d/ && sudo apparmor_parser -r \
    /etc/apparmor.d/bwrap-userns-restrict (docs/code.md, also for containers)";
const GENERAL_ADVICE: &str = "bubblewrap needs Linux with user namespaces. docs/code.md says how to allow them in \
    Docker, in Kubernetes, and on Ubuntu 24.04 with the AppArmor profile bwrap-userns-restrict";

/// Says how to let bubblewrap create a sandbox on this machine.
pub fn namespace_advice() -> &'static str {
    match std::fs::read_to_string(RESTRICTION) {
        Ok(setting) if setting.trim() == "1" => APPARMOR_ADVICE,
        _ => GENERAL_ADVICE,
    }
}
