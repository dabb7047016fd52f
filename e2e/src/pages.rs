//! Extracts commands and manifests from the user documentation.

use std::fs;

use crate::root;

/// The paths of the pages.
pub const PAGES: [&str; 24] = [
    "README.md",
    "SECURITY.md",
    "docs/reference/security.md",
    "docs/start/kubernetes.md",
    "docs/server/backups.md",
    "docs/kubernetes/backups.md",
    "docs/reference/archive.md",
    "docs/kubernetes/configuration.md",
    "docs/troubleshooting/conditions.md",
    "docs/troubleshooting/alerts.md",
    "docs/reference/operator-metrics.md",
    "docs/troubleshooting/lost-quorum.md",
    "docs/troubleshooting/failures.md",
    "docs/kubernetes/upgrade.md",
    "docs/kubernetes/tls.md",
    "docs/kubernetes/users.md",
    "docs/troubleshooting/status.md",
    "docs/kubernetes/annotations.md",
    "docs/kubernetes/kubectl.md",
    "docs/start/migration.md",
    "docs/reference/performance.md",
    "docs/start/comparison.md",
    "charts/cairn-operator/README.md",
    "charts/cairn-cluster/README.md",
];
/// The programs whose commands are extracted.
const PROGRAMS: [&str; 6] = ["cairn", "etcdctl", "etcdutl", "helm", "kubectl", "make"];
/// Begins and ends a block.
const FENCE: &str = "```";

/// The text of a page, or of another file of the tree.
///
/// # Panics
/// When it cannot be read.
pub fn page(path: &str) -> String {
    let text = fs::read_to_string(root().join(path));
    text.unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The commands of a page, from code blocks and inline code.
pub fn commands(page: &str) -> Vec<String> {
    let page = page.replace("\\\n", " ");
    let (mut found, mut prose) = (Vec::new(), String::new());
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let from_margin = line.trim_start();
        let margin = line.len() - from_margin.len();
        if let Some(language) = from_margin.strip_prefix(FENCE) {
            let block = lines.by_ref();
            let block = block.take_while(|line| !line.trim_start().starts_with(FENCE));
            let block: Vec<&str> = block.filter_map(|line| line.get(margin..)).collect();
            if language == "sh" {
                found.extend(commands_of_block(&block));
            }
        } else if line.starts_with("    ") {
            found.push(plain(line));
        } else {
            prose.push_str(line);
            prose.push('\n');
        }
    }
    found.extend(prose.split('`').skip(1).step_by(2).map(plain));
    let is_command = |text: &String| {
        let mut words = text.split_whitespace();
        text.contains(' ') && words.any(|word| PROGRAMS.contains(&word))
    };
    found.retain(is_command);
    found
}

/// Each line is a command. A loop counts as one, and so does a background command (`&`) with the next one.
fn commands_of_block(block: &[&str]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for line in block {
        let is_beside = found.last().is_some_and(|last| last.ends_with('&'));
        let belongs = is_beside || line.starts_with(' ') || *line == "done";
        let line = plain(line);
        match found.last_mut().filter(|_| belongs) {
            Some(last) => *last = format!("{last}\n{line}"),
            None => found.push(line),
        }
    }
    found
}

/// Removes the trailing comment and collapses spaces.
fn plain(line: &str) -> String {
    let (command, _) = line.split_once(" # ").unwrap_or((line, ""));
    let words: Vec<&str> = command.split_whitespace().collect();
    words.join(" ")
}

/// The one YAML block of a page that has these words in it.
///
/// # Panics
/// When there is none, or more than one.
pub fn yaml(path: &str, words: &str) -> String {
    let page = page(path);
    let blocks = page
        .split("```yaml\n")
        .skip(1)
        .filter_map(|block| block.split(FENCE).next());
    let found: Vec<&str> = blocks.filter(|block| block.contains(words)).collect();
    assert_eq!(found.len(), 1, "{words:?} in {path}: {found:?}");
    found[0].to_owned()
}

/// The one command of a page that has these words in it.
///
/// # Panics
/// When there is none, or more than one.
pub fn command(path: &str, words: &str) -> String {
    let mut found = commands(&page(path));
    found.retain(|command| command.contains(words));
    found.sort();
    found.dedup();
    assert_eq!(found.len(), 1, "{words:?} in {path}: {found:?}");
    found.remove(0)
}
