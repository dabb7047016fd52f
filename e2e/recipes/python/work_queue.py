from core import Hold, follow, logging_errors, session


def enqueue(client, queue, task_id, payload):
    """Adds a task. Returns False if a task with this ID is queued or completed."""
    t = client.transactions
    task, result = f"queues/{queue}/tasks/{task_id}", f"results/{queue}/{task_id}"
    is_new = [t.create(task) == 0, t.create(result) == 0]
    return client.transaction(is_new, [t.put(task, payload)], [])[0]


def work(client, queue, ttl, handle):
    """Runs tasks, oldest first. `handle(task_id, payload, hold)` returns the result."""
    tasks, claims = f"queues/{queue}/tasks/", f"queues/{queue}/claims/"
    while True:
        with logging_errors(f"queue {queue}"):
            for kvs in follow(client, f"queues/{queue}/"):
                found = {kv.key.decode(): kv for kv in kvs}
                for key, task in found.items():
                    task_id = key.removeprefix(tasks)
                    if key.startswith(tasks) and claims + task_id not in found:
                        run_task(client, queue, task_id, task, ttl, handle)
                        break


def run_task(client, queue, task_id, task, ttl, handle):
    t, claim = client.transactions, f"queues/{queue}/claims/{task_id}"
    with session(client, ttl) as (lease, lost):
        is_free = [t.mod(task.key) == task.mod_revision, t.create(claim) == 0]
        claimed, responses = client.transaction(is_free, [t.put(claim, "", lease)], [])
        if claimed:
            hold = Hold(client, claim, responses[0].response_put.header.revision, lost)
            result = t.put(f"results/{queue}/{task_id}", handle(task_id, task.value, hold))
            # If the claim is lost, this changes nothing, and the task runs again.
            hold.commit(result, t.delete(task.key), t.delete(claim))
