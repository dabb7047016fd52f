//! Explains conditions and reasons with the text of `docs/troubleshooting/conditions.md`.

use anyhow::{Result, bail};
use crds::{
    EtcdCluster,
    status::condition::{self, ACCESS_READY, FAULT_TOLERANT, RECONCILING, STALLED, TLS_READY},
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

use crate::{cluster::ClusterExt, status::format_condition};

const CONDITIONS_PAGE: &str = include_str!("../../../docs/troubleshooting/conditions.md");
const MAX_SUGGESTIONS: usize = 8;

/// A row of a table in `conditions.md`.
struct TableRow {
    /// The second-level heading above it: the condition that has these reasons.
    section: &'static str,
    /// The conditions or reasons in its first cell.
    names: Vec<String>,
    /// The other cells that are not empty, each with the heading of its column.
    cells: Vec<(&'static str, &'static str)>,
}

/// Ends a cell that only refers to other tables.
const REFERENCE_MARK: &str = "<!-- reference -->";

/// Parses the rows of all Markdown tables in `conditions.md`.
fn rows() -> Vec<TableRow> {
    let mut rows = Vec::new();
    let mut section = "";
    let mut column_headings = Vec::new();
    for line in CONDITIONS_PAGE.lines() {
        section = line.strip_prefix("## ").unwrap_or(section);
        let Some(line) = line.strip_prefix('|') else {
            column_headings.clear();
            continue;
        };
        let cells: Vec<&str> = line
            .trim_end_matches('|')
            .split('|')
            .map(str::trim)
            .collect();
        // The first line of a table has the column headings. The second is `|---|`, whose leading bar was stripped.
        if column_headings.is_empty() {
            column_headings = cells;
        } else if !line.starts_with('-') {
            let names = cells[0]
                .split(',')
                .map(|name| name.trim_matches([' ', '`']));
            let other_cells = column_headings
                .iter()
                .copied()
                .zip(cells.iter().copied())
                .skip(1);
            rows.push(TableRow {
                section,
                names: names.map(str::to_owned).collect(),
                cells: other_cells.filter(|(_, cell)| !cell.is_empty()).collect(),
            });
        }
    }
    rows
}

/// The names that `explain` knows: all conditions, and the reasons that have a row in `conditions.md`.
pub fn topics() -> Vec<String> {
    let conditions = condition::ALL
        .iter()
        .chain([&ACCESS_READY])
        .map(|name| (*name).to_owned());
    let reasons = rows().into_iter().flat_map(|row| row.names);
    let mut topics: Vec<String> = conditions.chain(reasons).collect();
    topics.sort();
    topics.dedup();
    topics
}

/// Whether a word names a condition or reason. These begin with a capital letter, which a cluster's name cannot.
pub fn is_topic(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase())
}

/// Whether a condition reports a problem or work in progress.
pub fn needs_attention(condition: &Condition) -> bool {
    let is_true = condition.status == "True";
    match condition.type_.as_str() {
        STALLED | RECONCILING => is_true,
        _ if condition.reason == "TLSDisabled" => false,
        condition::BACKUP_HEALTHY if condition.reason == "Standby" => false,
        // Its other reasons are choices, or have a condition of their own.
        FAULT_TOLERANT => condition.reason == "SharedNode",
        // The remaining conditions can be True and still report a warning or pending work in their reason.
        TLS_READY => !is_true || condition.reason != "CertificatesInUse",
        ACCESS_READY => !is_true || matches!(&*condition.reason, "KeysStale" | "LimitNeverMatches"),
        _ => !is_true || condition.reason == "RestartPending",
    }
}

/// Turns `[text](page.md#heading)` into `text (page.md#heading)`, and omits targets on the same page.
fn plain_text(markdown: &str) -> String {
    let mut text = String::new();
    let mut remaining = markdown;
    while let Some((before, after)) = remaining.split_once("](")
        && let Some((target, after)) = after.split_once(')')
    {
        let (before, label) = before.rsplit_once('[').unwrap_or(("", before));
        text.push_str(before);
        if target.starts_with('#') {
            text.push_str(label);
        } else if target.starts_with(label) {
            // The label only repeats the name of the page.
            text.push_str(target);
        } else {
            text.push_str(&format!("{label} ({target})"));
        }
        remaining = after;
    }
    text + remaining
}

