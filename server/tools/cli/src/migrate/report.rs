//! The texts of `cairn migrate check` and `cairn migrate status`.

use std::{collections::BTreeSet, fmt::Write as _};

use bytesize::ByteSize;
use config::Client;
use cutover::{Activity, Phase, Status};
use follower::survey::{Auth, Data, Refusal, Survey};

use super::followers::Answers;
use crate::table;

/// What was found, and then either the refusals or what a migration does.
pub(super) fn describe_survey(survey: &Survey, settings: &Client) -> String {
    let mut parts = Vec::new();
    if let Some(id) = survey.cluster_id.filter(|_| !survey.members.is_empty()) {
        let rows = survey.members.iter().map(|member| {
            let role = member.role.to_owned();
            [
                member.name.clone(),
                role,
                member.version.clone(),
                size(member.db_size),
                member.endpoint.clone(),
            ]
        });
        let members = table::format(["MEMBER", "ROLE", "VERSION", "SIZE", "ENDPOINT"], rows);
        parts.push(format!("Cluster {id}\n\n{members}"));
    }

    if let (Some(data), Some(auth)) = (&survey.data, &survey.auth) {
        let names: Vec<_> = survey
            .members
            .iter()
            .flat_map(|member| &member.certificate_names)
            .collect();
        let names = (!names.is_empty()).then(|| {
            let distinct: BTreeSet<&str> =
                names.into_iter().flatten().map(String::as_str).collect();
            Vec::from_iter(distinct).join(", ")
        });
        parts.push(describe_contents(data, auth, names.as_deref()));
        if survey.refusals.is_empty() {
            parts.push(list("A migration keeps", kept(auth)));
            parts.push(list("It changes", changed(data, auth)));
            parts.push(list(
                "Start each Cairn member with",
                flags(survey, data, auth, settings, names),
            ));
            parts.push("This cluster can be migrated. Nothing was changed.\n".to_owned());
        }
    }
    if !survey.refusals.is_empty() {
        parts.push(describe_refusals(&survey.refusals));
    }
    parts.join("\n")
}

pub(super) fn describe_refusals(refusals: &[Refusal]) -> String {
    let describe = |refusal: &Refusal| format!("{}\n    {}", refusal.problem, refusal.remedy);
    list(
        "A migration is refused, because",
        refusals.iter().map(describe).collect(),
    )
}

fn describe_contents(data: &Data, auth: &Auth, certificate_names: Option<&str>) -> String {
    let history = match data.compact_revision {
        Some(revision) => format!("history since revision {revision}"),
        None => "never compacted".to_owned(),
    };
    let quota = match data.quota_bytes {
        Some(quota) if quota > 0 => format!("a quota of {}", size(quota)),
        Some(_) => "no quota".to_owned(),
        None => "an unknown quota".to_owned(),
    };
    let logins = match (auth.enabled, auth.uses_jwt) {
        (false, _) => "disabled",
        (true, Some(true)) => "enabled, with JWTs",
        (true, Some(false)) => "enabled, with simple tokens",
        (true, None) => "enabled",
    };
    let tls = certificate_names.map_or("off".to_owned(), |names| {
        format!("on, with certificates for {names}")
    });
    format!(
        "Keys    {} at revision {}, {history}\nSize    {} in use, {} on disk, {quota}\nLeases  {}\n\
         Users   {}, roles {}; authentication is {logins}\nTLS     {tls}\n",
        data.keys,
        data.revision,
        size(data.db_size_in_use),
        size(data.db_size),
        data.leases,
        auth.users,
        auth.roles
    )
}

fn kept(auth: &Auth) -> Vec<String> {
    let mut lines = vec![
        "all keys with their revisions and history, so watches resume where they were",
        "all leases with their IDs and keys, so keep-alives and locks go on",
    ];
    if auth.enabled || auth.users + auth.roles > 0 {
        lines.push("all users with their passwords, roles and permissions");
    }
    if auth.uses_jwt == Some(true) {
        lines.push("the validity of JWTs, if Cairn gets the same key");
    }
    lines.into_iter().map(str::to_owned).collect()
}

