//! `cairn snapshot restore`.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{anyhow, ensure};
use config::Config;
use process::command::{BAD_ARGUMENTS, CommandError, SIGNALED, wait_for_signal};
use snapshot::{InitialCluster, InitialMember, Revisions, Snapshot, Target};
use tokio::{select, task::spawn_blocking};

use super::grammar::SnapshotRestore;

/// Creates the data directory of a member from `file`.
pub(super) async fn restore(file: &Path, settings: SnapshotRestore) -> Result<(), CommandError> {
    let SnapshotRestore {
        member,
        skip_hash_check,
        bump_revision: bump,
        mark_compacted,
        is_for_etcd,
    } = settings;
    if (bump > 0) != mark_compacted {
        // The message begins with etcdutl's text, which misnames the flag `--bump-revision`.
        let problem = "--mark-compacted required if --revision-bump > 0: give --bump-revision and \
                       --mark-compacted together or neither";
        return Err(CommandError::new(BAD_ARGUMENTS, problem));
    }

    let initial_cluster = initial_members(&member).await?;
    let target = Target {
        data_dir: member.data_dir.clone(),
        wal_dir: member.wal_dir.clone(),
    };
    target.check()?;

    let path = file.to_owned();
    let stop = Arc::new(AtomicBool::new(false));
    let stop_for_thread = Arc::clone(&stop);
    let revisions = Revisions {
        bump,
        mark_compacted,
    };
    let name = initial_cluster.name.clone();
    let data_dir = target.data_dir.clone();
    let mut restoring = spawn_blocking(move || -> anyhow::Result<_> {
        let snapshot = open(&path, &target.data_dir, skip_hash_check)?.until(stop_for_thread);
        let check = || {
            if skip_hash_check {
                snapshot.check_pages()
            } else {
                snapshot.verify()
            }
        };
        Ok(if is_for_etcd {
            check()?;
            snapshot::restore_for_etcd(&snapshot, &initial_cluster, &revisions, &target)?
        } else {
            datadir::restore_snapshot(&snapshot, check, &initial_cluster, &revisions, &target)?
        })
    });

    let restored = select! {
        result = &mut restoring => result??,
        interrupt = wait_for_signal() => {
            interrupt?;
            // Stop the restore thread and wait for it: it removes its partial output, unless it has just finished.
            stop.store(true, Ordering::Relaxed);
            let interrupted = |_| CommandError::new(SIGNALED, "interrupted; nothing was restored");
            restoring.await?.map_err(interrupted)?
        }
    };

    println!(
        "Restored revision {} to {} for member {name:?} ({:x}) of the new cluster {:x}",
        restored.revision,
        data_dir.display(),
        restored.member_id,
        restored.cluster_id
    );
    if !is_for_etcd {
        println!("Only Cairn starts on it. If any member runs etcd, restore all with --for-etcd");
    }
    Ok(())
}

/// The members of the new cluster, validated as in a server's bootstrap.
async fn initial_members(member: &Config) -> anyhow::Result<InitialCluster> {
    const ADVICE: &str =
        "give --name and --initial-advertise-peer-urls as --initial-cluster has them";
    let with_advice = |error: config::Error| anyhow!("{error}: {ADVICE}");
    let listed_urls = member.listed().map_err(with_advice)?;
    if let Err(error) = member.check_bootstrap() {
        // The advertised peer URLs may differ from those in `--initial-cluster` only in spelling. As in etcd, they are
        // accepted if both resolve to the same addresses.
        let listed_addresses = discovery::resolve_urls(listed_urls.iter()).await;
        let advertised_addresses = discovery::resolve_urls(member.advertise_peer.iter()).await;
        ensure!(
            listed_addresses.is_some() && listed_addresses == advertised_addresses,
            with_advice(error)
        );
    }
    let members = member
        .initial_cluster
        .iter()
        .map(|(name, urls)| InitialMember {
            name: name.clone(),
            peer_urls: urls.iter().cloned().collect(),
        });
    Ok(InitialCluster {
        name: member.name.clone(),
        members: members.collect(),
        token: member.cluster_token.clone(),
    })
}

/// Opens a snapshot. It must have a checksum, except with `skip_hash_check`.
fn open(path: &Path, data_dir: &Path, skip_hash_check: bool) -> anyhow::Result<Snapshot> {
    // The folder for temporary files is often small, and read-only in a container.
    let scratch = data_dir
        .ancestors()
        .find(|folder| folder.is_dir())
        .unwrap_or(Path::new("."));
    let snapshot = Snapshot::open_with_scratch(path, scratch)?;
    ensure!(
        skip_hash_check || snapshot.has_sum()?,
        "snapshot missing hash but --skip-hash-check=false: {} was cut off, or is a copy of a \
         member's database. Give --skip-hash-check if it is a copy",
        path.display()
    );
    Ok(snapshot)
}
