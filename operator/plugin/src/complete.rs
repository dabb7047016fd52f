//! Shell completion: the answers of `kubectl_complete-cairn`, and scripts for `kubectl-cairn`.
//!
//! kubectl passes the words after `kubectl cairn`; the last one is being completed and may be empty. It expects
//! one candidate a line, optionally with a tab and a description, and then a directive.

use std::{
    env,
    ffi::{OsStr, OsString},
    iter,
    process::ExitCode,
    time::Duration,
};

use anyhow::Result;
use clap::CommandFactory;
use clap_complete::{
    Shell,
    engine::{ArgValueCompleter, CompletionCandidate, complete},
};
use crds::EtcdBackup;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt, api::ListParams};
use tokio::time::timeout;

use crate::{
    PROGRAM,
    backups::completed_backups,
    cli::{Cli, ConnectionFlags},
    cluster::ClusterExt,
    explain,
    session::{Session, read_kubeconfig},
    terminal::print,
};

/// Cobra's directive that the shell must not offer file names.
const NO_FILES: &str = ":4";
/// Timeout for looking up names in Kubernetes. It is short because the user's shell is blocked meanwhile.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The kind of name that an argument takes, for arguments whose candidates must be looked up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NameKind {
    Backup,
    Cluster,
    Context,
    Member,
    Namespace,
    Topic,
}

impl NameKind {
    const ALL: [Self; 6] = [
        Self::Backup,
        Self::Cluster,
        Self::Context,
        Self::Member,
        Self::Namespace,
        Self::Topic,
    ];

    /// A completer that returns only a placeholder, which [`run`] replaces with the real names. clap's completers can
    /// neither wait for a request nor see the other arguments.
    pub fn completer(self) -> ArgValueCompleter {
        ArgValueCompleter::new(move |_: &OsStr| vec![CompletionCandidate::new(self.placeholder())])
    }

    fn placeholder(self) -> String {
        format!("<{self:?}>")
    }
}

#[derive(Debug, PartialEq)]
enum Candidate {
    /// A finished line of output: a value, optionally with a tab and a description.
    Line(String),
    /// The names of this kind, which must still be looked up.
    Lookup(NameKind),
}

