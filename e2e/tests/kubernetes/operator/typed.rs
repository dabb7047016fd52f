//! Runs commands exactly as the documentation has them, so that a mistake in a page fails a test.

use std::{fs, os::unix::fs::symlink};

use e2e::{k8s::Output, pages, root};
use tempfile::TempDir;

use crate::kubernetes::operator::{NS, Story, load::write_secret_files};

/// The working directory for the commands, with the parts of a clone that they need.
pub fn desk() -> TempDir {
    let desk = tempfile::tempdir().unwrap();
    symlink(root().join("charts"), desk.path().join("charts")).unwrap();
    desk
}

impl Story {
    /// Runs the command of a page that contains `words`, which must succeed. Returns its output. `replacements`
    /// lists the placeholders that users replace, each with its value.
    pub fn typed(&self, page: &str, words: &str, replacements: &[(&str, &str)]) -> String {
        let output = self.try_typed(page, words, replacements);
        assert!(
            output.ok,
            "{page}: {words}: {}{}",
            output.stdout, output.stderr
        );
        output.stdout
    }

    /// The same for a command that may fail.
    pub fn try_typed(&self, page: &str, words: &str, replacements: &[(&str, &str)]) -> Output {
        let command = fill_placeholders(&pages::command(page, words), replacements);
        let exports = if command.starts_with("etcdctl") && !command.contains("--endpoints") {
            self.environment()
        } else {
            String::new()
        };
        let desk = self.desk.path().display();
        // Stop the command's background process when the command ends.
        let script =
            format!("cd {desk}; {exports}\n{command}\nended=$?; kill $! 2> /dev/null; exit $ended");
        self.k8s.script(&script).unwrap()
    }

    /// The environment by which etcdctl finds the cluster `db`, as the documentation sets it for applications.
    fn environment(&self) -> String {
        let service = format!("db-client.{NS}.svc:2379");
        let Some(secret) = self.client_secret("db") else {
            return format!("export ETCDCTL_ENDPOINTS=http://{service}");
        };
        let files = self.desk.path().join("etcd");
        fs::create_dir_all(&files).unwrap();
        write_secret_files(&secret, &files);
        format!(
            "export ETCDCTL_ENDPOINTS=https://{service} ETCDCTL_CACERT=etcd/ca.crt \
             ETCDCTL_CERT=etcd/tls.crt ETCDCTL_KEY=etcd/tls.key"
        )
    }
}

/// Replaces all placeholders in one pass, because a replacement may itself be a placeholder.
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
        let (text, remainder) = match matching {
            Some((placeholder, value)) => (*value, &rest[placeholder.len()..]),
            None => rest.split_at(rest.ceil_char_boundary(1)),
        };
        filled.push_str(text);
        rest = remainder;
    }
    filled
}
