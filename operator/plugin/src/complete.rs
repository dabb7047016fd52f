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
/// The shell is blocked during a lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// What an argument names, if its candidates have to be looked up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Resource {
    Backup,
    Cluster,
    Context,
    Member,
    Namespace,
    Topic,
}

impl Resource {
    const ALL: [Self; 6] = [
        Self::Backup,
        Self::Cluster,
        Self::Context,
        Self::Member,
        Self::Namespace,
        Self::Topic,
    ];

    /// clap's completers cannot wait for a request and do not see the other arguments. So this one returns a
    /// placeholder, which [`run`] replaces.
    pub fn completer(self) -> ArgValueCompleter {
        ArgValueCompleter::new(move |_: &OsStr| vec![CompletionCandidate::new(self.placeholder())])
    }

    fn placeholder(self) -> String {
        format!("<{self:?}>")
    }
}

#[derive(Debug, PartialEq)]
enum Candidate {
    /// A line of the answer.
    Line(String),
    Lookup(Resource),
}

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
            Candidate::Lookup(resource) => {
                // An error must not appear in the middle of the user's command line.
                if let Ok(Ok(names)) = timeout(LOOKUP_TIMEOUT, look_up(resource, &words)).await {
                    lines.extend(names.into_iter().filter(|name| name.starts_with(prefix)));
                }
            }
        }
    }
    lines.push(NO_FILES.to_owned());
    print(&lines.join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// For `--flag=value`, kubectl's scripts expect only the value.
fn without_flag(word: &str) -> &str {
    match word.split_once('=') {
        Some((flag, value)) if flag.starts_with('-') => value,
        _ => word,
    }
}

fn candidates(words: &[String]) -> Vec<Candidate> {
    let program = iter::once(OsString::from(PROGRAM));
    let arguments = program.chain(words.iter().map(OsString::from)).collect();
    let folder = env::current_dir().ok();
    let found = complete(
        &mut Cli::command(),
        arguments,
        words.len(),
        folder.as_deref(),
    );

    let wants_flags = words.last().is_some_and(|word| word.starts_with('-'));
    let convert = |candidate: CompletionCandidate| {
        let value = candidate.get_value().to_string_lossy();
        let mut resources = Resource::ALL.into_iter();
        if let Some(resource) = resources.find(|resource| value.ends_with(&resource.placeholder()))
        {
            return Some(Candidate::Lookup(resource));
        }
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
    found.into_iter().flatten().filter_map(convert).collect()
}

/// The flags among words that are no complete command line yet.
fn connection_flags(words: &[String]) -> ConnectionFlags {
    let value = |flag: &str| {
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match word.strip_prefix(flag) {
                Some("") => return words.next().cloned(),
                Some(rest) => return Some(rest.trim_start_matches('=').to_owned()),
                None => {}
            }
        }
        None
    };
    ConnectionFlags {
        namespace: value("--namespace").or_else(|| value("-n")),
        context: value("--context"),
        kubeconfig: value("--kubeconfig").map(Into::into),
    }
}

async fn look_up(resource: Resource, words: &[String]) -> Result<Vec<String>> {
    let typed = &words[..words.len() - 1];
    let flags = connection_flags(typed);
    let all = ListParams::default();
    Ok(match resource {
        Resource::Topic => explain::topics(),
        Resource::Context => {
            let contexts = read_kubeconfig(&flags)?.contexts;
            contexts.into_iter().map(|context| context.name).collect()
        }
        Resource::Namespace => {
            let api: Api<Namespace> = Api::all(Session::open(flags).await?.client);
            api.list(&all)
                .await?
                .iter()
                .map(ResourceExt::name_any)
                .collect()
        }
        Resource::Cluster => {
            let clusters = Session::open(flags).await?.list_clusters().await?;
            clusters.iter().map(ResourceExt::name_any).collect()
        }
        Resource::Member => {
            let clusters = Session::open(flags).await?.list_clusters().await?;
            clusters
                .iter()
                .filter(|cluster| typed.contains(&cluster.name_any()))
                .flat_map(ClusterExt::members)
                .map(|member| member.name.clone())
                .filter(|name| !typed.contains(name))
                .collect()
        }
        Resource::Backup => {
            let api: Api<EtcdBackup> = Session::open(flags).await?.api();
            let backups = api.list(&all).await?.items;
            typed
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
        for (words, start) in [
            (&["hib"][..], "hibernate\tStop all"),
            (&["restart", "db", "--wa"], "--wait\tWait until"),
            (&["rotate", "db", "--leaked=p"], "peer\t"),
        ] {
            let found = candidates(&strings(words));
            let has_line = |candidate: &Candidate| matches!(candidate, Candidate::Line(line) if line.starts_with(start));
            assert!(found.iter().any(has_line), "{words:?}: {found:?}");
        }
    }

    #[test]
    fn names_are_looked_up() {
        for (words, resource) in [
            (&["status", ""][..], Resource::Cluster),
            (&["fence", "-n", "prod", "db", "d"], Resource::Member),
            (&["restore", "db", "--backup", ""], Resource::Backup),
            (&["status", "-n", ""], Resource::Namespace),
        ] {
            assert_eq!(
                candidates(&strings(words)),
                [Candidate::Lookup(resource)],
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
