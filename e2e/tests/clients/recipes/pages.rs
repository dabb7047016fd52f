//! `docs/applications/recipes.md` shows the code that the tests run, and `docs/llms.txt` lists all pages.

use std::{collections::BTreeSet, fs};

use e2e::{pages::page, root, setting};

const RECIPES: &str = "docs/applications/recipes.md";
const FENCE: &str = "```";

/// Replaces each code block with the file that the line above it names, as in `<!-- e2e/recipes/python/lock.py -->`.
fn with_sources(text: &str) -> String {
    let (mut filled, mut previous) = (String::new(), "");
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        filled += &format!("{line}\n");
        if line.starts_with(FENCE) {
            let path = previous
                .strip_prefix("<!-- ")
                .and_then(|rest| rest.strip_suffix(" -->"));
            let path = path.unwrap_or_else(|| panic!("the block after {previous:?} names no file"));
            assert!(
                lines.any(|line| line == FENCE),
                "the block of {path} does not end"
            );
            filled += &format!("{}{FENCE}\n", page(path));
        }
        previous = line;
    }
    filled
}

#[test]
fn the_page_shows_the_code_that_runs() {
    let expected = with_sources(&page(RECIPES));
    if setting("CAIRN_WRITE", 0) == 1 {
        fs::write(root().join(RECIPES), &expected).unwrap();
    }
    assert!(
        page(RECIPES) == expected,
        "{RECIPES} differs from e2e/recipes: run this test with CAIRN_WRITE=1"
    );
    for link in expected.split("](").skip(1) {
        let file = link.split([')', '#']).next().unwrap();
        assert!(
            root().join("docs/applications").join(file).exists(),
            "a dead link: {file}"
        );
    }
    for language in ["go", "python", "node", "java", "rust"] {
        for file in fs::read_dir(root().join("e2e/recipes").join(language)).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            let path = format!("e2e/recipes/{language}/{name}");
            let is_exempt = ["mod.rs", "__pycache__"].contains(&name.as_str());
            assert!(
                is_exempt || expected.contains(&path),
                "{RECIPES} lacks {path}"
            );
        }
    }
}

#[test]
fn llms_txt_lists_each_page() {
    let text = page("docs/llms.txt");
    let (head, lists) = text.split_once("\n## ").unwrap();
    assert!(
        head.starts_with("# Cairn\n\n> "),
        "the title and the summary come first"
    );
    let mut listed = BTreeSet::new();
    let entries = lists.lines().skip(1);
    for line in entries.filter(|line| !line.is_empty() && !line.starts_with("## ")) {
        let entry = line
            .strip_prefix("- [")
            .and_then(|rest| rest.split_once("]("));
        let entry = entry.and_then(|(_, rest)| rest.split_once("): "));
        let (link, _) = entry.unwrap_or_else(|| panic!("not `- [title](link): text`: {line}"));
        assert!(
            root().join("docs").join(link).is_file(),
            "a dead link: {line}"
        );
        assert!(listed.insert(link), "listed twice: {link}");
    }
    for file in fs::read_dir(root().join("docs")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let is_missing = name.ends_with(".md") && !listed.contains(name.as_str());
        assert!(!is_missing, "add {name} to docs/llms.txt");
    }
}
