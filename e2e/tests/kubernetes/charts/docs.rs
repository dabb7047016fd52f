//! Examples in `docs/`: the CRD accepts the clusters, helm accepts the commands, and the operator knows the
//! annotations.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use e2e::{
    pages::{PAGES, block, blocks, command, commands, page},
    root,
};
use serde_json::{Value, json};

use super::{
    CLUSTER_CHART, collect_given_fields, collect_schema_fields, documents, only_of_kind, read_yaml,
    render, try_render,
};

/// Parts of field paths that examples need not cover: Kubernetes documents them, or examples show them elsewhere.
const EXEMPT_FIELDS: [&str; 11] = [
    "/*",
    "/resources/",
    "/restore/s3/",
    "/restore/to/",
    "/gcs/",
    "/azure/",
    "/restore/gcs",
    "/restore/azure",
    "/archive/s3/",
    "/archive/gcs",
    "/archive/azure",
];

/// Documented commands that no test runs from their page, as (command, the reason why that is acceptable).
const EXCUSED_COMMANDS: &[(&str, &str)] = &[
    (
        "cargo install --locked --git URL cairn",
        "it compiles for half an hour",
    ),
    ("cairn completion bash", "it only prints a script"),
    ("sudo systemctl enable --now cairn", "tests have no systemd"),
    ("cairn backup", ONLY_MENTIONED),
    ("cairn backup check", ONLY_MENTIONED),
    ("cairn backup list", ONLY_MENTIONED),
    ("cairn backup run", ONLY_MENTIONED),
    ("cairn backup verify", ONLY_MENTIONED),
    (
        "cairn backup verify --all --history ID",
        "the `backups` tests use both flags",
    ),
    (
        "cairn snapshot restore db.snapshot --for-etcd --data-dir NEW-DIRECTORY",
        "the `takeover` tests run it",
    ),
    ("cairn role", ONLY_MENTIONED),
    ("cairn user", ONLY_MENTIONED),
    ("cairn user passwd", ONLY_MENTIONED),
    ("cairn snapshot", ONLY_MENTIONED),
    ("helm test", ONLY_MENTIONED),
    ("helm uninstall", ONLY_MENTIONED),
    ("helm upgrade", ONLY_MENTIONED),
    ("kubectl delete --cascade=orphan", ONLY_MENTIONED),
    ("kubectl cairn recover --from", ONLY_MENTIONED),
    ("kubectl drain", ONLY_MENTIONED),
    ("kubectl scale", ONLY_MENTIONED),
    ("kubectl describe", ONLY_MENTIONED),
    ("kubectl describe pod", ONLY_MENTIONED),
    (
        "kubectl -n orders create secret generic db-client-tls --from-file=ca.crt --from-file=tls.crt \
         --from-file=tls.key",
        "it involves only kubectl, and a tested command writes its input files",
    ),
    ("cairn auth disable", COVERED_BY_MODEL),
    ("cairn auth enable", COVERED_BY_MODEL),
    ("etcdctl member add", ONLY_MENTIONED),
    ("etcdctl member remove", ONLY_MENTIONED),
    ("etcdctl member update", ONLY_MENTIONED),
    ("cairn snapshot save", ONLY_MENTIONED),
    (
        "kubectl -n prod annotate etcd db --overwrite cairn.dev/recover-quorum=\
         '{\"from\":\"db-0\",\"discard\":[\"db-1\",\"db-2\"],\"acceptSplitRisk\":\"db\"}'",
        "members that may still run: `recover` of the operator's model has some",
    ),
];
/// The reason for commands that are only mentioned in a sentence.
const ONLY_MENTIONED: &str = "only the name of a command, not a complete command line";
/// The reason for commands about authentication.
const COVERED_BY_MODEL: &str =
    "`certificates::tls` of the operator's model has members that refuse the operator";

/// The EtcdCluster specs on a page. A YAML block without a `kind` counts as a fragment of an EtcdCluster.
fn specs(path: &str) -> Vec<Value> {
    blocks(&page(path), "yaml")
        .into_iter()
        .flat_map(documents)
        .filter(|document| {
            document["kind"]
                .as_str()
                .is_none_or(|kind| kind == "EtcdCluster")
        })
        .map(|cluster| cluster["spec"].clone())
        .collect()
}

#[test]
fn examples_are_valid_and_cover_every_field() {
    let crd = read_yaml("crds/yaml/etcdclusters.yaml");
    let schema = crd
        .pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec")
        .unwrap();
    let mut fields_needing_example = BTreeSet::new();
    collect_schema_fields(schema, "", &mut fields_needing_example);
    fields_needing_example.retain(|field| !EXEMPT_FIELDS.iter().any(|part| field.contains(part)));
    // Pages name these alternative forms in a sentence, and show the preferred ones.
    fields_needing_example.retain(|field| {
        !field.ends_with("/soakSeconds") && !field.starts_with("/tls/client/secretRef")
    });

    let mut shown_fields = BTreeSet::new();
    let folder = tempfile::tempdir().unwrap();
    let values = folder.path().join("values.yaml");
    for path in PAGES {
        for spec in specs(path) {
            fs::write(&values, json!({ "spec": spec }).to_string()).unwrap();
            // The chart's schema is generated from the CRD, and rejects unknown fields.
            let objects = try_render(CLUSTER_CHART, &["--values", values.to_str().unwrap()]);
            let objects = objects.unwrap_or_else(|error| panic!("{path}: {error}\n{spec:#}"));
            assert!(only_of_kind(&objects, "EtcdCluster")["spec"].is_object());
            collect_given_fields(schema, &spec, "", &mut shown_fields);
        }
    }

    let missing: Vec<_> = fields_needing_example.difference(&shown_fields).collect();
    assert!(missing.is_empty(), "no example shows {missing:?}");
}

