//! `cairn lock` and `elect`, with the keys of etcd's clients: each candidate has `NAME/LEASE`, and the oldest one wins.

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt, process::Stdio, time::Duration};

use anyhow::{Context, anyhow};
use bytes::Bytes;
use futures::TryStreamExt;
use inspect::{CallError, Cluster, Compacted, Span, text::escape};
use process::{command::CommandError, signals::ShutdownSignals};
use proto::etcdserverpb::{
    self as pb,
    kv_client::KvClient,
    lease_client::LeaseClient,
    range_request::{SortOrder, SortTarget},
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, Command},
    select,
    signal::unix,
    time::{sleep, timeout},
};
use tonic::Code;

use super::{
    Result, Session, bad_arguments,
    leases::{RETRY_DELAY, keep_renewing, renew},
};
use crate::inspect::connect_with;

/// The TTL of a candidate's lease, as in etcdctl.
const DEFAULT_TTL_SECONDS: i64 = 60;
/// A program gets SIGTERM this part of the TTL before its lease may end, and SIGKILL at that end.
const KILL_DELAY_DIVISOR: u32 = 10;
const MAX_KILL_DELAY: Duration = Duration::from_secs(2);
const KEY_VARIABLE: &str = "ETCD_LOCK_KEY";
/// A watch at a frozen member is silent, so the keys are also read at this interval.
const READ_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn lock(session: &Session<'_>) -> Result {
    let ttl = Some(session.command.integer("ttl")).filter(|ttl| *ttl > 0);
    compete(
        session,
        Bytes::new(),
        ttl.unwrap_or(DEFAULT_TTL_SECONDS),
        &session.raw_words[1..],
    )
    .await
}

pub(super) async fn elect(session: &Session<'_>) -> Result {
    match (&session.raw_words[..], session.command.is_on("listen")) {
        ([_, proposal], false) => {
            compete(session, proposal.clone(), DEFAULT_TTL_SECONDS, &[]).await
        }
        ([_], true) => {
            let mut signals = ShutdownSignals::listen()?;
            select! {
                result = print_leaders(session) => result,
                () = signals.recv() => Ok(()),
            }
        }
        ([_], false) => bad_arguments("no proposal argument but -l not set"),
        ([_, _], true) => bad_arguments("proposal given but -l is set"),
        _ => session.refuse_arguments(),
    }
}

fn candidates(session: &Session<'_>) -> Span {
    Span::Prefix([&session.raw_words[0][..], b"/"].concat().into())
}

/// A request for the oldest or the newest candidate.
fn first_by_creation(span: &Span, order: SortOrder) -> pb::RangeRequest {
    let (key, range_end) = span.bounds();
    pb::RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: order.into(),
        ..pb::RangeRequest::default()
    }
}

/// Reads, and outlasts an election.
async fn read(cluster: &Cluster, request: pb::RangeRequest) -> anyhow::Result<pb::RangeResponse> {
    loop {
        match cluster.call(request.clone(), rpc!(KvClient, range)).await {
            Err(error)
                if error
                    .downcast_ref()
                    .is_some_and(|CallError(status)| status.code() == Code::Unavailable) =>
            {
                sleep(RETRY_DELAY).await
            }
            result => return result,
        }
    }
}

/// Returns the revision of the first change after this one, or `None` if the watch has failed or was silent.
async fn wait_for_change(cluster: &Cluster, span: &Span, after: i64) -> Option<i64> {
    let change = async {
        cluster
            .follow(span, Some(after))
            .await
            .ok()?
            .try_next()
            .await
            .ok()??
            .into_iter()
            .next()?
            .kv
    };
    let change = timeout(READ_INTERVAL, change).await.ok()?;
    if change.is_none() {
        sleep(RETRY_DELAY).await;
    }
    change.map(|kv| kv.mod_revision)
}

