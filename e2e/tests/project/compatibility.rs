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
const MAX_FILES_PER_FLAG: usize = 3;
/// Files that use many flags only for their setup. They are listed only if no other file has the flag.
const SETUP_FILES: [&str; 3] = ["guard", "charts", "operator"];

/// Files whose flags mostly belong to a sub-command and only share their names with server flags.
const SUB_COMMAND_FILES: [&str; 4] = ["backups", "grpc_proxy", "key_commands", "snapshot_files"];

/// The sources of the tests, by the name of the file or folder.
fn sources() -> BTreeMap<String, String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut sources = BTreeMap::new();
    for path in rust_files_below(&folder) {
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

fn rust_files_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Whether a test function of this name exists.
fn has_test(sources: &BTreeMap<String, String>, (file, name): Test) -> bool {
    let Some(text) = sources.get(file) else {
        return false;
    };
    let function = format!("fn {name}()");
    let Some((before, _)) = text.split_once(&function) else {
        return false;
    };
    // The attribute is on the line above `fn`.
    before
        .lines()
        .rev()
        .take(2)
        .any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
}

fn format_test((file, name): Test) -> String {
    format!("`{file}::{name}`")
}

/// The test for a name, by the longest matching prefix in the table.
fn find_test(table: &[(&str, Test)], name: &str, separator: &str) -> Option<Test> {
    let matches_name =
        |prefix: &str| name == prefix || name.starts_with(&format!("{prefix}{separator}"));
    table
        .iter()
        .find(|(prefix, _)| matches_name(prefix))
        .map(|(_, test)| *test)
}

/// The test files that use a flag.
fn files_with<'a>(sources: &'a BTreeMap<String, String>, flag: &Flag) -> Vec<&'a str> {
    let ends_flag = |c: char| !(c.is_ascii_alphanumeric() || c == '-');
    let uses_flag = |text: &str| {
        ["--", "\""].into_iter().any(|before| {
            let word = format!("{before}{}", flag.name);
            text.match_indices(&word)
                .any(|(offset, _)| text[offset + word.len()..].starts_with(ends_flag))
        })
    };
    let files = sources
        .iter()
        .filter(|(_, text)| uses_flag(text))
        .map(|(file, _)| file.as_str())
        .filter(|file| !SUB_COMMAND_FILES.contains(file));
    let (setup_files, others): (Vec<&str>, Vec<&str>) =
        files.partition(|file| SETUP_FILES.contains(file));
    if others.is_empty() {
        setup_files
    } else {
        others
    }
}

fn write_rpcs(page: &mut String, sources: &BTreeMap<String, String>) {
    let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap();
    *page += "## RPCs\n\n| method | test |\n|---|---|\n";
    for service in pool.services() {
        for method in service.methods() {
            let name = method.full_name();
            let test = find_test(RPCS, name, ".")
                .unwrap_or_else(|| panic!("no test shows {name}: see tables.rs"));
            assert!(has_test(sources, test), "{name}: there is no test {test:?}");
            let _ = writeln!(page, "| `{name}` | {} |", format_test(test));
        }
    }
    for (name, _) in RPCS {
        let known = pool.services().any(|service| {
            let mut methods = service.methods();
            service.full_name() == *name || methods.any(|method| method.full_name() == *name)
        });
        assert!(known, "{name} is not a method of etcd");
    }
}