/// Prints the completions for the last of `words`.
pub async fn run(mut words: Vec<String>) -> Result<ExitCode> {
    if words.is_empty() {
        words.push(String::new());
    }
    let current = &words[words.len() - 1];
    let prefix = without_flag(current);
    let mut lines = Vec::new();
    for candidate in candidates(&words) {
        match candidate {
            Candidate::Line(line) => lines.push(line),
            Candidate::Lookup(kind) => {
                // A failed lookup is ignored, because its message would appear in the user's command line.
                if let Ok(Ok(names)) = timeout(LOOKUP_TIMEOUT, look_up(kind, &words)).await {
                    lines.extend(names.into_iter().filter(|name| name.starts_with(prefix)));
                }
            }
        }
    }
    lines.push(NO_FILES.to_owned());
    print(&lines.join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Strips `--flag=` from `--flag=value`, because kubectl's completion scripts expect only the value.
fn without_flag(word: &str) -> &str {
    match word.split_once('=') {
        Some((flag, value)) if flag.starts_with('-') => value,
        _ => word,
    }
}

/// Asks clap for the completions of the last of `words`.
fn candidates(words: &[String]) -> Vec<Candidate> {
    let program = iter::once(OsString::from(PROGRAM));
    let arguments = program.chain(words.iter().map(OsString::from)).collect();
    let current_dir = env::current_dir().ok();
    // The index of the word to complete. `arguments` begins with the program's name, so this is its last element.
    let completed_index = words.len();
    let completions = complete(
        &mut Cli::command(),
        arguments,
        completed_index,
        current_dir.as_deref(),
    );

    let wants_flags = words.last().is_some_and(|word| word.starts_with('-'));
    let convert = |candidate: CompletionCandidate| {
        let value = candidate.get_value().to_string_lossy();
        // A placeholder such as `<Cluster>` stands for names that must be looked up in Kubernetes.
        let mut kinds = NameKind::ALL.into_iter();
        if let Some(kind) = kinds.find(|kind| value.ends_with(&kind.placeholder())) {
            return Some(Candidate::Lookup(kind));
        }
        // Offer flags only after the user has typed a dash.
        if value.starts_with('-') && !wants_flags {
            return None;
        }
        let help = candidate.get_help().map(ToString::to_string);
        let description = help.as_ref().and_then(|help| help.lines().next());
        let value = without_flag(&value);
        Some(Candidate::Line(match description {
            Some(description) => format!("{value}\t{description}"),
            None => value.to_owned(),
        }))
    };
    completions
        .into_iter()
        .flatten()
        .filter_map(convert)
        .collect()
}

/// Extracts the connection flags by hand, because clap cannot parse an incomplete command line.
fn connection_flags(words: &[String]) -> ConnectionFlags {
    let value_of = |flag: &str| {
        let mut words = words.iter();
        while let Some(word) = words.next() {
            // The value is the next word (`-n prod`), or the rest of this one (`-nprod`, `--namespace=prod`).
            match word.strip_prefix(flag) {
                Some("") => return words.next().cloned(),
                Some(rest) => return Some(rest.trim_start_matches('=').to_owned()),
                None => {}
            }
        }
        None
    };
    ConnectionFlags {
        namespace: value_of("--namespace").or_else(|| value_of("-n")),
        context: value_of("--context"),
        kubeconfig: value_of("--kubeconfig").map(Into::into),
    }
}

/// Lists the names of one kind. Members and backups are those of the cluster that was already typed.
async fn look_up(kind: NameKind, words: &[String]) -> Result<Vec<String>> {
    // The last word is the unfinished one.
    let typed_words = &words[..words.len() - 1];
    let flags = connection_flags(typed_words);
    let no_selector = ListParams::default();
    Ok(match kind {
        NameKind::Topic => explain::topics(),
        NameKind::Context => {
            let contexts = read_kubeconfig(&flags)?.contexts;
            contexts.into_iter().map(|context| context.name).collect()
        }
        NameKind::Namespace => {
            let api: Api<Namespace> = Api::all(Session::open(flags).await?.client);
            api.list(&no_selector)
                .await?
                .iter()
                .map(ResourceExt::name_any)
                .collect()
        }
        NameKind::Cluster => {
            let clusters = Session::open(flags).await?.list_clusters().await?;
            clusters.iter().map(ResourceExt::name_any).collect()
        }
        NameKind::Member => {
            let clusters = Session::open(flags).await?.list_clusters().await?;
            clusters
                .iter()
                .filter(|cluster| typed_words.contains(&cluster.name_any()))
                .flat_map(ClusterExt::members)
                .map(|member| member.name.clone())
                .filter(|name| !typed_words.contains(name))
                .collect()
        }
        NameKind::Backup => {
            let api: Api<EtcdBackup> = Session::open(flags).await?.api();
            let backups = api.list(&no_selector).await?.items;
            // The position of the cluster's name is not known, so each typed word is tried as one.
            typed_words
                .iter()
                .flat_map(|word| completed_backups(word, &backups))
                .map(ResourceExt::name_any)
                .collect()
        }
    })
}

/// A script that completes commands and flags of `kubectl-cairn`.
pub fn script(shell: Shell) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), PROGRAM, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::strings;

    #[test]
    fn commands_and_flags_have_descriptions() {
        // (typed words, start of an expected line)
        for (words, expected_start) in [
            (&["hib"][..], "hibernate\tStop all"),
            (&["restart", "db", "--wa"], "--wait\tWait until"),
            (&["rotate", "db", "--leaked=p"], "peer\t"),
        ] {
            let found = candidates(&strings(words));
            let has_line = |candidate: &Candidate| matches!(candidate, Candidate::Line(line) if line.starts_with(expected_start));
            assert!(found.iter().any(has_line), "{words:?}: {found:?}");
        }
    }

    #[test]
    fn names_are_looked_up() {
        // (typed words, the kind of name that completes the last word)
        for (words, kind) in [
            (&["status", ""][..], NameKind::Cluster),
            (&["fence", "-n", "prod", "db", "d"], NameKind::Member),
            (&["restore", "db", "--backup", ""], NameKind::Backup),
            (&["status", "-n", ""], NameKind::Namespace),
        ] {
            assert_eq!(
                candidates(&strings(words)),
                [Candidate::Lookup(kind)],
                "{words:?}"
            );
        }
    }

    #[test]
    fn flags_are_found_in_an_incomplete_command() {
        for words in [
            &["fence", "-n", "prod", "--context=test"][..],
            &["fence", "--context", "test", "-nprod"],
            &["fence", "--namespace=prod", "--context", "test"],
        ] {
            let flags = connection_flags(&strings(words));
            assert_eq!(flags.namespace.as_deref(), Some("prod"));
            assert_eq!(flags.context.as_deref(), Some("test"));
        }
    }
}
