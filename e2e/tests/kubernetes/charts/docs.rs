//! Examples in `docs/`: the CRD accepts the clusters, helm accepts the commands, and the operator knows the
//! annotations.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use e2e::{
    pages::{PAGES, blocks, command, commands, page},
    root,
};
use serde_json::{Value, json};

use super::{CLUSTER, documents, fields, file, only, render, try_render, used};

/// Fields that Kubernetes documents, or that examples show elsewhere. Examples need not cover these.
const FOREIGN: [&str; 4] = ["/*", "/resources/", "/restore/s3/", "/restore/to/"];

/// Commands that no test takes from its page, each with the reason.
const EXCUSED: &[(&str, &str)] = &[
    (
        "cargo install --locked --git URL cairn",
        "it compiles for half an hour",
    ),
    ("cairn completion bash", "it only prints a script"),
    ("sudo systemctl enable --now cairn", "tests have no systemd"),
    ("cairn backup", NAMED),
    ("cairn backup list", NAMED),
    ("cairn backup run", NAMED),
    ("cairn backup verify", NAMED),
    (
        "cairn backup verify --all --history ID",
        "`backups` runs both flags",
    ),
    ("cairn snapshot save db.snapshot", "`takeover` runs it"),
    (
        "cairn snapshot restore db.snapshot --data-dir NEW-DIRECTORY",
        "`takeover` runs it",
    ),
    ("cairn snapshot", NAMED),
    ("helm test", NAMED),
    ("helm uninstall", NAMED),
    ("helm upgrade", NAMED),
    ("kubectl delete --cascade=orphan", NAMED),
    ("kubectl describe", NAMED),
    ("kubectl describe pod", NAMED),
    (
        "kubectl -n orders create secret generic db-client-tls --from-file=ca.crt --from-file=tls.crt \
         --from-file=tls.key",
        "only kubectl's own work, on files that a tested command writes",
    ),
    ("etcdctl auth disable", SHUT_OUT),
    ("etcdctl auth enable", SHUT_OUT),
    ("etcdctl member add", NAMED),
    ("etcdctl member remove", NAMED),
    ("etcdctl member update", NAMED),
    ("etcdctl snapshot save", NAMED),
    (
        "kubectl -n prod annotate etcd db --overwrite cairn.dev/recover-quorum=\
         '{\"from\":\"db-0\",\"discard\":[\"db-1\",\"db-2\"],\"acceptSplitRisk\":\"db\"}'",
        "members that may still run: `recover` of the operator's model has some",
    ),
];
/// The reason for commands that are only mentioned in a sentence.
const NAMED: &str = "only the name of a command, not a complete command line";
/// The reason for commands about authentication.
const SHUT_OUT: &str =
    "`certificates::tls` of the operator's model has members that refuse the operator";

/// The EtcdCluster specs on a page. A block without another kind is a fragment of such a spec.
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
    let crd = file("crds/yaml/etcdclusters.yaml");
    let schema = crd
        .pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec")
        .unwrap();
    let mut known = BTreeSet::new();
    fields(schema, "", &mut known);
    known.retain(|field| !FOREIGN.iter().any(|part| field.contains(part)));
    // Pages name these alternative forms in a sentence, and show the preferred ones.
    known.retain(|field| {
        !field.ends_with("/soakSeconds") && !field.starts_with("/tls/client/secretRef")
    });

    let mut shown = BTreeSet::new();
    let folder = tempfile::tempdir().unwrap();
    let values = folder.path().join("values.yaml");
    for path in PAGES {
        for spec in specs(path) {
            fs::write(&values, json!({ "spec": spec }).to_string()).unwrap();
            // The chart's schema is generated from the CRD, and rejects unknown fields.
            let objects = try_render(CLUSTER, &["--values", values.to_str().unwrap()]);
            let objects = objects.unwrap_or_else(|error| panic!("{path}: {error}\n{spec:#}"));
            assert!(only(&objects, "EtcdCluster")["spec"].is_object());
            used(schema, &spec, "", &mut shown);
        }
    }

    let missing: Vec<_> = known.difference(&shown).collect();
    assert!(missing.is_empty(), "no example shows {missing:?}");
}

#[test]
fn helm_renders_documented_commands() {
    let mut tried = 0;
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
            tried += 1;
        }
    }
    assert!(tried >= 4, "{tried}");
}

/// The page and the search words of each call such as `typed("page.md", "words")` in the source of a test. Calls of
/// `yaml` look up no command.
fn command_lookups(source: &str) -> Vec<(&str, &str)> {
    source
        .match_indices('(')
        .filter(|(index, _)| !source[..*index].ends_with("yaml"))
        .filter_map(|(index, _)| {
            let arguments = source[index + 1..].trim_start();
            let (page, rest) = arguments.strip_prefix('"')?.split_once('"')?;
            let rest = rest.strip_prefix(',')?.trim_start();
            let (words, _) = rest.strip_prefix('"')?.split_once('"')?;
            page.ends_with(".md").then_some((page, words))
        })
        .collect()
}

/// The Rust files in a folder and its subfolders.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// A wrong command is only noticed when it runs.
#[test]
fn each_documented_command_is_run_or_excused() {
    let mut tested = BTreeSet::new();
    for file in sources(&root().join("e2e/tests")) {
        let source = fs::read_to_string(file).unwrap();
        let calls = command_lookups(&source)
            .into_iter()
            .filter(|(page, _)| PAGES.contains(page));
        tested.extend(calls.map(|(page, words)| command(page, words)));
    }

    let (make_commands, other_commands): (BTreeSet<String>, BTreeSet<String>) = PAGES
        .iter()
        .flat_map(|path| commands(&page(path)))
        .partition(|command| command.starts_with("make "));

    let makefile = page("Makefile");
    for command in make_commands {
        let target = command.split(' ').nth(1).unwrap();
        assert!(makefile.contains(&format!("\n{target}:")), "{command}");
    }

    let untested: BTreeSet<&str> = other_commands
        .difference(&tested)
        .map(String::as_str)
        .collect();
    let excused: BTreeSet<&str> = EXCUSED.iter().map(|(command, _)| *command).collect();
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

    let source = r#"self.typed("a.md", "b"); fn typed(&self) {} self.try_typed(
        "c.md",
        "d e",
    ); self.typed("f.md", g); pages::yaml("h.md", "i"); other("j", "k")"#;
    assert_eq!(command_lookups(source), [("a.md", "b"), ("c.md", "d e")]);
}

#[test]
fn documented_annotations_exist() {
    let sources: String = ["operator", "crds/src"]
        .iter()
        .flat_map(|folder| sources(&root().join(folder)))
        .filter(|file| file.ends_with("names.rs") || file.ends_with("manifests.rs"))
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();

    for path in PAGES {
        for rest in page(path).split("cairn.dev/").skip(1) {
            let end = rest.find(|c: char| !c.is_ascii_lowercase() && c != '-');
            // A trailing dash removes an annotation.
            let name = rest[..end.unwrap_or(rest.len())].trim_end_matches('-');
            let is_api_version = name == "v";
            let is_defined = sources.contains(&format!("\"cairn.dev/{name}\""));
            assert!(is_defined || is_api_version, "{path}: cairn.dev/{name}");
        }
    }
}