/// Renders each cell as an indented line `Column: text`, with the column's heading capitalized.
fn render_row(row: &TableRow) -> String {
    let cells = row.cells.iter().map(|(column, cell)| {
        let (first, rest) = column.split_at_checked(1).unwrap_or(("", column));
        format!("  {}{rest}: {}\n", first.to_uppercase(), plain_text(cell))
    });
    cells.collect()
}

/// Renders Markdown lines as indented plain text, without empty lines and list markers.
fn render_indented_text<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    lines
        .filter(|line| !line.is_empty())
        .map(|line| format!("  {}\n", plain_text(line.trim_start_matches("- "))))
        .collect()
}

/// The text below a third-level heading that begins with this reason.
fn documentation_subsection(reason: &str) -> String {
    let heading = format!("### {reason} ");
    let lines = CONDITIONS_PAGE
        .lines()
        .skip_while(|line| !line.starts_with(&heading));
    render_indented_text(lines.skip(1).take_while(|line| !line.starts_with('#')))
}

/// The lines outside of tables that mention a name.
fn find_mentions(name: &str) -> String {
    render_indented_text(CONDITIONS_PAGE.lines().filter(|line| {
        let mut words = line.split(|c: char| !c.is_ascii_alphanumeric());
        !line.starts_with(['|', '#']) && words.any(|word| word == name)
    }))
}

/// The rows that describe a condition or reason. A row that only refers to other tables is omitted.
fn find_table_rows(name: &str) -> Vec<TableRow> {
    let mut rows = rows();
    rows.retain(|row| {
        let is_reference = row
            .cells
            .iter()
            .all(|(_, cell)| cell.ends_with(REFERENCE_MARK));
        row.names.iter().any(|row_name| row_name == name) && !is_reference
    });
    rows
}

/// The documentation of a condition or reason from `conditions.md`, independent of any cluster.
pub fn explain_topic(topic: &str) -> Result<String> {
    let topics = topics();
    let known_topic = topics.iter().find(|name| name.eq_ignore_ascii_case(topic));
    let name = known_topic.map_or(topic, String::as_str);
    let mut text = String::new();
    for row in find_table_rows(name) {
        text += &format!("{name} ({})\n{}", row.section, render_row(&row));
    }
    text += &documentation_subsection(name);
    if !text.is_empty() {
        return Ok(text);
    }

    // The topic has no row or subsection of its own. Show the lines that mention it, and a condition's reasons.
    text = find_mentions(name);
    let reasons: Vec<String> = rows()
        .into_iter()
        .filter(|row| row.section == name)
        .flat_map(|row| row.names)
        .collect();
    if !reasons.is_empty() {
        text += &format!("  Reasons: {}\n", reasons.join(", "));
    }
    if text.is_empty() {
        bail!(
            "{topic:?} is no condition or reason. {}",
            suggest_topics(topic, &topics)
        );
    }
    Ok(format!("{name}\n{text}"))
}

/// Suggests the topics that contain the first four letters of an unknown one.
fn suggest_topics(topic: &str, topics: &[String]) -> String {
    let prefix: String = topic.to_lowercase().chars().take(4).collect();
    let similar: Vec<&str> = topics
        .iter()
        .filter(|name| name.to_lowercase().contains(&prefix))
        .map(String::as_str)
        .take(MAX_SUGGESTIONS)
        .collect();
    if similar.is_empty() {
        format!("Conditions: {}", condition::ALL.join(", "))
    } else {
        format!("Similar ones: {}", similar.join(", "))
    }
}