fn write_rest_paths(page: &mut String, sources: &BTreeMap<String, String>) {
    *page += "\n## REST paths\n\n| path | method | test |\n|---|---|---|\n";
    for (path, method) in rest::PATHS {
        let test = PATHS
            .iter()
            .find(|(prefix, _)| path.starts_with(prefix))
            .unwrap_or_else(|| panic!("no test shows {path}: see tables.rs"));
        assert!(
            has_test(sources, test.1),
            "{path}: there is no {:?}",
            test.1
        );
        let text = &sources[test.1.0];
        let quoted = format!("\"{path}\"");
        assert!(
            text.contains(&quoted),
            "{path}: {} does not ask for it",
            test.1.0
        );
        let _ = writeln!(page, "| `{path}` | `{method}` | {} |", format_test(test.1));
    }

    *page += "\n## Other endpoints\n\n| path | test |\n|---|---|\n";
    for (path, test) in ENDPOINT_TESTS {
        assert!(
            has_test(sources, *test),
            "{path}: there is no test {test:?}"
        );
        assert!(sources[test.0].contains(path), "{path} in {test:?}");
        let _ = writeln!(page, "| `{path}` | {} |", format_test(*test));
    }
}

fn write_flags(page: &mut String, sources: &BTreeMap<String, String>) {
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
            .take(MAX_FILES_PER_FLAG)
            .map(|file| format!("`{file}`"))
            .collect();
        let shown = match (flag.effect, files.is_empty()) {
            (Effect::Full, true) => "none yet".to_owned(),
            _ => files.join(", "),
        };
        let _ = writeln!(page, "| `--{}` | {state} | {shown} |", flag.name);
    }
}

fn write_metrics(page: &mut String, sources: &BTreeMap<String, String>) {
    assert!(has_test(sources, METRICS));
    let _ = write!(
        page,
        "\n## Metrics\n\nEach is compared with etcd's by name, type, labels and buckets in {}.\n\n\
         | metric | meaning in Cairn, if different |\n|---|---|\n",
        format_test(METRICS)
    );
    let names: BTreeSet<&str> = FAMILIES.iter().map(|(name, _)| *name).collect();
    assert_eq!(names.len(), FAMILIES.len(), "a metric is listed twice");
    for (name, has) in FAMILIES {
        let meaning = match has {
            Has::Same => "",
            Has::Near(meaning) => meaning,
        };
        let _ = writeln!(page, "| `{name}` | {meaning} |");
    }

    *page += "\nNot exported:\n\n| metrics | why |\n|---|---|\n";
    for (prefix, why) in MISSING {
        let _ = writeln!(page, "| `{prefix}*` | {why} |");
    }
    *page += "\nThe names of Cairn's own metrics begin with `cairn_`.\n";
}

fn generate_page() -> String {
    let sources = sources();
    let mut page = String::from(
        "# Compatibility with etcd\n\nThis page lists the RPCs, REST paths, flags, metrics, commands and clients of etcd that Cairn supports. \
         Each row names the test in `e2e/tests` that covers it. For differences that a client can see, read [differences.md](differences.md).\n\n\
         The page is generated from the sources. To update it, run `CAIRN_WRITE=1 make e2e ONLY=compatibility::`.\n\n",
    );

    write_rpcs(&mut page, &sources);
    write_rest_paths(&mut page, &sources);
    write_flags(&mut page, &sources);
    write_metrics(&mut page, &sources);

    page += "\n## Sub-commands\n\nWith etcd's flags, help and errors.\n\n| command | test |\n\
             |---|---|\n";
    for (command, test) in COMMANDS {
        assert!(has_test(&sources, *test), "there is no test {test:?}");
        let _ = writeln!(page, "| `cairn {command}` | {} |", format_test(*test));
    }

    page += "\n## Clients and tools\n\n| client | test |\n|---|---|\n";
    for (client, test) in CLIENTS {
        assert!(
            has_test(&sources, *test),
            "{client}: there is no test {test:?}"
        );
        let _ = writeln!(page, "| {client} | {} |", format_test(*test));
    }
    page
}

#[test]
fn page_is_up_to_date() {
    let page = generate_page();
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
fn missing_test_is_detected() {
    let sources = sources();
    assert!(has_test(&sources, METRICS));
    for test in [
        ("metrics", "no_such_test"),
        ("nowhere", METRICS.1),
        // A function that is not a test.
        ("metrics", "mixin_series"),
    ] {
        assert!(!has_test(&sources, test), "{test:?}");
    }
}
