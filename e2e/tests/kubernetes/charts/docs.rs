//! Examples in `docs/`: the CRD accepts the clusters, helm accepts the commands, the operator knows the annotations,
//! and links resolve.

use std::{collections::BTreeSet, fs};

use e2e::{
    pages::{PAGES, command, commands, page},
    root,
};
use serde_json::{Value, json};

use super::{CLUSTER, documents, fields, file, only, render, try_render, used};

/// Fields that Kubernetes documents, or that examples show elsewhere. Examples need not cover these.
const FOREIGN: [&str; 4] = ["/*", "/resources/", "/restore/s3/", "/restore/to/"];

/// Commands that no story runs, and why.
const EXCUSED: [(&str, &str); 30] = [
    (
        "cargo install --locked --git URL cairn",
        "it compiles for half an hour",
    ),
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
    ("cairn check", NAMED),
    ("cairn snapshot", NAMED),
    ("cairn gateway start", NAMED),
    ("cairn grpc-proxy start", NAMED),
    ("cairn check --data-dir DIRECTORY", "`damage` runs it"),
    (
        "cairn export --data-dir DIRECTORY NEW-DIRECTORY",
        "`downgrade` runs it",
    ),
    ("etcdutl snapshot restore", NAMED),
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
        "etcdctl get put del txn watch lease compaction defrag alarm member endpoint move-leader lock elect \
         snapshot user role auth downgrade",
        NAMED,
    ),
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

/// The code blocks of a page in one language.
fn blocks(page: &str, language: &str) -> Vec<String> {
    let start = format!("```{language}\n");
    let blocks = page.split(&start).skip(1);
    blocks
        .map(|block| block.split("```").next().unwrap().to_owned())
        .collect()
}

/// The EtcdCluster specs on a page. A block without another kind is a fragment of such a spec.
fn specs(path: &str) -> Vec<Value> {
    let blocks = blocks(&page(path), "yaml");
    let documents = blocks.iter().flat_map(|block| documents(block));
    let clusters = documents.filter(|document| {
        let kind = document["kind"].as_str();
        kind.is_none_or(|kind| kind == "EtcdCluster")
    });
    clusters.map(|cluster| cluster["spec"].clone()).collect()
}

#[test]
fn examples_are_clusters_and_show_every_field() {
    let crd = file("crds/yaml/etcdclusters.yaml");
    let schema = crd.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec");
    let (schema, mut known, mut shown) = (schema.unwrap(), BTreeSet::new(), BTreeSet::new());
    fields(schema, "", &mut known);
    known.retain(|field| !FOREIGN.iter().any(|part| field.contains(part)));
    // Pages name older forms of a field in a sentence, and show the newer one.
    known.retain(|field| {
        !field.ends_with("/soakSeconds") && !field.starts_with("/tls/client/secretRef")
    });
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
fn helm_takes_the_commands() {
    let mut tried = 0;
    for path in PAGES {
        let page = page(path).replace("\\\n", " ");
        for line in page.lines() {
            let command = line.trim().trim_start_matches('`').split('`').next();
            let words: Vec<&str> = command.unwrap().split_whitespace().collect();
            let ["helm", "install" | "upgrade", _, chart, more @ ..] = words.as_slice() else {
                continue;
            };
            let set = |pair: &[&str]| (pair[0] == "--set").then(|| pair[1].to_owned());
            let sets = more.windows(2).filter_map(set);
            let sets: Vec<String> = sets.flat_map(|set| ["--set".to_owned(), set]).collect();
            let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
            assert!(!render(chart, &sets).is_empty(), "{path}: {line}");
            tried += 1;
        }
    }
    assert!(tried >= 4, "{tried}");
}

/// The pages and search words of the `typed` calls in a source file of the stories.
fn typed(source: &str) -> Vec<(&str, &str)> {
    let calls = source.split("typed(").skip(1);
    let pairs = calls.filter_map(|call| {
        let mut quoted = call.trim_start().strip_prefix('"')?.split('"');
        let (page, comma, words) = (quoted.next()?, quoted.next()?, quoted.next()?);
        (comma.trim() == ",").then_some((page, words))
    });
    pairs.collect()
}

/// A wrong command is only noticed when it runs on a real Kubernetes.
#[test]
fn commands_are_run_by_the_stories() {
    let mut run = BTreeSet::new();
    let stories = fs::read_dir(root().join("e2e/tests/kubernetes/operator")).unwrap();
    let stories = stories.map(|file| file.unwrap().path());
    let beside = ["backups", "key_commands", "snapshot_files"]
        .map(|name| root().join(format!("e2e/tests/{name}.rs")));
    for file in stories.chain(beside) {
        let story = fs::read_to_string(file).unwrap();
        let typed = typed(&story).into_iter();
        run.extend(typed.map(|(page, words)| command(page, words)));
    }
    let shown = PAGES.iter().flat_map(|path| commands(&page(path)));
    let (made, shown): (BTreeSet<String>, BTreeSet<String>) =
        shown.partition(|command| command.starts_with("make "));
    let targets = page("Makefile");
    for command in made {
        let target = command.split(' ').nth(1).unwrap();
        assert!(targets.contains(&format!("\n{target}:")), "{command}");
    }
    let excused = EXCUSED.map(|(command, _)| command.to_owned());
    let excused = BTreeSet::from(excused);
    let missing: Vec<_> = shown.difference(&run).collect();
    let excused: Vec<_> = excused.iter().collect();
    assert_eq!(
        missing, excused,
        "left: commands that no story in e2e/tests/kubernetes/operator runs by `typed`; right: those that need not be run"
    );
}

#[test]
fn commands_are_found_wherever_a_page_has_them() {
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
    let source = r#"self.typed("a", "b"); fn typed(&self) {} self.try_typed(
        "c",
        "d e",
    ); self.typed("f", g)"#;
    assert_eq!(typed(source), [("a", "b"), ("c", "d e")]);
}

#[test]
fn annotations_and_links_are_there() {
    let names = page("operator/planner/src/names.rs") + &page("crds/src/manifests.rs");
    let known = |word: &str| names.contains(&format!("\"cairn.dev/{word}\""));
    for path in PAGES {
        let page_text = page(path);
        let words = page_text.split("cairn.dev/").skip(1);
        for word in words {
            let end = word.find(|c: char| !c.is_ascii_lowercase() && c != '-');
            // A trailing dash removes an annotation.
            let word = word[..end.unwrap_or(word.len())].trim_end_matches('-');
            // The API's version.
            assert!(known(word) || word == "v", "{path}: cairn.dev/{word}");
        }
        let folder = root().join(path);
        let folder = folder.parent().unwrap();
        for link in page_text.split("](").skip(1) {
            let link = link.split(')').next().unwrap();
            if link.starts_with("http") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => root().join(path),
                file => folder.join(file),
            };
            let text = fs::read_to_string(&target);
            let text = text.unwrap_or_else(|error| panic!("{path}: {link}: {error}"));
            let headings = text.lines().filter(|line| line.starts_with('#'));
            let mut anchors = headings.map(anchor);
            let leads = heading.is_empty() || anchors.any(|anchor| anchor == heading);
            assert!(leads, "{path}: {link}");
        }
    }
}

/// The link anchor of a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase();
    let plain = words
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    plain.collect::<String>().replace(' ', "-")
}
