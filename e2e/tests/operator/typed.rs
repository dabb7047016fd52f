//! Commands as the pages have them, so that a mistake in a page is noticed.

use std::{fs, os::unix::fs::symlink};

use e2e::{k8s::Output, pages, root};
use tempfile::TempDir;

use crate::operator::{NS, Story, load::show};

/// The folder in which they are typed: what a clone has of use there.
pub fn desk() -> TempDir {
    let desk = tempfile::tempdir().unwrap();
    symlink(root().join("charts"), desk.path().join("charts")).unwrap();
    desk
}

impl Story {
    /// Runs the command of a page that has these words in it, which must succeed; gives what it printed. `own`
    /// are words and values in whose place people put their own, each with what stands there now.
    pub fn typed(&self, page: &str, words: &str, own: &[(&str, &str)]) -> String {
        let said = self.try_typed(page, words, own);
        assert!(said.ok, "{page}: {words}: {}{}", said.stdout, said.stderr);
        said.stdout
    }

    /// The same with one that may fail.
    pub fn try_typed(&self, page: &str, words: &str, own: &[(&str, &str)]) -> Output {
        let command = with_own(&pages::command(page, words), own);
        let users = if command.starts_with("etcdctl") && !command.contains("--endpoints") {
            self.environment()
        } else {
            String::new()
        };
        let desk = self.desk.path().display();
        // What the command has started beside itself ends with it.
        let script =
            format!("cd {desk}; {users}\n{command}\nended=$?; kill $! 2> /dev/null; exit $ended");
        self.k8s.script(&script).unwrap()
    }

    /// By which etcdctl finds the cluster `db`, as the pages give it to applications.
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

/// All at once: what is put in may be a word that stands for something else.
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
