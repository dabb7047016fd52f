//! The manual has no dead link, and its index lists each page.

use std::{collections::BTreeSet, fs, path::Path};

use e2e::{
    pages::{manual_pages, page},
    root,
};

/// Pages outside of `docs` whose links are checked too.
const OTHER_PAGES: [&str; 6] = [
    "README.md",
    "SECURITY.md",
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "charts/cairn-operator/README.md",
    "charts/cairn-cluster/README.md",
];

/// The lines of a page outside of its code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    // After a split at the fences, every second piece is a code block.
    text.split("```").step_by(2).flat_map(str::lines)
}

/// The targets of a page's links, without those to other sites.
fn local_links(text: &str) -> Vec<&str> {
    // A Markdown link is `[text](target)`.
    prose_lines(text)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.starts_with("http"))
        .collect()
}

/// The anchors of a page's headings, as GitHub derives them. A heading may end with a link.
fn anchors(text: &str) -> BTreeSet<String> {
    let to_anchor = |heading: &str| {
        let (title, _link_target) = heading.split_once("](").unwrap_or((heading, ""));
        title
            .trim_start_matches(['#', ' '])
            .to_lowercase()
            .replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "")
            .replace(' ', "-")
    };
    prose_lines(text)
        .filter(|line| line.starts_with('#'))
        .map(to_anchor)
        .collect()
}

/// Whether the target of `link` on the page `source` exists: the file and, if the link has an anchor, the heading.
fn link_resolves(source: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        // A link with only an anchor points into its own page.
        "" => source.to_owned(),
        file => source.parent().unwrap().join(file),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
fn no_link_or_anchor_is_dead() {
    let sources: BTreeSet<_> = manual_pages()
        .iter()
        .map(String::as_str)
        .chain(["README.md"])
        .map(|path| root().join("docs").join(path))
        .chain(OTHER_PAGES.map(|path| root().join(path)))
        .collect();

    let mut dead_links = Vec::new();
    for source in sources {
        let text = fs::read_to_string(&source).unwrap();
        for link in local_links(&text) {
            if !link_resolves(&source, link) {
                dead_links.push(format!("{}: {link}", source.display()));
            }
        }
    }
    assert!(dead_links.is_empty(), "{dead_links:#?}");
}

#[test]
fn index_lists_each_page() {
    let index = page("docs/README.md");
    let links = local_links(&index);
    for path in manual_pages() {
        assert!(
            links.contains(&path.as_str()),
            "add {path} to docs/README.md"
        );
    }
}