fn changed(data: &Data, auth: &Auth) -> Vec<String> {
    let mut lines = vec![
        "writes fail for a few seconds during the cut-over, with 'etcdserver: corrupt cluster'",
        "the cluster and its members get new IDs",
    ];
    if data.leases > 0 {
        lines.push("each lease starts again with its whole TTL");
    }
    if auth.enabled && auth.uses_jwt != Some(true) {
        lines.push("simple tokens become invalid; clients with a password log in again");
    }
    lines.into_iter().map(str::to_owned).collect()
}

fn flags(
    survey: &Survey,
    data: &Data,
    auth: &Auth,
    settings: &Client,
    certificate_names: Option<String>,
) -> Vec<String> {
    let endpoints: Vec<&str> = survey
        .members
        .iter()
        .map(|member| &member.endpoint[..])
        .collect();
    let mut lines = vec![format!("--cairn-follow={}", endpoints.join(","))];
    if let Some(ca) = &settings.ca {
        lines.push(format!("--cairn-follow-cacert={}", ca.display()));
    }
    if let Some(pair) = &settings.certificate {
        lines.push(format!(
            "--cairn-follow-cert={}",
            pair.certificate.display()
        ));
        lines.push(format!("--cairn-follow-key={}", pair.key.display()));
    }
    if settings.insecure_skip_verify {
        lines.push("--cairn-follow-insecure-skip-tls-verify".to_owned());
    }
    if auth.uses_jwt.is_some() {
        lines.push("--cairn-follow-password-file, with the password of root".to_owned());
    }

    lines.extend(
        data.quota_bytes
            .map(|quota| format!("--quota-backend-bytes={quota}")),
    );
    if auth.uses_jwt == Some(true) {
        lines.push("etcd's --auth-token, with its key files".to_owned());
    }
    lines.extend(certificate_names.map(|names| {
        format!("https:// in its client URLs, and a certificate of the same CA for those of {names} that clients use")
    }));
    if settings.certificate.is_some() {
        lines.push("--client-cert-auth, --trusted-ca-file and --client-crl-file as etcd has them, with the same files".to_owned());
    }
    lines.push(
        "etcd's flags for auto-compaction and request limits, which this check cannot see"
            .to_owned(),
    );
    lines
}

/// One line for each follower, and then what users should know about each.
pub(super) fn describe_followers(answers: &Answers) -> String {
    let rows = answers.0.iter().map(|(name, answer)| match answer {
        Ok(status) => [
            name.clone(),
            describe_activity(status),
            status.revision.to_string(),
            status.lag().to_string(),
            status
                .compared_revision
                .map_or("-".to_owned(), |revision| revision.to_string()),
        ],
        Err(_) => [&name[..], "no answer", "-", "-", "-"].map(str::to_owned),
    });
    let mut text = table::format(
        ["MEMBER", "STATE", "REVISION", "LAG", "EQUAL HASH AT"],
        rows,
    );
    for status in answers.statuses() {
        if let Some(reason) = &status.abort_reason {
            let _ = writeln!(text, "{} aborted the last cut-over: {reason}", status.name);
        }
    }
    text
}

pub(super) fn describe_activity(status: &Status) -> String {
    let state = match (status.activity, status.vote.phase) {
        (Activity::Promoted, _) => "promoted",
        (_, Phase::Holding) => "waiting for the source to stop",
        (_, Phase::Committed) => "waiting for the other members",
        (Activity::Downloading { bytes, total_bytes }, _) => {
            return format!(
                "downloading {} of {}",
                ByteSize(bytes),
                ByteSize(total_bytes)
            );
        }
        (Activity::Importing, _) => "importing",
        (Activity::Waiting, _) => "waiting",
        (Activity::Following, _) if status.problem.is_some() => "interrupted",
        (Activity::Following, _) => "following",
    };
    state.to_owned()
}

fn list(heading: &str, lines: Vec<String>) -> String {
    let lines: String = lines.iter().map(|line| format!("  - {line}\n")).collect();
    format!("{heading}:\n{lines}")
}

fn size(bytes: i64) -> String {
    ByteSize(bytes.unsigned_abs()).to_string()
}
