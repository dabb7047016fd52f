//! Runs commands exactly as the documentation has them, so that a mistake in a page fails a test.

use std::{fs, os::unix::fs::symlink};

use e2e::{k8s::Output, pages, root};
use tempfile::TempDir;

use crate::kubernetes::operator::{Fixture, NS, load::write_secret_files};

/// Creates the working directory for the commands. It links to `charts/`, as they expect to run in the repository.
pub fn create_work_dir() -> TempDir {
    let work_dir = tempfile::tempdir().unwrap();
    symlink(root().join("charts"), work_dir.path().join("charts")).unwrap();
    work_dir
}

impl Fixture {
    /// Finds the command containing `search_text` in a documentation page, runs it, and returns its output.
    /// The command must succeed. `replacements` lists the placeholders that users replace, each with its value.
    pub fn run_doc_command(
        &self,
        page: &str,
        search_text: &str,
        replacements: &[(&str, &str)],
    ) -> String {
        let output = self.try_doc_command(page, search_text, replacements);
        assert!(
            output.success,
            "{page}: {search_text}: {}{}",
            output.stdout, output.stderr
        );
        output.stdout
    }

    /// Runs the whole shell block that contains `search_text`, for commands that share variables. Each must succeed.
    pub fn run_doc_block(&self, page: &str, search_text: &str) {
        let (work_dir, script) = (self.work_dir.path(), pages::block(page, "sh", search_text));
        let script = format!("set -e; cd {}\n{script}", work_dir.display());
        let output = self.k8s.script(&script).unwrap();
        assert!(output.success, "{page}: {search_text}: {output:?}");
    }

    /// Like `run_doc_command`, for a command that may fail.
    pub fn try_doc_command(
        &self,
        page: &str,
        search_text: &str,
        replacements: &[(&str, &str)],
    ) -> Output {
        let command = fill_placeholders(&pages::command(page, search_text), replacements);
        let is_client = command.starts_with("etcdctl") || command.starts_with("cairn ");
        let exports = if is_client && !command.contains("--endpoints") {
            self.etcdctl_exports()
        } else {
            String::new()
        };
        let work_dir = self.work_dir.path().display();
        // Stop the command's background process when the command ends.
        let script = format!(
            "cd {work_dir}; cairn() {{ '{}' \"$@\"; }}; {exports}\n{command}\nended=$?; kill $! 2> /dev/null; exit $ended",
            e2e::program(e2e::Kind::Cairn).display()
        );
        self.k8s.script(&script).unwrap()
    }

    /// The `export` line by which etcdctl finds the cluster `db`, as the documentation sets it for applications.
    fn etcdctl_exports(&self) -> String {
        let service = format!("db-client.{NS}.svc:2379");
        let Some(secret) = self.client_secret("db") else {
            return format!("export ETCDCTL_ENDPOINTS=http://{service}");
        };
        let files = self.work_dir.path().join("etcd");
        fs::create_dir_all(&files).unwrap();
        write_secret_files(&secret, &files);
        format!(
            "export ETCDCTL_ENDPOINTS=https://{service} ETCDCTL_CACERT=etcd/ca.crt \
             ETCDCTL_CERT=etcd/tls.crt ETCDCTL_KEY=etcd/tls.key"
        )
    }
}

/// Replaces all placeholders in one pass, so that an inserted value is never mistaken for another placeholder.
fn fill_placeholders(command: &str, replacements: &[(&str, &str)]) -> String {
    for (placeholder, _) in replacements {
        assert!(
            command.contains(placeholder),
            "no {placeholder:?} in: {command}"
        );
    }

    let mut filled = String::new();
    let mut rest = command;
    while !rest.is_empty() {
        let matching = replacements
            .iter()
            .find(|(placeholder, _)| rest.starts_with(placeholder));
        // Emit the value of a placeholder that starts here, or else copy one character.
        let (text, remainder) = match matching {
            Some((placeholder, value)) => (*value, &rest[placeholder.len()..]),
            None => rest.split_at(rest.ceil_char_boundary(1)),
        };
        filled.push_str(text);
        rest = remainder;
    }
    filled
}
