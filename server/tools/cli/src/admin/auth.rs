//! `cairn user`, `role` and `auth`.

use std::io::{self, BufRead, IsTerminal, Read};

use bytes::Bytes;
use proto::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{self as pb, auth_client::AuthClient},
    keys::range_end,
};

use super::{
    Result, Session, bad_arguments,
    output::{field, lines, print, quote},
};
use crate::keys::requests::key_range;

const ROOT: &str = "root";
/// Far above the 72 bytes that a member accepts.
const MAX_PASSWORD_BYTES: u64 = 4096;

pub(super) async fn run(session: &Session<'_>) -> Result {
    match session.command.name {
        "enable" => {
            let enable = || session.write(pb::AuthEnableRequest {}, rpc!(AuthClient, auth_enable));
            if let Err(error) = enable().await {
                if !error
                    .why
                    .to_string()
                    .contains("root user does not have root role")
                {
                    return Err(error);
                }
                // The role may exist already. Any other failure shows in the next calls.
                let _ = session
                    .write(
                        pb::AuthRoleAddRequest { name: ROOT.into() },
                        rpc!(AuthClient, role_add),
                    )
                    .await;
                session
                    .write(
                        pb::AuthUserGrantRoleRequest {
                            user: ROOT.into(),
                            role: ROOT.into(),
                        },
                        rpc!(AuthClient, user_grant_role),
                    )
                    .await?;
                enable().await?;
            }
            print("Authentication Enabled\n")
        }
        "disable" => {
            session
                .write(pb::AuthDisableRequest {}, rpc!(AuthClient, auth_disable))
                .await?;
            print("Authentication Disabled\n")
        }
        _ => {
            let status = session
                .read(pb::AuthStatusRequest {}, rpc!(AuthClient, auth_status))
                .await?;
            session.show(
                &status,
                &format!(
                    "Authentication Status: {}\nAuthRevision: {}\n",
                    status.enabled, status.auth_revision
                ),
                "",
            )
        }
    }
}

pub(super) async fn run_user(session: &Session<'_>) -> Result {
    match (session.command.name, &session.command.words[..]) {
        ("add", [argument]) => add_user(session, argument).await,
        ("delete", [name]) => {
            let response = session.write(
                pb::AuthUserDeleteRequest { name: name.clone() },
                rpc!(AuthClient, user_delete),
            );
            session.show(&response.await?, &format!("User {name} deleted\n"), "")
        }
        ("get", [name]) => {
            let user = session
                .read(
                    pb::AuthUserGetRequest { name: name.clone() },
                    rpc!(AuthClient, user_get),
                )
                .await?;
            if !session.command.is_on("detail") {
                let roles = user
                    .roles
                    .iter()
                    .fold(String::new(), |text, role| text + " " + role);
                return session.show(&user, &format!("User: {name}\nRoles:{roles}\n"), "");
            }
            print(&format!("User: {name}\n"))?;
            for role in &user.roles {
                print("\n")?;
                show_role(session, role).await?;
            }
            Ok(())
        }
        ("list", []) => {
            let list = session
                .read(pb::AuthUserListRequest {}, rpc!(AuthClient, user_list))
                .await?;
            session.show(&list, &lines(&list.users), "")
        }
        ("passwd", [name]) => {
            let request = pb::AuthUserChangePasswordRequest {
                name: name.clone(),
                password: read_password(session, name)?,
                hashed_password: String::new(),
            };
            let response = session.write(request, rpc!(AuthClient, user_change_password));
            session.show(&response.await?, "Password updated\n", "")
        }
        ("grant-role", [name, role]) => {
            let request = pb::AuthUserGrantRoleRequest {
                user: name.clone(),
                role: role.clone(),
            };
            let response = session.write(request, rpc!(AuthClient, user_grant_role));
            session.show(
                &response.await?,
                &format!("Role {role} is granted to user {name}\n"),
                "",
            )
        }
        ("revoke-role", [name, role]) => {
            let request = pb::AuthUserRevokeRoleRequest {
                name: name.clone(),
                role: role.clone(),
            };
            let response = session.write(request, rpc!(AuthClient, user_revoke_role));
            session.show(
                &response.await?,
                &format!("Role {role} is revoked from user {name}\n"),
                "",
            )
        }
        _ => session.refuse_arguments(),
    }
}

async fn add_user(session: &Session<'_>, argument: &str) -> Result {
    let no_password = session.command.is_on("no-password");
    let (name, password) = match (
        session.command.text("new-user-password"),
        argument.split_once(':'),
    ) {
        _ if no_password => (argument, String::new()),
        ("", Some(("", _))) => return bad_arguments("empty user name is not allowed"),
        ("", Some((_, ""))) => return bad_arguments("empty password: give one, or --no-password"),
        ("", Some((name, password))) => (name, password.to_owned()),
        ("", None) => (argument, read_password(session, argument)?),
        (password, _) => (argument, password.to_owned()),
    };
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let response = session.write(request, rpc!(AuthClient, user_add));
    session.show(&response.await?, &format!("User {name} created\n"), "")
}

