//! Extracts commands and manifests from the user documentation.

use std::{fs, path::Path};

use crate::root;

/// The documentation pages whose commands and cluster manifests are checked by the chart tests.
pub const PAGES: [&str; 35] = [
    "README.md",
    "SECURITY.md",
    "docs/reference/security.md",
    "docs/start/quickstart.md",
    "docs/start/kubernetes.md",
    "docs/start/server.md",
    "docs/server/backups.md",
    "docs/kubernetes/backups.md",
    "docs/reference/archive.md",
    "docs/kubernetes/configuration.md",
    "docs/kubernetes/scaling.md",
    "docs/kubernetes/repair.md",
    "docs/kubernetes/updates.md",
    "docs/kubernetes/volumes.md",
    "docs/kubernetes/maintenance.md",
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
    "docs/kubernetes/gitops.md",
    "docs/kubernetes/migration.md",
    "docs/kubernetes/standby.md",
    "docs/troubleshooting/lost-site.md",
    "docs/start/migration.md",
    "docs/reference/performance.md",
    "docs/start/comparison.md",
    "charts/cairn-operator/README.md",
    "charts/cairn-cluster/README.md",
];
/// The programs whose commands are extracted.
const PROGRAMS: [&str; 8] = [
    "cairn",
    "target/cairn",
    "etcdctl",
    "etcdutl",
    "helm",
    "kubectl",
    "make",
    "velero",
];
/// The Markdown fence that begins and ends a code block.
const FENCE: &str = "```";

/// Reads a documentation page, or any other file, by its path from the repository's root.
///
/// # Panics
/// When it cannot be read.
pub fn page(path: &str) -> String {
    let text = fs::read_to_string(root().join(path));
    text.unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The paths of all pages in the folders of `docs`, relative to `docs`.
pub fn manual_pages() -> Vec<String> {
    let docs = root().join("docs");
    let entries = |folder: &Path| {
        fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    entries(&docs)
        .filter(|path| path.is_dir())
        .flat_map(|folder| entries(&folder).collect::<Vec<_>>())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .map(|path| path.strip_prefix(&docs).unwrap().display().to_string())
        .collect()
}

/// The commands of a page, from code blocks and inline code.
pub fn commands(page: &str) -> Vec<String> {
    // Join the lines that a trailing backslash continues.
    let page = page.replace("\\\n", " ");
    let mut commands = Vec::new();
    let mut prose = String::new();

    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let unindented = line.trim_start();
        let indent = line.len() - unindented.len();
        if let Some(language) = unindented.strip_prefix(FENCE) {
            let block: Vec<&str> = lines
                .by_ref()
                .take_while(|line| !line.trim_start().starts_with(FENCE))
                .filter_map(|line| line.get(indent..))
                .collect();
            if language == "sh" {
                commands.extend(commands_of_block(&block));
            }
        } else if line.starts_with("    ") {
            // An indented code block, without fences.
            commands.push(normalize(line));
        } else {
            prose.push_str(line);
            prose.push('\n');
        }
    }

    // After a split at backticks, every second piece is inline code.
    let inline_code = prose.split('`').skip(1).step_by(2);
    commands.extend(inline_code.map(normalize));

    let is_command = |text: &String| {
        let mut words = text.split_whitespace();
        text.contains(' ') && words.any(|word| PROGRAMS.contains(&word))
    };
    commands.retain(is_command);
    commands
}

/// Splits a shell block into commands, normally one for each line. A loop counts as one command. A background command
/// (`&`) is joined with the command that follows it.
fn commands_of_block(block: &[&str]) -> Vec<String> {
    let mut commands: Vec<String> = Vec::new();
    for line in block {
        let follows_background = commands.last().is_some_and(|last| last.ends_with('&'));
        let is_continuation = follows_background || line.starts_with(' ') || *line == "done";
        let line = normalize(line);
        match commands.last_mut() {
            Some(last) if is_continuation => *last = format!("{last}\n{line}"),
            _ => commands.push(line),
        }
    }
    commands
}

/// Removes the trailing comment and collapses spaces.
fn normalize(line: &str) -> String {
    let (command, _) = line.split_once(" # ").unwrap_or((line, ""));
    let words: Vec<&str> = command.split_whitespace().collect();
    words.join(" ")
}

/// The code blocks of a page's text in one language.
pub fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split(&format!("{FENCE}{language}\n"))
        .skip(1)
        .filter_map(|block| block.split(FENCE).next())
        .collect()
}

/// Finds the only code block in `language` that contains `needle`, in the page at `path`.
///
/// # Panics
/// When there is none, or more than one.
pub fn block(path: &str, language: &str, needle: &str) -> String {
    let page = page(path);
    let mut matching = blocks(&page, language);
    matching.retain(|block| block.contains(needle));
    assert_eq!(matching.len(), 1, "{needle:?} in {path}: {matching:?}");
    matching[0].to_owned()
}

/// Finds the only YAML [`block`] that contains `needle`, in the page at `path`.
pub fn yaml(path: &str, needle: &str) -> String {
    block(path, "yaml", needle)
}

/// Finds the only command that contains `needle`, in the page at `path`. Identical commands count once.
///
/// # Panics
/// When there is none, or more than one.
pub fn command(path: &str, needle: &str) -> String {
    let mut matching = commands(&page(path));
    matching.retain(|command| command.contains(needle));
    matching.sort();
    matching.dedup();
    assert_eq!(matching.len(), 1, "{needle:?} in {path}: {matching:?}");
    matching.remove(0)
}
