//! Generates `docs/reference/compatibility.md`: the supported parts of etcd's interface, each with the test that covers it. The
//! inputs are the .proto files, the tables of flags, REST paths and metrics, and the test names. The test compares the
//! page, or writes it with `CAIRN_WRITE=1`.

mod tables;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use config::{Effect, FLAGS, Flag};
use e2e::{
    etcd_metrics::{FAMILIES, Has, MISSING},
    root, setting,
};
use prost_reflect::DescriptorPool;

use tables::{CLIENTS, COMMANDS, ENDPOINT_TESTS, METRICS, PATHS, RPCS, Test};

/// The maximum number of test files that the page lists for one flag.
const SHOWN: usize = 3;
/// Files that use many flags only for their setup. They are listed only if no other file has the flag.
const SET_UP: [&str; 3] = ["guard", "charts", "operator"];

/// Files whose flags mostly belong to a sub-command and only share their names with server flags.
const OF_COMMANDS: [&str; 4] = ["backups", "grpc_proxy", "key_commands", "snapshot_files"];

/// The sources of the tests, by the name of the file or folder.
fn sources() -> BTreeMap<String, String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut sources = BTreeMap::new();
    for path in below(&folder) {
        let relative = path.strip_prefix(&folder).unwrap();
        // `backups` is one subject. The other folders hold several.
        let depth = usize::from(!relative.starts_with("backups"));
        let Some(subject) = relative.components().nth(depth) else {
            continue;
        };
        let name = Path::new(subject.as_os_str()).with_extension("");
        let text: &mut String = sources
            .entry(name.to_str().unwrap().to_owned())
            .or_default();
        *text += &fs::read_to_string(path).unwrap();
    }
    // This module mentions every name and tests none.
    sources.remove("compatibility");
    sources
}

fn below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(below(&path));
        } else if path.extension().is_some_and(|of| of == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Whether a test function of this name exists.
fn exists(sources: &BTreeMap<String, String>, (file, name): Test) -> bool {
    let Some(text) = sources.get(file) else {
        return false;
    };
    let function = format!("fn {name}()");
    let Some((before, _)) = text.split_once(&function) else {
        return false;
    };
    // The attribute is on the line above `fn`.
    let mut last = before.lines().rev().take(2);
    last.any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
}

fn named((file, name): Test) -> String {
    format!("`{file}::{name}`")
}

/// The test for a name, by the longest matching prefix in the table.
fn shown_by(table: &[(&str, Test)], name: &str, separator: &str) -> Option<Test> {
    let fits = |of: &str| name == of || name.starts_with(&format!("{of}{separator}"));
    table.iter().find(|(of, _)| fits(of)).map(|(_, test)| *test)
}

/// The test files that use a flag.
fn files_with<'a>(sources: &'a BTreeMap<String, String>, flag: &Flag) -> Vec<&'a str> {
    let ends = |c: char| !(c.is_ascii_alphanumeric() || c == '-');
    let gives = |text: &str| {
        ["--", "\""].into_iter().any(|before| {
            let word = format!("{before}{}", flag.name);
            text.match_indices(&word)
                .any(|(at, _)| text[at + word.len()..].starts_with(ends))
        })
    };
    let files = sources.iter().filter(|(_, text)| gives(text));
    let files = files.map(|(file, _)| file.as_str());
    let files = files.filter(|file| !OF_COMMANDS.contains(file));
    let (set_up, others): (Vec<&str>, Vec<&str>) = files.partition(|file| SET_UP.contains(file));
    if others.is_empty() { set_up } else { others }
}

fn rpcs(page: &mut String, sources: &BTreeMap<String, String>) {
    let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
    *page += "## RPCs\n\n| method | shown by |\n|---|---|\n";
    for service in pool.services() {
        for method in service.methods() {
            let name = method.full_name();
            let test = shown_by(RPCS, name, ".");
            let test = test.unwrap_or_else(|| panic!("no test shows {name}: see tables.rs"));
            assert!(exists(sources, test), "{name}: there is no test {test:?}");
            let _ = writeln!(page, "| `{name}` | {} |", named(test));
        }
    }
    for (of, _) in RPCS {
        let known = pool.services().any(|service| {
            let mut methods = service.methods();
            service.full_name() == *of || methods.any(|method| method.full_name() == *of)
        });
        assert!(known, "{of} is no method of etcd's");
    }
}

