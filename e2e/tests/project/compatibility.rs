//! Generates `docs/reference/compatibility.md`: the supported parts of etcd's interface, each with the test that covers
//! it. The inputs are the .proto files, the tables of flags, REST paths and metrics, and the test names. The test
//! compares the result with the committed page, or writes the page with `CAIRN_WRITE=1`.

mod tables;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    fs,
    path::{Path, PathBuf},
};

use config::{Effect, FLAGS, Flag};
use e2e::{
    etcd_metrics::{FAMILIES, MISSING, Meaning},
    root, setting,
};
use prost_reflect::DescriptorPool;

use tables::{CLIENTS, COMMANDS, ENDPOINT_TESTS, METRICS_TEST, REST_PATH_TESTS, RPCS, Test};

/// The maximum number of test files that the page lists for one flag.
const MAX_FILES_PER_FLAG: usize = 3;
/// Files that use many flags only for their setup. They are listed only if no other file has the flag.
const SETUP_FILES: [&str; 3] = ["guard", "charts", "operator"];

/// Files whose flags mostly belong to a sub-command and only share their names with server flags.
const SUB_COMMAND_FILES: [&str; 4] = ["backups", "grpc_proxy", "key_commands", "snapshot_files"];

/// The source text of the tests, by module name. `tls` stands for `security/tls.rs` and all files in `security/tls/`.
fn sources() -> BTreeMap<String, String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut sources = BTreeMap::new();
    for path in rust_files_below(&folder) {
        let relative = path.strip_prefix(&folder).unwrap();
        // Most modules are one level down, as in `security/tls.rs`. Only `backups` is at the top level.
        let module_depth = if relative.starts_with("backups") {
            0
        } else {
            1
        };
        let Some(module) = relative.components().nth(module_depth) else {
            continue;
        };
        let name = Path::new(module.as_os_str()).with_extension("");
        let text: &mut String = sources
            .entry(name.to_str().unwrap().to_owned())
            .or_default();
        *text += &fs::read_to_string(path).unwrap();
    }
    // Leave this module out: its tables mention every test and REST path, so searches would always match here.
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
    let signature = format!("fn {name}()");
    let Some((text_before, _)) = text.split_once(&signature) else {
        return false;
    };
    // The attribute must be on the line above `fn`. The last line of `text_before` may be the `async` before `fn`.
    text_before
        .lines()
        .rev()
        .take(2)
        .any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
}

fn format_test((file, name): Test) -> String {
    format!("`{file}::{name}`")
}

/// Finds the test for `name` in the first row of `table` that is `name` itself, or a prefix of it up to a `separator`.
fn find_test(table: &[(&str, Test)], name: &str, separator: &str) -> Option<Test> {
    let matches_name =
        |prefix: &str| name == prefix || name.starts_with(&format!("{prefix}{separator}"));
    table
        .iter()
        .find(|(prefix, _)| matches_name(prefix))
        .map(|(_, test)| *test)
}

/// The test files that use a flag.
fn files_using_flag<'a>(sources: &'a BTreeMap<String, String>, flag: &Flag) -> Vec<&'a str> {
    // A flag is used if its whole name follows two dashes or a quote, and is not just the start of a longer name.
    let is_flag_boundary = |c: char| !(c.is_ascii_alphanumeric() || c == '-');
    let uses_flag = |text: &str| {
        ["--", "\""].into_iter().any(|lead_in| {
            let word = format!("{lead_in}{}", flag.name);
            text.match_indices(&word)
                .any(|(offset, _)| text[offset + word.len()..].starts_with(is_flag_boundary))
        })
    };
    let files = sources
        .iter()
        .filter(|(_, text)| uses_flag(text))
        .map(|(file, _)| file.as_str())
        .filter(|file| !SUB_COMMAND_FILES.contains(file));
    let (setup_files, other_files): (Vec<&str>, Vec<&str>) =
        files.partition(|file| SETUP_FILES.contains(file));
    // Files that use the flag only for their setup are weak evidence, so they are listed only as a fallback.
    if other_files.is_empty() {
        setup_files
    } else {
        other_files
    }
}

/// Appends the table of gRPC methods to the page. Each method must have a test that exists.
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

    // Each row of `RPCS` must name a service or method that exists.
    for (name, _) in RPCS {
        let is_known = pool.services().any(|service| {
            let mut methods = service.methods();
            service.full_name() == *name || methods.any(|method| method.full_name() == *name)
        });
        assert!(is_known, "{name} is not a method of etcd");
    }
}

