//! What a restore tells its user: which moment it has restored, and the commands that start a cluster on it.

use std::{os::unix::ffi::OsStrExt, path::Path};

use archive::plan::format_time;
use contract::backup::Restored;
use inspect::text::shell_word;
use jiff::SignedDuration;
use snapshot::InitialMember;

use super::{now, restore::Output};

/// What a restore has created.
#[derive(Default)]
pub(super) struct Outcome {
    pub restored: Restored,
    /// When the last restored entry was applied, in milliseconds since 1970; 0 if unknown.
    pub time: i64,
    /// The voters of the old cluster, as its base has them.
    pub members: Vec<InitialMember>,
}

impl From<Restored> for Outcome {
    fn from(restored: Restored) -> Self {
        Self {
            restored,
            ..Self::default()
        }
    }
}

fn path_word(path: &Path) -> String {
    shell_word(path.as_os_str().as_bytes())
}

impl Outcome {
    pub fn describe(&self, output: &Output) -> String {
        let Restored {
            revision,
            index,
            history,
            ..
        } = &self.restored;
        let mut text = format!("Restored revision {revision} (index {index})");
        if !history.is_empty() {
            text += &format!(" of history {history}");
        }
        if self.time != 0 {
            let age = SignedDuration::from_secs((now() - self.time).max(0) / 1000);
            text += &format!(
                ", last changed at {} ({age:#} ago),",
                format_time(self.time)
            );
        }
        text + &match output {
            Output::Member {
                initial_cluster,
                target,
                ..
            } => format!(
                " to {path}. Start the member {} with --data-dir={path}{}",
                initial_cluster.name,
                (target.wal_dir.as_ref())
                    .map_or_else(String::new, |wal| format!(" --wal-dir={}", path_word(wal))),
                path = path_word(&target.data_dir)
            ),
            Output::Snapshot { path, members } => {
                let (members, hint) = match members {
                    Some(members) => (members, ""),
                    None => (
                        &self.members,
                        " For other members than these, give --initial-cluster.",
                    ),
                };
                format!(
                    " to the snapshot {}.\nCopy it to each member's machine, and run that member's command there. \
                     Add its --wal-dir if it has one, and --for-etcd if any member runs etcd.{hint}\n{}",
                    path_word(path),
                    self.restore_commands(path, members).join("\n")
                )
            }
        }
    }

    fn restore_commands(&self, snapshot: &Path, members: &[InitialMember]) -> Vec<String> {
        let entries = members.iter().flat_map(|member| {
            (member.peer_urls.iter()).map(|url| format!("{}={url}", member.name))
        });
        let word = |text: &str| shell_word(text.as_bytes());
        let cluster = word(&entries.collect::<Vec<_>>().join(","));
        // Members of two restores must not join, and the ID of a cluster that a standby has replaced would be superseded.
        let token = rand::random::<u32>();
        let command = |member: &InitialMember| {
            format!(
                "  cairn snapshot restore {} --bump-revision {} --mark-compacted --initial-cluster-token restore-{token:08x} \
                 --initial-cluster {cluster} --initial-advertise-peer-urls {} --name {} --data-dir {}",
                path_word(snapshot),
                self.restored.bump_revision,
                word(&member.peer_urls.join(",")),
                word(&member.name),
                word(&format!("{}.restored", member.name.replace('/', "-")))
            )
        };
        members.iter().map(command).collect()
    }
}