fn paths(page: &mut String, sources: &BTreeMap<String, String>) {
    *page += "\n## REST paths\n\n| path | method | shown by |\n|---|---|---|\n";
    for (path, method) in rest::PATHS {
        let test = PATHS.iter().find(|(of, _)| path.starts_with(of));
        let test = test.unwrap_or_else(|| panic!("no test shows {path}: see tables.rs"));
        assert!(exists(sources, test.1), "{path}: there is no {:?}", test.1);
        let text = &sources[test.1.0];
        let asked = format!("\"{path}\"");
        assert!(
            text.contains(&asked),
            "{path}: {} does not ask for it",
            test.1.0
        );
        let _ = writeln!(page, "| `{path}` | `{method}` | {} |", named(test.1));
    }
    *page += "\n## Other endpoints\n\n| path | shown by |\n|---|---|\n";
    for (path, test) in ENDPOINT_TESTS {
        assert!(exists(sources, *test), "{path}: there is no test {test:?}");
        assert!(sources[test.0].contains(path), "{path} in {test:?}");
        let _ = writeln!(page, "| `{path}` | {} |", named(*test));
    }
}

fn flags(page: &mut String, sources: &BTreeMap<String, String>) {
    *page += "\n## Flags\n\nAll are read as etcd reads them, from the command line, the environment \
              and the config file, and checked in the tests of the crate `config`. The last column \
              names files of tests that run a server with the flag set.\n\n\
              | flag | state | tests |\n|---|---|---|\n";
    for flag in FLAGS {
        let state = match flag.effect {
            Effect::Full => "works",
            Effect::Never => "accepted, has no effect",
            Effect::Refused => "rejected: etcd's help lists it, but etcd rejects it too",
        };
        let files = match flag.effect {
            Effect::Full => files_with(sources, flag),
            _ => Vec::new(),
        };
        let files: Vec<String> = files
            .into_iter()
            .take(SHOWN)
            .map(|file| format!("`{file}`"))
            .collect();
        let shown = match (flag.effect, files.is_empty()) {
            (Effect::Full, true) => "none yet".to_owned(),
            _ => files.join(", "),
        };
        let _ = writeln!(page, "| `--{}` | {state} | {shown} |", flag.name);
    }
}

fn metrics(page: &mut String, sources: &BTreeMap<String, String>) {
    assert!(exists(sources, METRICS));
    let _ = write!(
        page,
        "\n## Metrics\n\nEach is compared with etcd's by name, type, labels and buckets in {}.\n\n\
         | metric | meaning in Cairn, if different |\n|---|---|\n",
        named(METRICS)
    );
    let names: BTreeSet<&str> = FAMILIES.iter().map(|(name, _)| *name).collect();
    assert_eq!(names.len(), FAMILIES.len(), "a metric is listed twice");
    for (name, has) in FAMILIES {
        let what = match has {
            Has::Same => "",
            Has::Near(what) => what,
        };
        let _ = writeln!(page, "| `{name}` | {what} |");
    }
    *page += "\nNot there:\n\n| metrics | why |\n|---|---|\n";
    for (prefix, why) in MISSING {
        let _ = writeln!(page, "| `{prefix}*` | {why} |");
    }
    *page += "\nCairn's own begin with `cairn_`.\n";
}

fn page() -> String {
    let sources = sources();
    let mut page = String::from(
        "# What of etcd is there\n\nMade from the sources and the tests: `CAIRN_WRITE=1 make e2e ONLY=compatibility::` writes it, and the gate \
         compares. Tests are those in `e2e/tests`, by file and name. Differences that a client can see stand in [differences.md](differences.md), with \
         their reasons.\n\n",
    );
    rpcs(&mut page, &sources);
    paths(&mut page, &sources);
    flags(&mut page, &sources);
    metrics(&mut page, &sources);
    page += "\n## Sub-commands\n\nWith etcd's flags, help and errors.\n\n| command | shown by |\n\
             |---|---|\n";
    for (command, test) in COMMANDS {
        assert!(exists(&sources, *test), "there is no test {test:?}");
        let _ = writeln!(page, "| `cairn {command}` | {} |", named(*test));
    }
    page += "\n## Clients and tools\n\n| client | shown by |\n|---|---|\n";
    for (client, test) in CLIENTS {
        assert!(
            exists(&sources, *test),
            "{client}: there is no test {test:?}"
        );
        let _ = writeln!(page, "| {client} | {} |", named(*test));
    }
    page
}

#[test]
fn the_page_is_up_to_date() {
    let page = page();
    let path = root().join("docs/reference/compatibility.md");
    if setting("CAIRN_WRITE", 0) == 1 {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &page).unwrap();
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        found == page,
        "docs/reference/compatibility.md is not what the tables say: run this test with CAIRN_WRITE=1"
    );
}

#[test]
fn tests_that_are_not_there_are_noticed() {
    let sources = sources();
    assert!(exists(&sources, METRICS));
    for test in [
        ("metrics", "no_such_test"),
        ("nowhere", METRICS.1),
        // A function that is not a test.
        ("metrics", "asked_for_by_the_mixin"),
    ] {
        assert!(!exists(&sources, test), "{test:?}");
    }
}
