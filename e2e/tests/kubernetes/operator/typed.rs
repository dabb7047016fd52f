//! Runs commands exactly as the documentation has them, so that a mistake in a page fails a test.

use std::{fs, os::unix::fs::symlink};

use e2e::{k8s::Output, pages, root};
use tempfile::TempDir;

use crate::kubernetes::operator::{NS, Story, load::show};

/// The working directory for the commands, with the parts of a clone that they need.
pub fn desk() -> TempDir {
    let desk = tempfile::tempdir().unwrap();
    symlink(root().join("charts"), desk.path().join("charts")).unwrap();
    desk
}

impl Story {
    /// Runs the command of a page that contains `words`, which must succeed. Returns its output. `own` lists the
    /// placeholders that users replace, each with its replacement.
    pub fn typed(&self, page: &str, words: &str, own: &[(&str, &str)]) -> String {
        let output = self.try_typed(page, words, own);
        assert!(
            output.ok,
            "{page}: {words}: {}{}",
            output.stdout, output.stderr
        );
        output.stdout
    }

    /// The same for a command that may fail.
    pub fn try_typed(&self, page: &str, words: &str, own: &[(&str, &str)]) -> Output {
        let command = with_own(&pages::command(page, words), own);
        let users = if command.starts_with("etcdctl") && !command.contains("--endpoints") {
            self.environment()
        } else {
            String::new()
        };
        let desk = self.desk.path().display();
        // Stop the command's background process when the command ends.
        let script =
            format!("cd {desk}; {users}\n{command}\nended=$?; kill $! 2> /dev/null; exit $ended");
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
        show(&secret, &files);
        format!(
            "export ETCDCTL_ENDPOINTS=https://{service} ETCDCTL_CACERT=etcd/ca.crt \
             ETCDCTL_CERT=etcd/tls.crt ETCDCTL_KEY=etcd/tls.key"
        )
    }
}

/// Replaces all placeholders in one pass, because a replacement may itself be a placeholder.
fn with_own(command: &str, own: &[(&str, &str)]) -> String {
    let (mut rest, mut result) = (command, String::new());
    for (word, _) in own {
        assert!(command.contains(word), "no {word:?} in: {command}");
    }
    while !rest.is_empty() {
        let found = own.iter().find(|(word, _)| rest.starts_with(word));
        let (put, behind) = match found {
            Some((word, now)) => (*now, &rest[word.len()..]),
            None => rest.split_at(rest.ceil_char_boundary(1)),
        };
        result.push_str(put);
        rest = behind;
    }
    result
}
