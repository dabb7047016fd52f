"""Runs the Python recipes for the tests. `tests/recipes/driver.rs` describes the protocol."""

import collections
import os
import queue
import sys
import threading

from config import follow_config, update_config
from core import connect
from election import campaign, follow_leader
from lock import lock
from registry import discover, register
from work_queue import enqueue, work

host, port = sys.argv[1].removeprefix("http://").split(":")
client = connect(host, int(port))


def act(actor, inbox):
    def say(text):
        os.write(1, f"{actor} {text}\n".encode())

    def ask(text):
        say(text)
        return inbox.get()

    def serve(hold):
        order = ask(f"held {hold.token}")
        while order[0] != "return":
            if order[0] == "write":
                written = hold.commit(client.transactions.put(*order[1:]))
                order = ask("written" if written else "refused")
            else:
                hold.lost.wait()
                order = ask("lost")

    def handle(task_id, payload, _hold):
        [result] = ask(f"got {task_id} {payload.decode()}")
        if result == "fail":
            raise RuntimeError("the task failed")
        return result

    try:
        match inbox.get():
            case ["lock", name, ttl]:
                with lock(client, name, int(ttl)) as hold:
                    serve(hold)
            case ["campaign", name, candidate, ttl]:
                campaign(client, name, candidate, int(ttl), serve)
            case ["leader", name]:
                for leader in follow_leader(client, name):
                    ask(f"sees [{leader or ''}]")
            case ["enqueue", name, task_id, payload]:
                say("added" if enqueue(client, name, task_id, payload) else "known")
            case ["work", name, ttl]:
                work(client, name, int(ttl), handle)
            case ["update", app, name]:
                update_config(client, app, name, lambda old: ask(f"read [{old or ''}]")[0])
            case ["config", app]:
                for settings in follow_config(client, app):
                    ask(f"sees [{','.join(f'{k}={v}' for k, v in sorted(settings.items()))}]")
            case ["register", name, address, ttl]:
                stop = threading.Event()
                threading.Thread(target=lambda: (inbox.get(), stop.set())).start()
                register(client, name, address, int(ttl), stop)
            case ["discover", name]:
                for addresses in discover(client, name):
                    ask(f"sees [{','.join(addresses)}]")
        say("ended")
    except Exception as error:
        print(actor, repr(error), file=sys.stderr)
        say("failed")


inboxes = collections.defaultdict(queue.Queue)
for line in sys.stdin:
    actor, *words = line.split()
    if actor not in inboxes:
        threading.Thread(target=act, args=(actor, inboxes[actor])).start()
    inboxes[actor].put(words)
os._exit(0)
