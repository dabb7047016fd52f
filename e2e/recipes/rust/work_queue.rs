//! A work queue that completes each task once.

use std::{collections::HashSet, sync::Arc};

use etcd_client::{Client, Compare, CompareOp, KeyValue, Txn, TxnOp};

use super::core::{Follower, Hold, Result, Session, back_off, created_at, text};

/// Adds a task. Returns false if a task with this ID is queued or completed.
pub async fn enqueue(client: &Client, queue: &str, id: &str, payload: &str) -> Result<bool> {
    let task = format!("queues/{queue}/tasks/{id}");
    let result = format!("results/{queue}/{id}");
    let if_new = Txn::new().when([created_at(&task, 0), created_at(&result, 0)]);
    let add = if_new.and_then([TxnOp::put(task, payload, None)]);
    Ok(client.kv_client().txn(add).await?.succeeded())
}

/// Runs tasks, oldest first. `handle(id, payload, hold)` returns the result.
pub async fn work<F: Future<Output = Result<String>>>(
    client: &Client,
    queue: &str,
    ttl: i64,
    mut handle: impl FnMut(String, Vec<u8>, Arc<Hold>) -> F,
) {
    loop {
        if let Err(error) = run_next_task(client, queue, ttl, &mut handle).await {
            back_off(queue, error).await;
        }
    }
}

async fn wait_for_unclaimed(client: &Client, prefix: &str) -> (String, KeyValue) {
    let mut follower = Follower::new(client, prefix);
    loop {
        let kvs = follower.next().await;
        let keys: HashSet<String> = kvs.iter().map(|kv| text(kv.key())).collect();
        for kv in kvs {
            if let Some(id) = text(kv.key()).strip_prefix(&format!("{prefix}tasks/"))
                && !keys.contains(&format!("{prefix}claims/{id}"))
            {
                return (id.to_owned(), kv);
            }
        }
    }
}

async fn run_next_task<F: Future<Output = Result<String>>>(
    client: &Client,
    queue: &str,
    ttl: i64,
    handle: impl FnOnce(String, Vec<u8>, Arc<Hold>) -> F,
) -> Result<()> {
    let (id, task) = wait_for_unclaimed(client, &format!("queues/{queue}/")).await;
    let key = format!("queues/{queue}/claims/{id}");
    let session = Session::open(client, ttl).await?;
    let is_queued = Compare::mod_revision(task.key(), CompareOp::Equal, task.mod_revision());
    let if_free = Txn::new().when([is_queued, created_at(&key, 0)]);
    let claim = if_free.and_then([TxnOp::put(&*key, "", session.attached())]);
    let claimed = client.kv_client().txn(claim).await?;
    if claimed.succeeded() {
        let token = claimed.header().ok_or("no header")?.revision();
        let hold = Arc::new(Hold {
            session,
            key,
            token,
        });
        let result = handle(id.clone(), task.value().to_vec(), hold.clone()).await?;
        // If the claim is lost, this changes nothing, and the task runs again.
        let complete = [
            TxnOp::put(format!("results/{queue}/{id}"), result, None),
            TxnOp::delete(task.key(), None),
            TxnOp::delete(&*hold.key, None),
        ];
        hold.commit(complete).await?;
    }
    Ok(())
}