fn revision_of(response: &pb::RangeResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

async fn print_leaders(session: &Session<'_>) -> Result {
    let (cluster, span) = (connect_with(&session.command.client)?, candidates(session));
    let leader = first_by_creation(&span, SortOrder::Ascend);
    // A wrong endpoint should fail, and not look like an election without candidates.
    cluster.call(leader.clone(), rpc!(KvClient, range)).await?;

    let (mut printed, mut revision) = (Vec::new(), None);
    loop {
        let found = match read(
            &cluster,
            pb::RangeRequest {
                revision: revision.unwrap_or(0),
                ..leader.clone()
            },
        )
        .await
        {
            Err(error) if error.is::<Compacted>() && revision.take().is_some() => continue,
            found => pb::RangeResponse {
                count: 0,
                more: false,
                ..found?
            },
        };
        if !found.kvs.is_empty() && found.kvs != printed {
            session.printer.print_range(&found, false)?;
            printed.clone_from(&found.kvs);
        }
        revision = wait_for_change(&cluster, &span, revision.unwrap_or(revision_of(&found))).await;
    }
}

/// The key of one candidate.
struct Candidate<'a> {
    cluster: &'a Cluster,
    key: Bytes,
}

impl Candidate<'_> {
    /// Fails if the key is gone.
    async fn read(&self) -> anyhow::Result<pb::RangeResponse> {
        let own = read(
            self.cluster,
            pb::RangeRequest {
                key: self.key.clone(),
                ..pb::RangeRequest::default()
            },
        )
        .await?;
        anyhow::ensure!(
            !own.kvs.is_empty(),
            "session expired: the key {} is gone",
            escape(&self.key)
        );
        Ok(own)
    }

    /// Joins the queue, and returns its own key when no older one is left.
    async fn win(
        &self,
        queue: &Span,
        value: Bytes,
        lease: i64,
    ) -> anyhow::Result<pb::RangeResponse> {
        // A repeated put keeps its place.
        self.cluster
            .call(
                pb::PutRequest {
                    key: self.key.clone(),
                    value,
                    lease,
                    ..pb::PutRequest::default()
                },
                rpc!(KvClient, put),
            )
            .await?;
        let max_create_revision = self.read().await?.kvs[0].create_revision - 1;
        loop {
            let older = read(
                self.cluster,
                pb::RangeRequest {
                    max_create_revision,
                    ..first_by_creation(queue, SortOrder::Descend)
                },
            )
            .await?;
            let Some(ahead) = older.kvs.first() else {
                return self.read().await;
            };
            wait_for_change(
                self.cluster,
                &Span::Key(ahead.key.clone()),
                revision_of(&older),
            )
            .await;
        }
    }

    /// Fails when another client deletes the key, or revokes its lease.
    async fn watch(&self, mut revision: i64) -> Result {
        loop {
            wait_for_change(self.cluster, &Span::Key(self.key.clone()), revision).await;
            revision = revision_of(&self.read().await?);
        }
    }
}

/// Waits for its turn, and keeps it while `program` runs, or else until a signal.
async fn compete(session: &Session<'_>, value: Bytes, ttl: i64, program: &[Bytes]) -> Result {
    let id = session
        .read(
            pb::LeaseGrantRequest { ttl, id: 0 },
            rpc!(LeaseClient, lease_grant),
        )
        .await?
        .id;
    let (cluster, queue) = (&connect_with(&session.command.client)?, candidates(session));
    let candidate = Candidate {
        cluster,
        key: [queue.name(), format!("{id:x}").as_bytes()].concat().into(),
    };
    let kill_delay =
        MAX_KILL_DELAY.min(Duration::from_secs(ttl.unsigned_abs()) / KILL_DELAY_DIVISOR);
    let renewals = keep_renewing(
        session,
        cluster,
        renew(cluster, id).await?,
        kill_delay,
        |_| Ok(()),
    );

    let mut signals = ShutdownSignals::listen()?;
    let mut child = None;
    let work = async {
        let own = select! {
            won = candidate.win(&queue, value, id) => won?,
            () = signals.recv() => return Err(anyhow!("interrupted while waiting").into()),
        };
        select! {
            result = hold(session, &own, program, &mut child, &mut signals) => result,
            lost = candidate.watch(revision_of(&own)) => lost,
        }
    };
    let result = select! {
        biased;
        ended = renewals => ended.and(Err(anyhow!("session expired").into())),
        result = work => result,
    };

    if let Some(child) = &mut child {
        end_program(child, &candidate.key, kill_delay).await;
    }
    if let Err(error) = cluster
        .call(
            pb::LeaseRevokeRequest { id },
            rpc!(LeaseClient, lease_revoke),
        )
        .await
        && result.is_ok()
        && !error.to_string().contains("lease not found")
    {
        eprintln!("Warning: the next holder may wait for up to {ttl} s: {error}");
    }
    result
}