#[test]
fn helm_renders_documented_commands() {
    let mut rendered_commands = 0;
    for path in PAGES {
        let page = page(path).replace("\\\n", " ");
        for line in page.lines() {
            let command = line.trim().trim_start_matches('`').split('`').next();
            let words: Vec<&str> = command.unwrap().split_whitespace().collect();
            let ["helm", "install" | "upgrade", _, chart, flags @ ..] = words.as_slice() else {
                continue;
            };
            let set_flags: Vec<&str> = flags
                .windows(2)
                .filter(|pair| pair[0] == "--set")
                .flatten()
                .copied()
                .collect();
            assert!(!render(chart, &set_flags).is_empty(), "{path}: {line}");
            rendered_commands += 1;
        }
    }
    // Fewer would mean that the search above has missed commands.
    assert!(rendered_commands >= 4, "{rendered_commands}");
}

/// Finds each call in a test's source whose first two arguments are string literals: a Markdown page and a search text.
/// Returns these pairs. Calls of `pages::yaml` and `block` are skipped, because they look up no command.
fn command_lookups(source: &str) -> Vec<(&str, &str)> {
    let is_skipped = |name: &str| name.ends_with("yaml") || name.ends_with("block");
    page_lookups(source, |name| !is_skipped(name))
}

/// The same for the calls whose preceding text `is_wanted` accepts.
fn page_lookups(source: &str, is_wanted: impl Fn(&str) -> bool) -> Vec<(&str, &str)> {
    source
        .match_indices('(')
        .filter(|(index, _)| is_wanted(&source[..*index]))
        .filter_map(|(index, _)| {
            let arguments = source[index + 1..].trim_start();
            let (page, rest) = arguments.strip_prefix('"')?.split_once('"')?;
            let rest = rest.strip_prefix(',')?.trim_start();
            let (search_text, _) = rest.strip_prefix('"')?.split_once('"')?;
            page.ends_with(".md").then_some((page, search_text))
        })
        .collect()
}

/// The Rust files in a folder and its subfolders.
fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// A mistake in a documented command is noticed only if a test runs it.
#[test]
fn each_documented_command_is_run_or_excused() {
    let mut tested = BTreeSet::new();
    for file in rust_files(&root().join("e2e/tests")) {
        let source = fs::read_to_string(file).unwrap();
        let calls = command_lookups(&source)
            .into_iter()
            .filter(|(page, _)| PAGES.contains(page));
        tested.extend(calls.map(|(page, search_text)| command(page, search_text)));
        for (page, search_text) in page_lookups(&source, |name| name.ends_with("run_doc_block")) {
            let script = block(page, "sh", search_text);
            tested.extend(commands(&format!("```sh\n{script}```")));
        }
    }

    let (make_commands, other_commands): (BTreeSet<String>, BTreeSet<String>) = PAGES
        .iter()
        .flat_map(|path| commands(&page(path)))
        .partition(|command| command.starts_with("make "));

    // For a `make` command, it is enough that its target exists.
    let makefile = page("Makefile");
    for command in make_commands {
        let target = command.split(' ').nth(1).unwrap();
        assert!(makefile.contains(&format!("\n{target}:")), "{command}");
    }

    let untested: BTreeSet<&str> = other_commands
        .difference(&tested)
        .map(String::as_str)
        .collect();
    let excused: BTreeSet<&str> = EXCUSED_COMMANDS
        .iter()
        .map(|(command, _)| *command)
        .collect();
    assert_eq!(
        untested, excused,
        "left: commands that no test takes from its page; right: those that need not be run"
    );
}

#[test]
fn commands_are_extracted_from_blocks_and_prose() {
    let page = "Text with `kubectl get pods`, `spec.size` and `helm`.

    helm install a \\
      --set b=c
    kubectl delete a   # its remark

- In a list:

  ```sh
  for a in b c; do
    kubectl get $a
  done
  kubectl port-forward a &
  etcdctl get b
  ls
  ```

```yaml
kubectl: no command
```
";
    let expected = [
        "helm install a --set b=c",
        "kubectl delete a",
        "for a in b c; do\nkubectl get $a\ndone",
        "kubectl port-forward a &\netcdctl get b",
        "kubectl get pods",
    ];
    assert_eq!(commands(page), expected);

    // A call is found if it passes a Markdown page and a literal search text, even across lines. `yaml` is skipped.
    let source = r#"self.run("a.md", "b"); fn run(&self) {} self.try_run(
        "c.md",
        "d e",
    ); self.run("f.md", g); pages::yaml("h.md", "i"); other("j", "k")"#;
    assert_eq!(command_lookups(source), [("a.md", "b"), ("c.md", "d e")]);
}

#[test]
fn documented_annotations_exist() {
    let sources: String = ["operator", "crds/src", "crds/contract/src"]
        .iter()
        .flat_map(|folder| rust_files(&root().join(folder)))
        .filter(|file| {
            ["names.rs", "manifests.rs", "backup.rs"]
                .iter()
                .any(|name| file.ends_with(name))
        })
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();

    for path in PAGES {
        for rest in page(path).split("cairn.dev/").skip(1) {
            let end = rest.find(|c: char| !c.is_ascii_lowercase() && c != '-');
            // In `kubectl annotate`, a dash after the name removes the annotation.
            let name = rest[..end.unwrap_or(rest.len())].trim_end_matches('-');
            // The API version `cairn.dev/v1alpha1` ends up here as "v", because the name ends at the first digit.
            let is_api_version = name == "v";
            let is_defined = sources.contains(&format!("\"cairn.dev/{name}\""));
            assert!(is_defined || is_api_version, "{path}: cairn.dev/{name}");
        }
    }
}