/// Appends the tables of REST paths and other HTTP endpoints. Each path must occur in the file of its test.
fn write_rest_paths(page: &mut String, sources: &BTreeMap<String, String>) {
    *page += "\n## REST paths\n\n| path | method | test |\n|---|---|---|\n";
    for (path, method) in rest::PATHS {
        let &(_, test) = REST_PATH_TESTS
            .iter()
            .find(|(prefix, _)| path.starts_with(prefix))
            .unwrap_or_else(|| panic!("no test shows {path}: see tables.rs"));
        assert!(has_test(sources, test), "{path}: there is no {test:?}");
        let (test_file, _) = test;
        let quoted_path = format!("\"{path}\"");
        assert!(
            sources[test_file].contains(&quoted_path),
            "{path}: {test_file} does not ask for it"
        );
        let _ = writeln!(page, "| `{path}` | `{method}` | {} |", format_test(test));
    }

    *page += "\n## Other endpoints\n\n| path | test |\n|---|---|\n";
    for (path, test) in ENDPOINT_TESTS {
        assert!(
            has_test(sources, *test),
            "{path}: there is no test {test:?}"
        );
        let (test_file, _) = *test;
        assert!(sources[test_file].contains(path), "{path} in {test:?}");
        let _ = writeln!(page, "| `{path}` | {} |", format_test(*test));
    }
}

/// Appends the table of flags, each with the test files that use it.
fn write_flags(page: &mut String, sources: &BTreeMap<String, String>) {
    *page += "\n## Flags\n\nAll are read as etcd reads them, from the command line, the environment \
              and the config file, and checked in the tests of the crate `config`. The last column \
              names files of tests that run a server with the flag set.\n\n\
              | flag | state | tests |\n|---|---|---|\n";
    for flag in FLAGS {
        let state = match flag.effect {
            Effect::Works => "works",
            Effect::Ignored => "accepted, has no effect",
            Effect::Refused => "rejected: etcd's help lists it, but etcd rejects it too",
        };
        let files = match flag.effect {
            Effect::Works => files_using_flag(sources, flag),
            _ => Vec::new(),
        };
        let files: Vec<String> = files
            .into_iter()
            .take(MAX_FILES_PER_FLAG)
            .map(|file| format!("`{file}`"))
            .collect();
        let tests_column = match flag.effect {
            Effect::Works if files.is_empty() => "none yet".to_owned(),
            _ => files.join(", "),
        };
        let _ = writeln!(page, "| `--{}` | {state} | {tests_column} |", flag.name);
    }
}

/// Appends the tables of the metrics that Cairn exports, and of those that it does not.
fn write_metrics(page: &mut String, sources: &BTreeMap<String, String>) {
    assert!(has_test(sources, METRICS_TEST));
    let _ = write!(
        page,
        "\n## Metrics\n\nEach is compared with etcd's by name, type, labels and buckets in {}.\n\n\
         | metric | meaning in Cairn, if different |\n|---|---|\n",
        format_test(METRICS_TEST)
    );
    let names: BTreeSet<&str> = FAMILIES.iter().map(|(name, _)| *name).collect();
    assert_eq!(names.len(), FAMILIES.len(), "a metric is listed twice");
    for (name, meaning_in_cairn) in FAMILIES {
        let meaning = match meaning_in_cairn {
            Meaning::Same => "",
            Meaning::Differs(meaning) => meaning,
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
         The page is generated from the sources. To update it, run `make generate`.\n\n",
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
fn generated_page_is_up_to_date() {
    let page = generate_page();
    let path = root().join("docs/reference/compatibility.md");
    if setting("CAIRN_WRITE", 0) == 1 {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, &page).unwrap();
    }
    let committed_page = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed_page == page,
        "docs/reference/compatibility.md is not what the tables say: run `make generate`"
    );
}

#[test]
fn missing_test_is_detected() {
    let sources = sources();
    assert!(has_test(&sources, METRICS_TEST));
    let (_, metrics_test) = METRICS_TEST;
    for test in [
        // A missing function, and an existing function in the wrong file.
        ("metrics", "no_such_test"),
        ("nowhere", metrics_test),
        // A function that is not a test.
        ("metrics", "mixin_series"),
    ] {
        assert!(!has_test(&sources, test), "{test:?}");
    }
}
