//! Runs a population on Cairn and on etcd, and finds the processes that only etcd has served.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    Population, Role,
    member::Member,
    process::{Plan, Process},
};
use crate::Kind;

/// A process that has waited this long is not served.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// A wait differs if it is this many times the longest one of its role with etcd, and longer than a hiccup of the machine.
const SLOWER_FACTOR: u32 = 10;
const HICCUP: Duration = Duration::from_secs(3);
/// How many processes connect at the same time, at first.
const JOINING: usize = 100;

/// The longest wait of a process, or why it was not served.
type Outcome = Result<Duration, String>;

/// What happened to a population on one store.
pub struct Run {
    /// In the order of the processes.
    outcomes: Vec<(Role, Outcome)>,
    /// `None` if the member has died.
    pub peak_mib: Option<f64>,
}

impl Run {
    /// The number of processes that were served.
    pub fn served(&self) -> usize {
        self.outcomes
            .iter()
            .filter(|(_, outcome)| outcome.is_ok())
            .count()
    }

    /// For each role, how many of its processes are worse off than in the other run, and an example.
    pub fn worse_than(&self, other: &Self) -> BTreeMap<Role, (usize, String)> {
        let mut longest = BTreeMap::new();
        for (role, outcome) in &other.outcomes {
            let wait = longest.entry(*role).or_default();
            *wait = outcome.clone().unwrap_or_default().max(*wait);
        }
        let mut worse = BTreeMap::new();
        for ((role, own), (_, theirs)) in self.outcomes.iter().zip(&other.outcomes) {
            let example = match own {
                _ if theirs.is_err() => continue,
                Ok(wait) if *wait <= HICCUP.max(SLOWER_FACTOR * longest[role]) => continue,
                Ok(wait) => format!("waited {wait:.1?}, against {:.1?}", longest[role]),
                Err(error) => error.clone(),
            };
            worse.entry(*role).or_insert((0, example)).0 += 1;
        }
        worse
    }
}

/// A process with its longest wait so far, or why it has given up.
type Life = Result<(Process, Duration), String>;

async fn timed(waited: Duration, step: impl Future<Output = anyhow::Result<Process>>) -> Life {
    let began = Instant::now();
    match timeout(STEP_TIMEOUT, step).await {
        Ok(Ok(process)) => Ok((process, waited.max(began.elapsed()))),
        Ok(Err(error)) => Err(format!("{error:#}")),
        Err(_) => Err(format!("no answer within {STEP_TIMEOUT:?}")),
    }
}

async fn all_at_once(
    steps: impl Iterator<Item = impl Future<Output = Life> + Send + 'static>,
) -> Vec<Life> {
    let tasks = join_all(steps.map(tokio::spawn)).await;
    tasks.into_iter().map(Result::unwrap).collect()
}

async fn join(plans: &[Plan], before: Vec<Outcome>, at_a_time: usize) -> Vec<Life> {
    let turns = Arc::new(Semaphore::new(at_a_time));
    // With a member that has stopped answering, each turn would take the whole timeout.
    let last_joined = Arc::new(Mutex::new(Instant::now()));
    let steps = plans.iter().cloned().zip(before).map(|(plan, waited)| {
        let (turns, last_joined) = (Arc::clone(&turns), Arc::clone(&last_joined));
        async move {
            let _turn = turns.acquire().await;
            if last_joined.lock().elapsed() >= STEP_TIMEOUT / 2 {
                return Err("no process has joined for a long time".to_owned());
            }
            let life = timed(waited?, Process::join(plan)).await;
            life.inspect(|_| *last_joined.lock() = Instant::now())
        }
    });
    all_at_once(steps).await
}

async fn play_round(lives: Vec<Life>, round: u8) -> Vec<Life> {
    all_at_once(lives.into_iter().map(|life| async move {
        let (mut process, waited) = life?;
        timed(
            waited,
            async move { process.act(round).await.map(|()| process) },
        )
        .await
    }))
    .await
}

fn end(lives: Vec<Life>) -> Vec<Outcome> {
    lives
        .into_iter()
        .map(|life| life.map(|(_, waited)| waited))
        .collect()
}

/// The processes join, and play two rounds. Then the first one deletes the data.
#[tokio::main]
pub async fn run(population: &Population, kind: Kind) -> Run {
    let member = Member::start(population, kind).await;
    let paused_watchers = population.watchers_per_paused_process();
    let plan = |(number, role): (usize, Role)| Plan {
        role,
        endpoint: member.endpoints[number % member.endpoints.len()].clone(),
        address: number % population.addresses,
        token: member
            .tokens
            .get(number % member.tokens.len().max(1))
            .cloned(),
        keys: population.keys,
        paused_watchers,
    };
    let plans: Vec<Plan> = population.processes().enumerate().map(plan).collect();

    let mut lives = join(&plans, vec![Ok(Duration::ZERO); plans.len()], JOINING).await;
    lives = play_round(lives, 1).await;
    if population.reconnects {
        lives = join(&plans, end(lives), plans.len()).await;
    }
    lives = play_round(lives, 2).await;
    let first = match lives.remove(0) {
        Ok((mut process, waited)) => {
            timed(waited, async move {
                process.delete_data().await.map(|()| process)
            })
            .await
        }
        failed => failed,
    };
    lives.insert(0, first);
    Run {
        peak_mib: member.server.peak_mib(),
        outcomes: population.processes().zip(end(lives)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_etcd_has_served_can_differ() {
        let run = |seconds: [Option<u64>; 3]| Run {
            outcomes: (seconds.into_iter())
                .map(|seconds| {
                    (
                        Role::Watch,
                        seconds.map(Duration::from_secs).ok_or(String::new()),
                    )
                })
                .collect(),
            peak_mib: None,
        };
        let etcd = run([Some(1), Some(0), None]);
        let worse = |seconds| {
            run(seconds)
                .worse_than(&etcd)
                .values()
                .map(|(count, _)| count)
                .sum::<usize>()
        };
        assert_eq!(worse([Some(0), Some(10), None]), 0);
        assert_eq!(worse([Some(11), None, Some(30)]), 2);
    }
}
