//! Renders the status of a cluster as a tree.

use crds::{
    EtcdCluster, EtcdClusterStatus,
    status::{
        AuthorityStatus, MemberStatus,
        condition::{READY, RECONCILING, STALLED},
    },
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::ResourceExt;
use planner::names::FENCE;
use unicode_width::UnicodeWidthStr;

use crate::{
    cli::Ca,
    cluster::{ClusterExt, has_member_or_pod_name},
    explain::needs_attention,
    members::{LiveStatus, LiveStatuses, find_leader},
};

/// Shown in place of a value that is not known.
const UNKNOWN: &str = "-";
const COLUMNS: [&str; 9] = [
    "NAME", "ROLE", "STATE", "LAG", "DB SIZE", "IN USE", "QUOTA", "VERSION", "NODE",
];

struct TreeNode {
    text: String,
    children: Vec<TreeNode>,
}

impl TreeNode {
    fn leaf(text: impl Into<String>) -> Self {
        Self::with_children(text, [])
    }

    fn with_children(text: impl Into<String>, lines: impl IntoIterator<Item = String>) -> Self {
        let children = lines.into_iter().map(|text| Self {
            text,
            children: Vec::new(),
        });
        Self {
            text: text.into(),
            children: children.collect(),
        }
    }

    /// Appends this node and its children to `output`. `indent` precedes each line after the first.
    fn draw(&self, indent: &str, output: &mut String) {
        output.push_str(&self.text.replace('\n', &format!("\n{indent}")));
        output.push('\n');
        for (position, child) in self.children.iter().enumerate() {
            let (branch, child_indent) = if position + 1 == self.children.len() {
                ("└── ", "    ")
            } else {
                ("├── ", "│   ")
            };
            output.push_str(indent);
            output.push_str(branch);
            child.draw(&format!("{indent}{child_indent}"), output);
        }
    }
}

/// Renders the output of `status` for one cluster. `live_statuses` is empty if the members were not queried.
pub fn render(cluster: &EtcdCluster, live_statuses: &LiveStatuses, now: Timestamp) -> String {
    let name = format!(
        "{}/{}",
        cluster.namespace().unwrap_or_default(),
        cluster.name_any()
    );
    let Some(status) = &cluster.status else {
        return format!(
            "{name}: no status yet. Check that the operator runs and watches this namespace.\n"
        );
    };
    let phase = status.phase.map(|phase| format!("{phase:?}"));
    let root = TreeNode {
        text: format!(
            "{name}: {}, {} ready, version {}",
            or_unknown(phase),
            or_unknown(status.ready.clone()),
            or_unknown(status.version.clone())
        ),
        children: vec![
            activity_node(cluster, status, now),
            members_node(cluster, status, live_statuses, now),
            certificates_node(cluster, now),
            backups_node(cluster, status, now),
        ],
    };
    let mut output = String::new();
    let root_indent = "";
    root.draw(root_indent, &mut output);
    output
}

/// The current operation, and the conditions that need attention.
fn activity_node(cluster: &EtcdCluster, status: &EtcdClusterStatus, now: Timestamp) -> TreeNode {
    let mut lines = Vec::new();
    if !cluster.has_operator_seen_spec() {
        lines.push("The operator has not seen the current spec yet.".to_owned());
    }
    if cluster.spec.paused {
        lines.push("spec.paused is true: the operator only renews certificates.".to_owned());
    }

    lines.extend(crate::site::describe(cluster));
    if let Some(migration) = &status.migration {
        let progress = migration
            .progress
            .as_ref()
            .map(|progress| format!(", {}", progress.message));
        lines.push(format!(
            "Migration: {:?}{}",
            migration.phase,
            progress.unwrap_or_default()
        ));
    }
    // The bootstrap of a member that follows an etcd has no deadline.
    if let Some(operation) = status
        .operation
        .as_ref()
        .filter(|_| status.migration.is_none() || status.cluster_id.is_some())
    {
        let members: Vec<String> = operation
            .members()
            .map(|number| format!("{}-{number}", cluster.name_any()))
            .collect();
        let is_overdue = operation.deadline.0 < now;
        lines.push(format!(
            "Operation: {:?} {}, step {}, started {}{}",
            operation.r#type,
            members.join(" and "),
            operation.step,
            format_relative_time(operation.started_at.0, now),
            if is_overdue { ", overdue" } else { "" }
        ));
    }

    // Omit `Ready` if `Stalled` or `Reconciling` is true, because it only repeats their message.
    let is_ready_redundant = [STALLED, RECONCILING]
        .iter()
        .any(|name| cluster.true_condition(name).is_some());
    let conditions = cluster
        .conditions()
        .iter()
        .filter(|condition| needs_attention(condition))
        .filter(|condition| !(is_ready_redundant && condition.type_ == READY));
    lines.extend(conditions.map(|condition| format_condition(condition, now)));

    let next_defrag = status
        .defrag
        .as_ref()
        .and_then(|defrag| defrag.next_run_time.as_ref());
    let heading = if lines.is_empty() {
        "Activity: none"
    } else {
        "Activity"
    };
    lines.extend(format_time_line("Next defragmentation", next_defrag, now));
    TreeNode::with_children(heading, lines)
}

pub fn format_condition(condition: &Condition, now: Timestamp) -> String {
    let head = format!(
        "{}={} ({}, {})",
        condition.type_,
        condition.status,
        condition.reason,
        format_relative_time(condition.last_transition_time.0, now)
    );
    if condition.message.is_empty() {
        head
    } else {
        format!("{head}: {}", condition.message)
    }
}

/// The table of members. Each row has the member's problems as its children.
fn members_node(
    cluster: &EtcdCluster,
    status: &EtcdClusterStatus,
    live_statuses: &LiveStatuses,
    now: Timestamp,
) -> TreeNode {
    let leader = find_leader(live_statuses);
    let leader_name = leader.map(|(name, _)| name).or(status.leader.as_deref());
    let mut text = format!("Members: leader {}", leader_name.unwrap_or("none"));
    if let Some((_, leader_status)) = leader {
        text.push_str(&format!(", revision {}", leader_status.revision));
    }
    if let Some(id) = &status.cluster_id {
        text.push_str(&format!(", cluster ID {id}"));
    }

    let mut rows = vec![COLUMNS.map(str::to_owned)];
    // The lines below each row. The header row has none.
    let mut details = vec![Vec::new()];
    let fenced = cluster.annotation_entries(FENCE);
    // If all members have the same error, as with a missing permission, it is shown only once.
    let mut errors = live_statuses.values().map(|status| status.as_ref().err());
    let first_error = errors.next().flatten();
    let common_error = first_error.filter(|_| errors.all(|error| error == first_error));

    for member in &status.members {
        let response = live_statuses.get(&member.name);
        let live_status = response.and_then(|response| response.as_ref().ok());
        rows.push(member_row(
            member,
            live_status,
            leader.map(|(_name, leader_status)| leader_status),
        ));
        let mut lines: Vec<String> = member.message.iter().cloned().collect();
        lines.extend(format_time_line(
            "Not ready since",
            member.down_since.as_ref(),
            now,
        ));
        if fenced
            .iter()
            .any(|name| has_member_or_pod_name(member, name))
        {
            lines.push("Fenced".to_owned());
        }
        match response {
            Some(Ok(live_status)) => lines.extend(live_status.errors.iter().cloned()),
            Some(Err(error)) if common_error.is_none() => {
                lines.push(format!("No live status: {error}"));
            }
            _ => {}
        }
        details.push(lines);
    }

    let mut children: Vec<TreeNode> = align_columns(&rows)
        .into_iter()
        .zip(details)
        .map(|(row, lines)| TreeNode::with_children(row, lines))
        .collect();
    children.extend(common_error.map(|error| TreeNode::leaf(format!("No live status: {error}"))));
    TreeNode { text, children }
}

fn member_row(
    member: &MemberStatus,
    live_status: Option<&LiveStatus>,
    leader: Option<&LiveStatus>,
) -> [String; COLUMNS.len()] {
    let member_and_leader = live_status.zip(leader);
    // Prefer the live role, because the operator notices a new leader only at its next reconciliation.
    let role = match member_and_leader {
        Some((live_status, leader)) if live_status.id == leader.id => "Leader".to_owned(),
        Some((live_status, _)) if !live_status.is_learner => "Voter".to_owned(),
        _ => format!("{:?}", member.role),
    };
    let lag = member_and_leader
        .map(|(live_status, leader)| leader.committed.saturating_sub(live_status.applied));
    let db_size = live_status.map(|live_status| format_size(live_status.db_size));
    let quota_percent = live_status.and_then(|live_status| {
        live_status
            .db_size
            .saturating_mul(100)
            .checked_div(live_status.quota)
    });
    [
        member.name.clone(),
        role,
        format!("{:?}", member.phase),
        or_unknown(lag.map(|lag| lag.to_string())),
        or_unknown(db_size.or_else(|| member.db_size.clone())),
        or_unknown(live_status.map(|live_status| format_size(live_status.db_in_use))),
        or_unknown(quota_percent.map(|percent| format!("{percent}%"))),
        or_unknown(member.version.clone()),
        or_unknown(member.node.clone()),
    ]
}

fn certificates_node(cluster: &EtcdCluster, now: Timestamp) -> TreeNode {
    // A switch of TLS is shown even while TLS is off, in which case `cluster.tls()` is `None`.
    let tls_status = cluster
        .status
        .as_ref()
        .and_then(|status| status.tls.as_ref());
    let switch_step = tls_status.and_then(|tls| tls.change);
    let mut lines: Vec<String> = Vec::new();
    lines.extend(switch_step.map(|step| format!("TLS is being switched on or off: step {step:?}")));
    let Some(tls) = cluster.tls() else {
        return TreeNode::with_children("Certificates: TLS is off", lines);
    };
    lines.extend(format_time_line(
        "Members' certificates expire",
        tls.not_after.as_ref(),
        now,
    ));
    lines.extend(
        tls.client_secret
            .iter()
            .map(|name| format!("Secret for clients: {name}")),
    );
    let mut node = TreeNode::with_children("Certificates", lines);
    for (label, ca) in [("Client CA", Ca::Client), ("Peer CA", Ca::Peer)] {
        node.children
            .extend(cluster.ca_status(ca).map(|ca| ca_node(label, ca, now)));
    }
    node
}

fn ca_node(label: &str, ca: &AuthorityStatus, now: Timestamp) -> TreeNode {
    let lines = [
        ca.rotation.map(|step| format!("Rotation: step {step:?}")),
        ca.next.as_ref().map(|next| format!("New CA: {next:?}")),
        format_time_line(
            "Waits for clients until",
            ca.waits_for_clients_until.as_ref(),
            now,
        ),
    ];
    let outdated_client_lines = ca.outdated_clients.iter().flat_map(|clients| {
        let names = clients
            .names
            .iter()
            .map(|name| format!("Still uses the old CA: {name:?}"));
        let members = clients.unchecked_members.iter();
        names.chain(members.map(|member| format!("The clients of {member} are not known")))
    });
    let expiry = format_time(ca.not_after.0, now);
    TreeNode::with_children(
        format!("{label}: {:?}, expires {expiry}", ca.name),
        lines.into_iter().flatten().chain(outdated_client_lines),
    )
}

fn backups_node(cluster: &EtcdCluster, status: &EtcdClusterStatus, now: Timestamp) -> TreeNode {
    if cluster.spec.backup.is_none() {
        return TreeNode::leaf("Backups: off (spec.backup is unset)");
    }
    let Some(backup) = &status.backup else {
        return TreeNode::leaf("Backups: the archiver has not reported yet");
    };
    // Convert the two times to the type that `format_time_line` takes.
    let [from, to] = [&backup.recoverable_from, &backup.recoverable_to]
        .map(|time| time.as_ref().map(|time| Time(time.0)));
    let gaps = backup
        .gaps
        .iter()
        .map(|gap| format!("Gap from {} to {}: {}", gap.from.0, gap.to.0, gap.cause));
    let lines = [
        format_time_line("Restorable from", from.as_ref(), now)
            .or_else(|| Some("No moment is known to be restorable".to_owned())),
        format_time_line("Restorable to", to.as_ref(), now),
        backup.lag_seconds.map(|lag| format!("Archive lag: {lag}s")),
        format_time_line("Last base", backup.last_base.as_ref(), now),
        format_time_line("Last test restore", backup.last_verified.as_ref(), now),
        (backup.restore_seconds)
            .map(|seconds| format!("A restore reads the archive in: {seconds}s")),
        (backup.size.as_ref()).map(|size| match &backup.daily_growth {
            Some(growth) => format!("Size: {size}, and a day adds {growth}"),
            None => format!("Size: {size}"),
        }),
    ];
    TreeNode::with_children(
        format!("Backups: {}", backup.archive),
        lines.into_iter().flatten().chain(gaps),
    )
}

fn or_unknown(value: Option<String>) -> String {
    value.unwrap_or_else(|| UNKNOWN.to_owned())
}

/// Pads the cells of a table to the width of their column, and returns one line for each row.
fn align_columns<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max();
    let line = |row: &[String; N]| {
        let padding = |column| width(column).unwrap_or(0) - row[column].width();
        let cells: Vec<String> = (0..N)
            .map(|column| row[column].clone() + &" ".repeat(padding(column)))
            .collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

/// A line such as `label: 2026-12-24T17:55:00Z (5m ago)`, or `None` without a time.
fn format_time_line(label: &str, time: Option<&Time>, now: Timestamp) -> Option<String> {
    Some(format!("{label}: {}", format_time(time?.0, now)))
}

pub fn format_time(time: Timestamp, now: Timestamp) -> String {
    format!("{time} ({})", format_relative_time(time, now))
}

/// The distance from now, such as `5m ago` or `in 90d`. It uses the largest unit that fits at least twice.
fn format_relative_time(time: Timestamp, now: Timestamp) -> String {
    let seconds = now.as_second() - time.as_second();
    let (unit_seconds, unit) = [(365 * 86_400, "y"), (86_400, "d"), (3600, "h"), (60, "m")]
        .into_iter()
        .find(|(unit_seconds, _)| seconds.abs() >= 2 * unit_seconds)
        .unwrap_or((1, "s"));
    let count = seconds.abs() / unit_seconds;
    if seconds < 0 {
        format!("in {count}{unit}")
    } else {
        format!("{count}{unit} ago")
    }
}

/// Formats bytes in the largest unit that fits, such as `2.0Mi`. A unit has `1 << shift` bytes.
fn format_size(bytes: u64) -> String {
    let (shift, unit) = [(30, "Gi"), (20, "Mi")]
        .into_iter()
        .find(|(shift, _)| bytes >> shift > 0)
        .unwrap_or((10, "Ki"));
    format!("{:.1}{unit}", bytes as f64 / f64::from(1u32 << shift))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::fixtures::{
        cluster, now, set_condition, status_mut, statuses_at_indexes, with_annotation,
    };

    #[test]
    fn wide_characters_keep_columns_aligned() {
        let rows = ["东京", "köln"].map(|name| [name.to_owned(), "x".to_owned()]);
        assert_eq!(align_columns(&rows), ["东京  x", "köln  x"]);
    }

    #[test]
    fn renders_healthy_cluster() {
        let expected = r#"prod/db: Running, 3/3 ready, version 0.1.0
├── Activity: none
├── Members: leader db-0, revision 50, cluster ID c1
│   ├── NAME  ROLE    STATE  LAG  DB SIZE  IN USE  QUOTA  VERSION  NODE
│   ├── db-0  Leader  Ready  0    2.0Mi    1.0Mi   0%     0.1.0    node-0
│   ├── db-1  Voter   Ready  0    2.0Mi    1.0Mi   0%     0.1.0    node-1
│   └── db-2  Voter   Ready  4    2.0Mi    1.0Mi   0%     0.1.0    node-2
├── Certificates
│   ├── Members' certificates expire: 2027-03-24T18:00:00Z (in 90d)
│   ├── Client CA: "client CA 1", expires 2036-12-21T18:00:00Z (in 10y)
│   └── Peer CA: "peer CA 1", expires 2036-12-21T18:00:00Z (in 10y)
└── Backups: /archive/db
    ├── Restorable from: 2026-12-20T18:00:00Z (4d ago)
    ├── Restorable to: 2026-12-24T17:59:58Z (2s ago)
    ├── Archive lag: 2s
    └── Last base: 2026-12-24T15:00:00Z (3h ago)
"#;
        // The members' log indexes: db-2 lags behind the leader by 4 entries.
        let statuses = statuses_at_indexes(&[Some(9), Some(9), Some(5)]);
        assert_eq!(render(&cluster(), &statuses, now()), expected);
    }

    #[test]
    fn renders_operation_and_its_obstacle() {
        // The rolling update of db-1 is overdue, and waits for db-2, which is fenced and does not respond.
        let mut cluster = with_annotation(cluster(), FENCE, "db-2");
        set_condition(&mut cluster, READY, "False", "Updating", "waits for db-2");
        set_condition(
            &mut cluster,
            RECONCILING,
            "True",
            "Updating",
            "waits for db-2",
        );
        status_mut(&mut cluster).operation = from_value(json!({
            "id": "a", "type": "Roll", "member": 1, "step": "Wait", "specHash": "b", "attempt": 1,
            "startedAt": "2026-12-24T17:40:00Z", "deadline": "2026-12-24T17:50:00Z",
        }))
        .unwrap();
        // db-0 and db-1 are at log index 9, and db-2 does not respond.
        let tree = render(
            &cluster,
            &statuses_at_indexes(&[Some(9), Some(9), None]),
            now(),
        );
        for part in [
            "Operation: Roll db-1, step Wait, started 20m ago, overdue",
            "Reconciling=True (Updating, 5m ago): waits for db-2",
            "db-2  Voter   Ready  -    2Mi ",
            "│       ├── Fenced\n│       └── No live status: no response",
        ] {
            assert!(tree.contains(part), "{part}:\n{tree}");
        }
        // `Ready` is omitted, because `Reconciling` has the same message.
        assert!(!tree.contains("Ready=False"), "{tree}");
    }

    #[test]
    fn missing_information_is_reported_once() {
        let mut cluster = cluster();
        let tree = render(&cluster, &statuses_at_indexes(&[None, None, None]), now());
        assert_eq!(tree.matches("no response").count(), 1, "{tree}");
        cluster.status = None;
        assert!(render(&cluster, &LiveStatuses::new(), now()).contains("no status yet"));
    }
}
