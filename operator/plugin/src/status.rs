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

use crate::{
    cli::Ca,
    cluster::{ClusterExt, is_named},
    explain::needs_attention,
    members::{LiveMembers, LiveStatus, find_leader},
};

/// In place of a value that is not known.
const UNKNOWN: &str = "-";
const COLUMNS: [&str; 9] = [
    "NAME", "ROLE", "STATE", "LAG", "DB SIZE", "IN USE", "QUOTA", "VERSION", "NODE",
];

struct Node {
    text: String,
    children: Vec<Node>,
}

impl Node {
    fn leaf(text: impl Into<String>) -> Self {
        Self::with_lines(text, [])
    }

    fn with_lines(text: impl Into<String>, lines: impl IntoIterator<Item = String>) -> Self {
        let children = lines.into_iter().map(|text| Self {
            text,
            children: Vec::new(),
        });
        Self {
            text: text.into(),
            children: children.collect(),
        }
    }

    fn draw(&self, indent: &str, output: &mut String) {
        output.push_str(&self.text.replace('\n', &format!("\n{indent}")));
        output.push('\n');
        for (position, child) in self.children.iter().enumerate() {
            let (branch, below) = if position + 1 == self.children.len() {
                ("└── ", "    ")
            } else {
                ("├── ", "│   ")
            };
            output.push_str(indent);
            output.push_str(branch);
            child.draw(&format!("{indent}{below}"), output);
        }
    }
}

/// `live` is empty if the members were not asked.
pub fn render(cluster: &EtcdCluster, live: &LiveMembers, now: Timestamp) -> String {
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
    let root = Node {
        text: format!(
            "{name}: {}, {} ready, version {}",
            or_unknown(phase),
            or_unknown(status.ready.clone()),
            or_unknown(status.version.clone())
        ),
        children: vec![
            activity_node(cluster, status, now),
            members(cluster, status, live, now),
            certificates(cluster, now),
            backups_node(cluster, status, now),
        ],
    };
    let mut output = String::new();
    root.draw("", &mut output);
    output
}

fn activity_node(cluster: &EtcdCluster, status: &EtcdClusterStatus, now: Timestamp) -> Node {
    let mut lines = Vec::new();
    if !cluster.is_observed() {
        lines.push("The operator has not seen the current spec yet.".to_owned());
    }
    if cluster.spec.paused {
        lines.push("spec.paused is true: the operator only renews certificates.".to_owned());
    }

    if let Some(operation) = &status.operation {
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
            format_distance(operation.started_at.0, now),
            if is_overdue { ", overdue" } else { "" }
        ));
    }

    // Ready only repeats the message of one of these two.
    let is_explained = [STALLED, RECONCILING]
        .iter()
        .any(|name| cluster.true_condition(name).is_some());
    let conditions = cluster
        .conditions()
        .iter()
        .filter(|condition| needs_attention(condition))
        .filter(|condition| !(is_explained && condition.type_ == READY));
    lines.extend(conditions.map(|condition| format_condition(condition, now)));

    let next_defrag = status
        .defrag
        .as_ref()
        .and_then(|defrag| defrag.next_run_time.as_ref());
    let text = if lines.is_empty() {
        "Activity: none"
    } else {
        "Activity"
    };
    lines.extend(time_line("Next defragmentation", next_defrag, now));
    Node::with_lines(text, lines)
}

pub fn format_condition(condition: &Condition, now: Timestamp) -> String {
    let head = format!(
        "{}={} ({}, {})",
        condition.type_,
        condition.status,
        condition.reason,
        format_distance(condition.last_transition_time.0, now)
    );
    if condition.message.is_empty() {
        head
    } else {
        format!("{head}: {}", condition.message)
    }
}

