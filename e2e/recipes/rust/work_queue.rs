//! A work queue that completes each task once.

use std::{collections::HashSet, sync::Arc};

use etcd_client::{Client, Compare, CompareOp, KeyValue, Txn, TxnOp};

use super::core::{Hold, PrefixView, Result, Session, back_off, has_create_revision, text};

/// Adds a task. Returns false if a task with this ID is queued or completed.
pub async fn enqueue(client: &Client, queue: &str, id: &str, payload: &str) -> Result<bool> {
    let task_key = format!("queues/{queue}/tasks/{id}");
    let result_key = format!("results/{queue}/{id}");
    // The creation revision 0 means that the key does not exist.
    let if_new = Txn::new().when([
        has_create_revision(&task_key, 0),
        has_create_revision(&result_key, 0),
    ]);
    let add = if_new.and_then([TxnOp::put(task_key, payload, None)]);
    Ok(client.kv_client().txn(add).await?.succeeded())
}

/// Runs tasks, oldest first. `run_task(id, payload, hold)` returns the result. `hold` is this worker's claim on the
/// task, which expires `ttl` seconds after the worker dies.
pub async fn work<F: Future<Output = Result<String>>>(
    client: &Client,
    queue: &str,
    ttl: i64,
    mut run_task: impl FnMut(String, Vec<u8>, Arc<Hold>) -> F,
) {
    loop {
        if let Err(error) = run_next_task(client, queue, ttl, &mut run_task).await {
            back_off(queue, error).await;
        }
    }
}

/// Waits for a task that no worker has claimed, and returns the ID and key-value of the oldest one.
async fn wait_for_unclaimed(client: &Client, prefix: &str) -> (String, KeyValue) {
    let mut view = PrefixView::new(client, prefix);
    loop {
        let kvs = view.next().await;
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

/// Claims the oldest free task, runs it, and stores its result. Does nothing if another worker claims it first.
async fn run_next_task<F: Future<Output = Result<String>>>(
    client: &Client,
    queue: &str,
    ttl: i64,
    run_task: impl FnOnce(String, Vec<u8>, Arc<Hold>) -> F,
) -> Result<()> {
    let (id, task) = wait_for_unclaimed(client, &format!("queues/{queue}/")).await;
    let claim_key = format!("queues/{queue}/claims/{id}");
    let session = Session::open(client, ttl).await?;
    // Claim the task only if it is still queued and has no claim. The claim ends with this worker's lease.
    let is_queued = Compare::mod_revision(task.key(), CompareOp::Equal, task.mod_revision());
    let if_free = Txn::new().when([is_queued, has_create_revision(&claim_key, 0)]);
    let claim = if_free.and_then([TxnOp::put(&*claim_key, "", session.put_options())]);
    let claimed = client.kv_client().txn(claim).await?;
    if claimed.succeeded() {
        let token = claimed.header().ok_or("no header")?.revision();
        let hold = Arc::new(Hold {
            session,
            key: claim_key,
            token,
        });
        let result = run_task(id.clone(), task.value().to_vec(), hold.clone()).await?;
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
