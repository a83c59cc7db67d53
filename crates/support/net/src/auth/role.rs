//! Sets of roles.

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

#[cfg(test)]
mod tests {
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
}
