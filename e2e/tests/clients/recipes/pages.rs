//! `docs/applications/recipes.md` shows the code that the tests run, and `docs/llms.txt` lists all pages.

use std::{collections::BTreeSet, fs};

use e2e::{
    pages::{manual_pages, page},
    root, setting,
};

const RECIPES_PAGE: &str = "docs/applications/recipes.md";
const FENCE: &str = "```";

/// Replaces each code block with the file that the line above it names, as in `<!-- e2e/recipes/python/lock.py -->`.
fn insert_current_code(text: &str) -> String {
    let mut filled = String::new();
    let mut previous_line = "";
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        filled += &format!("{line}\n");
        if line.starts_with(FENCE) {
            let path = previous_line
                .strip_prefix("<!-- ")
                .and_then(|rest| rest.strip_suffix(" -->"))
                .unwrap_or_else(|| panic!("the block after {previous_line:?} names no file"));
            // Skip the block's old content.
            let is_closed = lines.any(|line| line == FENCE);
            assert!(is_closed, "the block of {path} does not end");
            filled += &format!("{}{FENCE}\n", page(path));
        }
        previous_line = line;
    }
    filled
}

#[test]
fn generated_page_shows_the_tested_code() {
    let expected = insert_current_code(&page(RECIPES_PAGE));
    if setting("CAIRN_WRITE", 0) == 1 {
        fs::write(root().join(RECIPES_PAGE), &expected).unwrap();
    }
    assert!(
        page(RECIPES_PAGE) == expected,
        "{RECIPES_PAGE} differs from e2e/recipes: run `make generate`"
    );

    // Every recipe file must appear on the page.
    for language in ["go", "python", "node", "java", "rust"] {
        for file in fs::read_dir(root().join("e2e/recipes").join(language)).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            let path = format!("e2e/recipes/{language}/{name}");
            let is_exempt = ["mod.rs", "__pycache__"].contains(&name.as_str());
            assert!(
                is_exempt || expected.contains(&path),
                "{RECIPES_PAGE} lacks {path}"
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

    // Each entry must link to an existing page, and only once.
    let mut listed = BTreeSet::new();
    // The first line is the rest of the first heading.
    let entries = lists.lines().skip(1);
    for line in entries.filter(|line| !line.is_empty() && !line.starts_with("## ")) {
        let (link, _) = line
            .strip_prefix("- [")
            .and_then(|rest| rest.split_once("]("))
            .and_then(|(_, rest)| rest.split_once("): "))
            .unwrap_or_else(|| panic!("not `- [title](link): text`: {line}"));
        assert!(
            root().join("docs").join(link).is_file(),
            "a dead link: {line}"
        );
        assert!(listed.insert(link), "listed twice: {link}");
    }

    for path in manual_pages() {
        assert!(
            listed.contains(path.as_str()),
            "add {path} to docs/llms.txt"
        );
    }
}
