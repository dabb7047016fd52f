"""An agent that shares work with others. Start three: if one dies, the others finish its job.

A job is a key below tasks/ with a number. Its result is the key with the same name below results/.
The agent exits when each job has a result.

Usage: agent.py NAME SECONDS_PER_JOB URL

The variable CAIRN_MCP_SECRET must have the secret of the server.
"""

import asyncio
import sys

from recipes import Cairn, Refused, connect, fence

TTL_SECONDS = 3


async def keep(cairn, claim):
    """Renews a claim. Returns when it is lost."""
    try:
        while True:
            await asyncio.sleep(TTL_SECONDS / 3)
            await cairn.renew(handle=claim["handle"])
    except Refused as refused:
        if refused.code != "lost":
            raise


async def solve(cairn, claim, job, number, seconds):
    # Another agent may have finished the job between the list and the claim.
    if (await cairn.read(key=f"results/{job}"))["found"]:
        return
    print("working on", job, flush=True)
    await asyncio.sleep(seconds)
    # The fence refuses this write if the claim has expired meanwhile.
    result = f"{number * number} by {claim['holder']}"
    await cairn.write(key=f"results/{job}", value=result, if_revision=0, fence=fence(claim))


async def attempt(cairn, name, job, number, seconds):
    """Does a job, unless another agent has it."""
    try:
        claim = await cairn.claim(name=f"tasks/{job}", holder=name, ttl_seconds=TTL_SECONDS)
        tasks = [asyncio.create_task(work) for work in (solve(cairn, claim, job, number, seconds), keep(cairn, claim))]
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await cairn.release(handle=claim["handle"])
        for task in done:
            task.result()
    except Refused as refused:
        if refused.code not in ("held", "fenced"):
            raise


async def main(name, seconds, *target):
    async with connect(target) as client:
        cairn = Cairn(client)
        while True:
            # Claims first: a job that ends between the lists then has its result, or ends the wait.
            claims, revision = await cairn.list_all(space="claims", prefix="tasks/")
            tasks, _ = await cairn.list_all(prefix="tasks/")
            results, _ = await cairn.list_all(prefix="results/")
            jobs = [key.removeprefix("tasks/") for key in tasks]
            unfinished = [job for job in jobs if f"results/{job}" not in results]
            free = [job for job in unfinished if f"tasks/{job}" not in claims]
            if not unfinished:
                return
            if free:
                await attempt(cairn, name, free[0], int(tasks[f"tasks/{free[0]}"]["value"]), float(seconds))
                continue
            # The others have all remaining jobs. A claim ends when its job is done, or its agent has died.
            try:
                await cairn.wait(space="claims", prefix="tasks/", after_revision=revision)
            except Refused as refused:
                if refused.code != "resync":
                    raise


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
