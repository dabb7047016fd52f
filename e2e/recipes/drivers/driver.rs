//! Runs the Rust recipes for the tests. `tests/recipes/driver.rs` describes the protocol.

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

struct Actor {
    name: String,
    inbox: Mutex<mpsc::Receiver<Vec<String>>>,
}

impl Actor {
    fn say(&self, text: &str) {
        println!("{} {text}", self.name);
    }

    fn receive(&self) -> Vec<String> {
        tokio::task::block_in_place(|| self.inbox.lock().recv().unwrap())
    }

    fn ask(&self, text: &str) -> Vec<String> {
        self.say(text);
        self.receive()
    }

    async fn see(&self, items: impl IntoIterator<Item = String>) {
        self.ask(&format!("sees [{}]", Vec::from_iter(items).join(",")));
    }

    async fn serve(&self, hold: &Hold) -> Result<()> {
        let mut order = self.ask(&format!("held {}", hold.token));
        while order[0] != "return" {
            if order[0] == "write" {
                let written = hold
                    .commit([TxnOp::put(&*order[1], &*order[2], None)])
                    .await?;
                order = self.ask(if written { "written" } else { "refused" });
            } else {
                hold.session.lost.cancelled().await;
                order = self.ask("lost");
            }
        }
        Ok(())
    }

    async fn handle(&self, id: String, payload: Vec<u8>) -> Result<String> {
        let result = self.ask(&format!("got {id} {}", text(&payload))).remove(0);
        if result == "fail" {
            return Err("the task failed".into());
        }
        Ok(result)
    }

    async fn act(&self, client: &Client) -> Result<()> {
        let words = self.receive();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words[..] {
            ["lock", name, ttl] => {
                let hold = lock(client, name, ttl.parse()?).await?;
                self.serve(&hold).await?;
                hold.release().await?;
            }
            ["campaign", name, candidate, ttl] => {
                let ttl = ttl.parse()?;
                let lead = |hold| async move { self.serve(&hold).await };
                campaign(client, name, candidate, ttl, lead).await;
            }
            ["leader", name] => follow_leader(client, name, |leader| self.see(leader)).await,
            ["enqueue", name, id, payload] => {
                let added = enqueue(client, name, id, payload).await?;
                self.say(if added { "added" } else { "known" });
            }
            ["work", name, ttl] => {
                let ttl = ttl.parse()?;
                work(client, name, ttl, |id, payload, _| self.handle(id, payload)).await;
            }
            ["update", app, name] => {
                let change = |old: Option<String>| {
                    self.ask(&format!("read [{}]", old.unwrap_or_default()))
                        .remove(0)
                };
                update_config(client, app, name, change).await?;
            }
            ["config", app] => {
                follow_config(client, app, |settings| {
                    let pairs = settings
                        .iter()
                        .map(|(name, value)| format!("{name}={value}"));
                    self.see(Vec::from_iter(pairs))
                })
                .await;
            }
            ["register", name, address, ttl] => {
                let (client, ttl) = (client.clone(), ttl.parse()?);
                let (name, address) = (name.to_owned(), address.to_owned());
                let task =
                    tokio::spawn(async move { register(&client, &name, &address, ttl).await });
                self.receive();
                task.abort();
            }
            ["discover", name] => discover(client, name, |addresses| self.see(addresses)).await,
            _ => panic!("{words:?}"),
        }
        Ok(())
    }
}

/// A test can pause or kill only a process, so the test program starts itself with this test.
#[test]
#[ignore = "not a test: the tests of `recipes` start it as a process"]
fn main() {
    let Ok(url) = std::env::var(super::driver::URL_VARIABLE) else {
        return;
    };
    // Ends the line that the test harness has begun.
    println!();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(connect(&[&url])).unwrap();
    let mut inboxes = HashMap::new();
    for line in stdin().lines() {
        let mut words: Vec<String> = line.unwrap().split(' ').map(str::to_owned).collect();
        let inbox = inboxes.entry(words.remove(0)).or_insert_with_key(|name| {
            let (sender, inbox) = mpsc::channel();
            let actor = Actor {
                name: name.clone(),
                inbox: Mutex::new(inbox),
            };
            let client = client.clone();
            runtime.spawn(async move {
                let outcome = actor.act(&client).await;
                let outcome = outcome.inspect_err(|error| eprintln!("{} {error}", actor.name));
                actor.say(if outcome.is_ok() { "ended" } else { "failed" });
            });
            sender
        });
        inbox.send(words).unwrap();
    }
    std::process::exit(0);
}
