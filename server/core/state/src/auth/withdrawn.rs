//! The access that one state of users and roles gives, and a later one does not.

use proto::authpb::{User, permission::Type};

use super::{Access, Auth, ROOT};

fn is_root(user: &User) -> bool {
    user.roles.iter().any(|role| role == ROOT)
}

impl Auth {
    /// What a return from `later` to this state would allow again, as one phrase for each user.
    pub fn withdrawn_in(&self, later: &Self) -> Vec<String> {
        match (self.enabled, later.enabled) {
            (false, false) => return Vec::new(),
            (false, true) => return vec!["authentication was enabled".to_owned()],
            (true, _) => {}
        }
        let withdrawals = self.users.iter().filter_map(|(name, user)| {
            let change = match later.users.get(name) {
                None => "was deleted",
                Some(now) if now.password != user.password => "got another password",
                Some(now) if !is_root(now) && self.permits_more(user, later) => "lost a permission",
                Some(_) => return None,
            };
            Some(format!(
                "the user {:?} {change}",
                String::from_utf8_lossy(name)
            ))
        });
        withdrawals.collect()
    }

    /// Whether one of this state's users may do something that it may not do in `later`.
    fn permits_more(&self, user: &User, later: &Self) -> bool {
        let grants = later.grants.get(&user.name);
        let roles = (user.roles.iter()).filter_map(|role| self.roles.get(role.as_bytes()));
        let mut permissions = roles.flat_map(|role| &role.key_permission);
        is_root(user)
            || permissions.any(|permission| {
                let (key, end) = (&permission.key, &permission.range_end);
                let lacks = |access| grants.is_none_or(|now| !now.is_permitted(key, end, access));
                let kind = permission.perm_type();
                (kind != Type::Write && lacks(Access::Read))
                    || (kind != Type::Read && lacks(Access::Write))
            })
    }
}

#[cfg(test)]
mod tests {
    use proto::authpb::{Permission, Role};

    use super::*;

    /// Ann has this password, and one role with a permission for the keys from "a" up to `end`.
    fn auth(password: &'static str, role: &'static str, kind: Type, end: &'static str) -> Auth {
        let ann = User {
            name: "ann".into(),
            password: password.into(),
            roles: vec![role.to_owned()],
            ..User::default()
        };
        let key_permission = vec![Permission {
            perm_type: kind as i32,
            key: "a".into(),
            range_end: end.into(),
        }];
        let name = role.into();
        let mut auth = Auth {
            enabled: true,
            users: [("ann".into(), ann)].into(),
            roles: [(
                role.into(),
                Role {
                    name,
                    key_permission,
                },
            )]
            .into(),
            ..Auth::default()
        };
        auth.rebuild_grants();
        auth
    }

    #[test]
    fn only_lost_access_is_withdrawn() {
        let before = auth("x", "app", Type::Readwrite, "m");
        let lost = Some("the user \"ann\" lost a permission");
        let without_users = Auth {
            enabled: true,
            ..Auth::default()
        };
        for (later, expected) in [
            (auth("x", "renamed", Type::Readwrite, "z"), None),
            (auth("x", ROOT, Type::Read, "b"), None),
            (auth("x", "app", Type::Read, "m"), lost),
            (auth("x", "app", Type::Readwrite, "c"), lost),
            (
                auth("y", "app", Type::Readwrite, "m"),
                Some("the user \"ann\" got another password"),
            ),
            (without_users, Some("the user \"ann\" was deleted")),
        ] {
            assert_eq!(before.withdrawn_in(&later), expected.as_slice());
        }
        let admin = auth("x", ROOT, Type::Read, "b");
        assert_eq!(admin.withdrawn_in(&before), lost.as_slice());
        assert_eq!(
            Auth::default().withdrawn_in(&before),
            ["authentication was enabled"]
        );
    }
}
