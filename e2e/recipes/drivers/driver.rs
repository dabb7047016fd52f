//! Runs the Rust recipes for the tests. `tests/clients/recipes/driver.rs` describes the protocol.

#[path = "../rust/mod.rs"]
mod recipes;

use std::{collections::HashMap, io::stdin, sync::mpsc};

use etcd_client::{Client, TxnOp};
use parking_lot::Mutex;
use recipes::{
    config::{follow_config, update_config},
    core::{Hold, Result, connect, text},
    election::{campaign, follow_leader},
    lock::lock,
    registry::{discover, register},
    work_queue::{enqueue, work},
};

/// Runs one recipe. It receives the test's commands as lists of words, and reports events on standard output.
struct Actor {
    name: String,
    inbox: Mutex<mpsc::Receiver<Vec<String>>>,
}

impl Actor {
    /// Prints an event for the test, with this actor's name in front.
    fn report(&self, text: &str) {
        println!("{} {text}", self.name);
    }

    /// Waits for the test's next command for this actor.
    fn wait_for_command(&self) -> Vec<String> {
        tokio::task::block_in_place(|| self.inbox.lock().recv().unwrap())
    }

    /// Reports an event, and returns the test's next command.
    fn report_and_wait(&self, text: &str) -> Vec<String> {
        self.report(text);
        self.wait_for_command()
    }

    /// Reports what a recipe currently sees, such as the leader, and waits until the test lets it continue.
    async fn report_observed_state(&self, items: impl IntoIterator<Item = String>) {
        self.report_and_wait(&format!("sees [{}]", Vec::from_iter(items).join(",")));
    }

    /// Keeps a lock or a leadership, and runs the test's commands until `return`. `write KEY VALUE` makes a fenced
    /// write. Any other command waits until the lease is lost.
    async fn run_commands_while_holding(&self, hold: &Hold) -> Result<()> {
        let mut command = self.report_and_wait(&format!("held {}", hold.token));
        while command[0] != "return" {
            if command[0] == "write" {
                let written = hold
                    .commit([TxnOp::put(&*command[1], &*command[2], None)])
                    .await?;
                command = self.report_and_wait(if written { "written" } else { "refused" });
            } else {
                hold.session.lost.cancelled().await;
                command = self.report_and_wait("lost");
            }
        }
        Ok(())
    }

    /// Handles a task of the work queue. The test's next command is the task's result, or `fail`.
    async fn handle_task(&self, id: String, payload: Vec<u8>) -> Result<String> {
        let result = self
            .report_and_wait(&format!("got {id} {}", text(&payload)))
            .remove(0);
        if result == "fail" {
            return Err("the task failed".into());
        }
        Ok(result)
    }

    /// Runs the recipe that the actor's first command names.
    async fn run_recipe(&self, client: &Client) -> Result<()> {
        let words = self.wait_for_command();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words[..] {
            ["lock", name, ttl] => {
                let hold = lock(client, name, ttl.parse()?).await?;
                self.run_commands_while_holding(&hold).await?;
                hold.release().await?;
            }
            ["campaign", name, candidate, ttl] => {
                let ttl = ttl.parse()?;
                let lead = |hold| async move { self.run_commands_while_holding(&hold).await };
                campaign(client, name, candidate, ttl, lead).await;
            }
            ["leader", name] => {
                follow_leader(client, name, |leader| self.report_observed_state(leader)).await
            }
            ["enqueue", name, id, payload] => {
                let added = enqueue(client, name, id, payload).await?;
                self.report(if added { "added" } else { "known" });
            }
            ["work", name, ttl] => {
                let ttl = ttl.parse()?;
                work(client, name, ttl, |id, payload, _| {
                    self.handle_task(id, payload)
                })
                .await;
            }
            ["update", app, name] => {
                // Report the old value. The test replies with the new one.
                let change = |old: Option<String>| {
                    self.report_and_wait(&format!("read [{}]", old.unwrap_or_default()))
                        .remove(0)
                };
                update_config(client, app, name, change).await?;
            }
            ["config", app] => {
                follow_config(client, app, |settings| {
                    let pairs = settings
                        .iter()
                        .map(|(name, value)| format!("{name}={value}"));
                    self.report_observed_state(Vec::from_iter(pairs))
                })
                .await;
            }
            ["register", name, address, ttl] => {
                let client = client.clone();
                let ttl = ttl.parse()?;
                let name = name.to_owned();
                let address = address.to_owned();
                let task =
                    tokio::spawn(async move { register(&client, &name, &address, ttl).await });
                // The address stays registered until the test's next command.
                self.wait_for_command();
                task.abort();
            }
            ["discover", name] => {
                discover(client, name, |addresses| {
                    self.report_observed_state(addresses)
                })
                .await
            }
            _ => panic!("{words:?}"),
        }
        Ok(())
    }
}

/// The driver's main function. The tests pause and kill the driver, so it must be a process of its own: the test
/// program starts itself, and runs only this ignored test.
#[test]
#[ignore = "not a test: the tests of `recipes` start it as a process"]
fn main() {
    let Ok(url) = std::env::var(super::driver::URL_VARIABLE) else {
        return;
    };
    // The test harness has printed "test NAME ... " without a newline. End that line, so that events start on their
    // own.
    println!();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(connect(&[&url])).unwrap();
    let mut inboxes = HashMap::new();
    // Each line of input is `ACTOR COMMAND…`. The first line for an actor starts it.
    for line in stdin().lines() {
        let mut words: Vec<String> = line.unwrap().split(' ').map(str::to_owned).collect();
        let sender = inboxes.entry(words.remove(0)).or_insert_with_key(|name| {
            let (sender, inbox) = mpsc::channel();
            let actor = Actor {
                name: name.clone(),
                inbox: Mutex::new(inbox),
            };
            let client = client.clone();
            runtime.spawn(async move {
                let outcome = actor.run_recipe(&client).await;
                let outcome = outcome.inspect_err(|error| eprintln!("{} {error}", actor.name));
                actor.report(if outcome.is_ok() { "ended" } else { "failed" });
            });
            sender
        });
        sender.send(words).unwrap();
    }
    // Standard input has closed. Exit at once, because actors may still be blocked.
    std::process::exit(0);
}