fn members(
    cluster: &EtcdCluster,
    status: &EtcdClusterStatus,
    live: &LiveMembers,
    now: Timestamp,
) -> Node {
    let leader = find_leader(live);
    let leader_name = leader.map(|(name, _)| name).or(status.leader.as_deref());
    let mut text = format!("Members: leader {}", leader_name.unwrap_or("none"));
    text.extend(leader.map(|(_, leader)| format!(", revision {}", leader.revision)));
    text.extend(
        status
            .cluster_id
            .iter()
            .map(|id| format!(", cluster ID {id}")),
    );

    let mut rows = vec![COLUMNS.map(str::to_owned)];
    let mut details = vec![Vec::new()];
    let fenced = cluster.list_annotation(FENCE);
    // A missing permission gives all members the same error. It is shown once.
    let mut errors = live.values().map(|status| status.as_ref().err());
    let first_error = errors.next().flatten();
    let common_error = first_error.filter(|_| errors.all(|error| error == first_error));

    for member in &status.members {
        let response = live.get(&member.name);
        let member_status = response.and_then(|response| response.as_ref().ok());
        rows.push(member_row(
            member,
            member_status,
            leader.map(|(_, leader)| leader),
        ));
        let mut lines: Vec<String> = member.message.iter().cloned().collect();
        lines.extend(time_line(
            "Not ready since",
            member.down_since.as_ref(),
            now,
        ));
        if fenced.iter().any(|name| is_named(member, name)) {
            lines.push("Fenced".to_owned());
        }
        match response {
            Some(Ok(member_status)) => lines.extend(member_status.errors.iter().cloned()),
            Some(Err(error)) if common_error.is_none() => {
                lines.push(format!("No live status: {error}"));
            }
            _ => {}
        }
        details.push(lines);
    }

    let mut children: Vec<Node> = align_columns(&rows)
        .into_iter()
        .zip(details)
        .map(|(row, lines)| Node::with_lines(row, lines))
        .collect();
    children.extend(common_error.map(|error| Node::leaf(format!("No live status: {error}"))));
    Node { text, children }
}

fn member_row(
    member: &MemberStatus,
    member_status: Option<&LiveStatus>,
    leader: Option<&LiveStatus>,
) -> [String; COLUMNS.len()] {
    let with_leader = member_status.zip(leader);
    // The operator notices a new leader only at its next reconciliation.
    let role = match with_leader {
        Some((member_status, leader)) if member_status.id == leader.id => "Leader".to_owned(),
        Some((member_status, _)) if !member_status.is_learner => "Voter".to_owned(),
        _ => format!("{:?}", member.role),
    };
    let lag = with_leader
        .map(|(member_status, leader)| leader.committed.saturating_sub(member_status.applied));
    let db_size = member_status.map(|member_status| format_size(member_status.db_size));
    let quota = member_status.and_then(|member_status| {
        member_status
            .db_size
            .saturating_mul(100)
            .checked_div(member_status.quota)
    });
    [
        member.name.clone(),
        role,
        format!("{:?}", member.phase),
        or_unknown(lag.map(|lag| lag.to_string())),
        or_unknown(db_size.or_else(|| member.db_size.clone())),
        or_unknown(member_status.map(|member_status| format_size(member_status.db_in_use))),
        or_unknown(quota.map(|percent| format!("{percent}%"))),
        or_unknown(member.version.clone()),
        or_unknown(member.node.clone()),
    ]
}

fn certificates(cluster: &EtcdCluster, now: Timestamp) -> Node {
    let tls = cluster
        .status
        .as_ref()
        .and_then(|status| status.tls.as_ref());
    let change = tls.and_then(|tls| tls.change);
    let mut lines: Vec<String> = Vec::new();
    lines.extend(change.map(|step| format!("TLS is being switched on or off: step {step:?}")));
    let Some(tls) = cluster.tls() else {
        return Node::with_lines("Certificates: TLS is off", lines);
    };
    lines.extend(time_line(
        "Members' certificates expire",
        tls.not_after.as_ref(),
        now,
    ));
    lines.extend(
        tls.client_secret
            .iter()
            .map(|name| format!("Secret for clients: {name}")),
    );
    let mut node = Node::with_lines("Certificates", lines);
    for (label, ca) in [("Client CA", Ca::Client), ("Peer CA", Ca::Peer)] {
        node.children
            .extend(cluster.ca_status(ca).map(|ca| authority(label, ca, now)));
    }
    node
}

