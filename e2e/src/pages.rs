//! Extracts commands and manifests from the user documentation.

use std::{fs, path::Path};

use crate::root;

/// The pages whose commands and clusters the tests of the charts check.
pub const PAGES: [&str; 25] = [
    "README.md",
    "SECURITY.md",
    "docs/reference/security.md",
    "docs/start/kubernetes.md",
    "docs/start/server.md",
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
const PROGRAMS: [&str; 7] = [
    "cairn",
    "target/cairn",
    "etcdctl",
    "etcdutl",
    "helm",
    "kubectl",
    "make",
];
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

/// The paths of all pages in the folders of `docs`, relative to `docs`.
pub fn manual() -> Vec<String> {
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
    let page = page.replace("\\\n", " ");
    let mut found = Vec::new();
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
                found.extend(commands_of_block(&block));
            }
        } else if line.starts_with("    ") {
            found.push(normalize(line));
        } else {
            prose.push_str(line);
            prose.push('\n');
        }
    }

    let inline_code = prose.split('`').skip(1).step_by(2);
    found.extend(inline_code.map(normalize));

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
        let follows_background = found.last().is_some_and(|last| last.ends_with('&'));
        let is_continuation = follows_background || line.starts_with(' ') || *line == "done";
        let line = normalize(line);
        match found.last_mut().filter(|_| is_continuation) {
            Some(last) => *last = format!("{last}\n{line}"),
            None => found.push(line),
        }
    }
    found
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

/// The one code block of a page in `language` that has these words in it.
///
/// # Panics
/// When there is none, or more than one.
pub fn block(path: &str, language: &str, words: &str) -> String {
    let page = page(path);
    let mut found = blocks(&page, language);
    found.retain(|block| block.contains(words));
    assert_eq!(found.len(), 1, "{words:?} in {path}: {found:?}");
    found[0].to_owned()
}

/// The one YAML [`block`] of a page that has these words in it.
pub fn yaml(path: &str, words: &str) -> String {
    block(path, "yaml", words)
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