fn explain_condition(condition: &Condition, now: Timestamp) -> String {
    let mut rows = find_table_rows(&condition.reason);
    // Several conditions can document the same reason, so prefer the table row in this condition's section. Failing
    // that, a condition that is not True is explained by the table row for its type, if there is one.
    if let Some(index) = rows.iter().position(|row| row.section == condition.type_) {
        rows = vec![rows.swap_remove(index)];
    } else if condition.status != "True"
        && let Some(row) = find_table_rows(&condition.type_).pop()
    {
        rows = vec![row];
    }
    let mut text = format_condition(condition, now) + "\n";
    text.extend(rows.iter().map(render_row));
    text + &documentation_subsection(&condition.reason)
}

/// Explains the cluster's conditions whose type or reason is `topic`. Without a topic, explains those that need
/// attention.
pub fn explain_cluster(
    cluster: &EtcdCluster,
    topic: Option<&str>,
    now: Timestamp,
) -> Result<String> {
    let is_selected = |condition: &&Condition| match topic {
        Some(topic) => [&condition.type_, &condition.reason]
            .iter()
            .any(|name| name.eq_ignore_ascii_case(topic)),
        None => needs_attention(condition),
    };
    let explanations: Vec<String> = cluster
        .conditions()
        .iter()
        .filter(is_selected)
        .map(|condition| explain_condition(condition, now))
        .collect();
    let name = cluster.name_any();
    Ok(match topic {
        _ if !explanations.is_empty() => explanations.join("\n"),
        Some(topic) => format!(
            "The cluster {name} does not report {topic} now.\n\n{}",
            explain_topic(topic)?
        ),
        None if cluster.conditions().is_empty() => format!(
            "The cluster {name} has no conditions yet. Check that the operator runs and watches this namespace."
        ),
        None => format!("No condition of the cluster {name} needs attention."),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{cluster, now, set_condition};

    #[test]
    fn every_topic_of_the_page_is_explained() {
        let topics = topics();
        // A lower bound, to show that the tables of the page were parsed at all.
        assert!(topics.len() > 80, "{topics:?}");
        for topic in topics {
            assert!(
                is_topic(&topic) && topic.chars().all(char::is_alphanumeric),
                "{topic}"
            );
            let text = explain_topic(&topic.to_lowercase()).unwrap();
            // The text has more than a heading, and no Markdown link is left in it.
            assert!(text.lines().count() > 1 && !text.contains("]("), "{text}");
        }
        // `NotStalled` has no row in a table, but the text mentions it.
        assert!(explain_topic("NotStalled").is_ok());
    }

    #[test]
    fn a_typo_gets_suggestions() {
        let error = explain_topic("QuorumLots").unwrap_err().to_string();
        assert!(error.contains("QuorumLost"), "{error}");
    }

    #[test]
    fn links_become_text() {
        let markdown = "[Adopt](a.md#b), see [a.md](a.md#c) or [below](#d) (really).";
        assert_eq!(
            plain_text(markdown),
            "Adopt (a.md#b), see a.md#c or below (really)."
        );
    }

    #[test]
    fn reason_is_explained_for_its_condition() {
        let mut cluster = cluster();
        let healthy = explain_cluster(&cluster, None, now()).unwrap();
        assert!(healthy.starts_with("No condition"), "{healthy}");
        // Three topics select the `Stalled` condition: none, its type, and its reason.
        set_condition(&mut cluster, STALLED, "True", "DataLost", "db-1 is empty");
        for topic in [None, Some("stalled"), Some("DataLost")] {
            let text = explain_cluster(&cluster, topic, now()).unwrap();
            assert!(text.starts_with("Stalled=True (DataLost, 5m ago): db-1 is empty\n"));
            assert!(
                text.contains("What to do: ") && !text.contains("operator does"),
                "{text}"
            );
        }
        // A reason that the cluster does not report is still explained, with a note.
        let other = explain_cluster(&cluster, Some("NoSpace"), now()).unwrap();
        assert!(other.contains("does not report NoSpace now"), "{other}");
    }
}