fn authority(label: &str, ca: &AuthorityStatus, now: Timestamp) -> Node {
    let lines = [
        ca.rotation.map(|step| format!("Rotation: step {step:?}")),
        ca.next.as_ref().map(|next| format!("New CA: {next:?}")),
        time_line(
            "Waits for clients until",
            ca.waits_for_clients_until.as_ref(),
            now,
        ),
    ];
    let outdated = ca.outdated_clients.iter().flat_map(|clients| {
        let names = clients
            .names
            .iter()
            .map(|name| format!("Still uses the old CA: {name:?}"));
        let members = clients.unchecked_members.iter();
        names.chain(members.map(|member| format!("The clients of {member} are not known")))
    });
    let expiry = format_time(ca.not_after.0, now);
    Node::with_lines(
        format!("{label}: {:?}, expires {expiry}", ca.name),
        lines.into_iter().flatten().chain(outdated),
    )
}

fn backups_node(cluster: &EtcdCluster, status: &EtcdClusterStatus, now: Timestamp) -> Node {
    if cluster.spec.backup.is_none() {
        return Node::leaf("Backups: off (spec.backup is unset)");
    }
    let Some(backup) = &status.backup else {
        return Node::leaf("Backups: the archiver has not reported yet");
    };
    let [from, to] = [&backup.recoverable_from, &backup.recoverable_to]
        .map(|time| time.as_ref().map(|time| Time(time.0)));
    let gaps = backup
        .gaps
        .iter()
        .map(|gap| format!("Gap from {} to {}: {}", gap.from.0, gap.to.0, gap.cause));
    let lines = [
        time_line("Restorable from", from.as_ref(), now)
            .or_else(|| Some("No moment is known to be restorable".to_owned())),
        time_line("Restorable to", to.as_ref(), now),
        backup.lag_seconds.map(|lag| format!("Archive lag: {lag}s")),
        time_line("Last base", backup.last_base.as_ref(), now),
        time_line("Last test restore", backup.last_verified.as_ref(), now),
    ];
    Node::with_lines(
        format!("Backups: {}", backup.archive),
        lines.into_iter().flatten().chain(gaps),
    )
}

fn or_unknown(value: Option<String>) -> String {
    value.unwrap_or_else(|| UNKNOWN.to_owned())
}

fn align_columns<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let line = |row: &[String; N]| {
        let cells: Vec<String> = (0..N)
            .map(|column| format!("{:1$}", row[column], width(column)))
            .collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

fn time_line(label: &str, time: Option<&Time>, now: Timestamp) -> Option<String> {
    Some(format!("{label}: {}", format_time(time?.0, now)))
}

pub fn format_time(time: Timestamp, now: Timestamp) -> String {
    format!("{time} ({})", format_distance(time, now))
}

/// Such as `5m ago` or `in 90d`, in the largest unit that fits twice.
fn format_distance(time: Timestamp, now: Timestamp) -> String {
    let seconds = now.as_second() - time.as_second();
    let (length, unit) = [(365 * 86_400, "y"), (86_400, "d"), (3600, "h"), (60, "m")]
        .into_iter()
        .find(|(length, _)| seconds.abs() >= 2 * length)
        .unwrap_or((1, "s"));
    let count = seconds.abs() / length;
    if seconds < 0 {
        format!("in {count}{unit}")
    } else {
        format!("{count}{unit} ago")
    }
}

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
    use crate::fixtures::{cluster, live_members, now, set_condition, status_mut, with_annotation};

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
        let live = live_members(&[Some(9), Some(9), Some(5)]);
        assert_eq!(render(&cluster(), &live, now()), expected);
    }

    #[test]
    fn renders_operation_and_its_obstacle() {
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
        let tree = render(&cluster, &live_members(&[Some(9), Some(9), None]), now());
        for part in [
            "Operation: Roll db-1, step Wait, started 20m ago, overdue",
            "Reconciling=True (Updating, 5m ago): waits for db-2",
            "db-2  Voter   Ready  -    2Mi ",
            "│       ├── Fenced\n│       └── No live status: no response",
        ] {
            assert!(tree.contains(part), "{part}:\n{tree}");
        }
        assert!(!tree.contains("Ready=False"), "{tree}");
    }

    #[test]
    fn missing_information_is_reported_once() {
        let mut cluster = cluster();
        let tree = render(&cluster, &live_members(&[None, None, None]), now());
        assert_eq!(tree.matches("no response").count(), 1, "{tree}");
        cluster.status = None;
        assert!(render(&cluster, &LiveMembers::new(), now()).contains("no status yet"));
    }
}