async fn hold(
    session: &Session<'_>,
    own: &pb::RangeResponse,
    program: &[Bytes],
    child: &mut Option<Child>,
    signals: &mut ShutdownSignals,
) -> Result {
    let [name, arguments @ ..] = program else {
        session.printer.print_range(own, false)?;
        signals.recv().await;
        return Ok(());
    };
    let spawned = Command::new(OsStr::from_bytes(name))
        .args(arguments.iter().map(|argument| OsStr::from_bytes(argument)))
        .env(KEY_VARIABLE, OsStr::from_bytes(&own.kvs[0].key))
        .env("ETCD_LOCK_REV", revision_of(own).to_string())
        .stdin(Stdio::null())
        .spawn();
    let child = child.insert(spawned.with_context(|| format!("could not run {}", escape(name)))?);

    // As in etcdctl, a signal does not free the lock while the program runs. ctrl-C reaches that by itself.
    // SIGHUP is caught only now, so that the program inherits the effect of nohup.
    let _hangups = unix::signal(unix::SignalKind::hangup())?;
    let status = child.wait().await?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(CommandError::new(code as u8, format!("exit status {code}"))),
        None => Err(CommandError::new(u8::MAX, status)),
    }
}

/// Ends a program that still runs, and all that it has started. In a process group of its own, it would lose the terminal.
async fn end_program(child: &mut Child, key: &[u8], kill_delay: Duration) {
    if let Some(id) = child.id() {
        let processes = signal_with_descendants(vec![id as i32], key, Signal::TERM);
        sleep(kill_delay).await;
        signal_with_descendants(processes, key, Signal::KILL);
        let _ = child.kill().await;
    }
}

/// Returns the processes that got the signal.
fn signal_with_descendants(mut processes: Vec<i32>, key: &[u8], signal: Signal) -> Vec<i32> {
    let id_and_parent = |entry: fs::DirEntry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        entry
            .file_name()
            .to_str()?
            .parse()
            .ok()
            .zip(parent.trim().parse().ok())
    };
    let mut others: Vec<(i32, i32)> = fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(id_and_parent)
        .collect();

    // One whose parent has ended still has the variable with this holder's key.
    let variable = [KEY_VARIABLE.as_bytes(), b"=", key].concat();
    let has_variable = |(id, _): &mut (i32, i32)| {
        fs::read(format!("/proc/{id}/environ"))
            .is_ok_and(|all| all.split(|byte| *byte == 0).any(|found| found == variable))
    };
    others.retain(|(id, _)| !processes.contains(id));
    processes.extend(others.extract_if(.., has_variable).map(|(id, _)| id));
    while let Some(position) = others
        .iter()
        .position(|(_, parent)| processes.contains(parent))
    {
        processes.push(others.swap_remove(position).0);
    }
    for pid in processes.iter().filter_map(|id| Pid::from_raw(*id)) {
        let _ = kill_process(pid, signal);
    }
    processes
}