fn read_password(session: &Session<'_>, name: &str) -> Result<String> {
    let asks = session.command.is_on("interactive");
    if asks && !io::stdin().is_terminal() {
        return bad_arguments(
            "failed to ask password: there is no terminal. To read it from standard input, give --interactive=false",
        );
    }
    let password = if asks {
        rpassword::prompt_password(format!("Password of {name}: "))?
    } else {
        let mut line = Vec::new();
        let mut input = io::stdin().lock().take(MAX_PASSWORD_BYTES);
        input.read_until(b'\n', &mut line)?;
        units::decode_text(&line)?.trim().to_owned()
    };

    if password.is_empty() {
        return bad_arguments("empty password");
    }
    if asks
        && password
            != rpassword::prompt_password(format!(
                "Type password of {name} again for confirmation: "
            ))?
    {
        return bad_arguments("given passwords are different");
    }
    Ok(password)
}

pub(super) async fn run_role(session: &Session<'_>) -> Result {
    match (session.command.name, &session.command.words[..]) {
        ("add", [name]) => {
            let response = session.write(
                pb::AuthRoleAddRequest { name: name.clone() },
                rpc!(AuthClient, role_add),
            );
            session.show(&response.await?, &format!("Role {name} created\n"), "")
        }
        ("delete", [name]) => {
            let response = session.write(
                pb::AuthRoleDeleteRequest { role: name.clone() },
                rpc!(AuthClient, role_delete),
            );
            session.show(&response.await?, &format!("Role {name} deleted\n"), "")
        }
        ("get", [name]) => show_role(session, name).await,
        ("list", []) => {
            let list = session
                .read(pb::AuthRoleListRequest {}, rpc!(AuthClient, role_list))
                .await?;
            let fields = list
                .roles
                .iter()
                .fold("\"Roles\" :".to_owned(), |text, role| {
                    text + " " + &quote(role)
                });
            session.show(&list, &lines(&list.roles), &(fields + "\n"))
        }
        ("grant-permission", [name, kind, _] | [name, kind, _, _]) => {
            let Some(kind) = Type::from_str_name(&kind.to_uppercase()) else {
                return bad_arguments(format!(
                    "invalid permission type {kind:?}: give read, write or readwrite"
                ));
            };
            let (key, range_end) = permission_range(session, &session.raw_words[2..])?;
            let request = pb::AuthRoleGrantPermissionRequest {
                name: name.clone(),
                perm: Some(Permission {
                    perm_type: kind.into(),
                    key,
                    range_end,
                }),
            };
            let response = session.write(request, rpc!(AuthClient, role_grant_permission));
            session.show(&response.await?, &format!("Role {name} updated\n"), "")
        }
        ("revoke-permission", [name, first] | [name, first, _]) => {
            let (key, range_end) = permission_range(session, &session.raw_words[1..])?;
            let noun = if range_end.is_empty() { "key" } else { "range" };
            let text = format!(
                "Permission of {noun} {} is revoked from role {name}\n",
                describe_range(first, &range_end)
            );
            let request = pb::AuthRoleRevokePermissionRequest {
                role: name.clone(),
                key,
                range_end,
            };
            let response = session.write(request, rpc!(AuthClient, role_revoke_permission));
            session.show(&response.await?, &text, "")
        }
        _ => session.refuse_arguments(),
    }
}

fn permission_range(session: &Session<'_>, keys: &[Bytes]) -> Result<(Bytes, Bytes)> {
    let command = session.command;
    match key_range(
        command.name,
        keys,
        command.is_on("prefix"),
        command.is_on("from-key"),
    )? {
        // As in etcdctl. An unset variable as the start must not open all keys up to the end.
        (key, _) if key.is_empty() => Ok(("\0".into(), Bytes::new())),
        range => Ok(range),
    }
}

fn describe_range(key: &str, end: &[u8]) -> String {
    match end {
        [] => key.to_owned(),
        [0] => format!("[{key}, <open ended>"),
        _ => format!("[{key}, {})", String::from_utf8_lossy(end)),
    }
}

async fn show_role(session: &Session<'_>, name: &str) -> Result {
    let role = session
        .read(
            pb::AuthRoleGetRequest {
                role: name.to_owned(),
            },
            rpc!(AuthClient, role_get),
        )
        .await?;
    let mut text = vec![format!("Role {name}")];
    for (heading, left_out) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
        text.push(heading.to_owned());
        if name == ROOT && role.perm.is_empty() {
            text.push("\t[, <open ended>".to_owned());
        }
        for permission in role
            .perm
            .iter()
            .filter(|permission| permission.perm_type() != left_out)
        {
            let key = String::from_utf8_lossy(&permission.key);
            let is_prefix = !key.is_empty() && range_end(&permission.key) == permission.range_end;
            let note = if is_prefix {
                format!(" (prefix {key})")
            } else {
                String::new()
            };
            text.push(format!(
                "\t{}{note}",
                describe_range(&key, &permission.range_end)
            ));
        }
    }

    let fields = role.perm.iter().flat_map(|permission| {
        [
            field(
                "PermType",
                format!(" {}", permission.perm_type().as_str_name()),
            ),
            field("Key", quote(&permission.key)),
            field("RangeEnd", quote(&permission.range_end)),
        ]
    });
    session.show(&role, &lines(text), &String::from_iter(fields))
}
