"""The five recipes of docs/applications/mcp.md, with the official MCP client.

Usage: recipes.py URL, or recipes.py cairn mcp [FLAG...]

With a URL, the variable CAIRN_MCP_SECRET must have the secret of the server.
"""

import asyncio
import json
import os
import sys
import uuid
from contextlib import asynccontextmanager

import httpx2
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client


class Refused(Exception):
    """The error of a tool."""

    def __init__(self, error):
        super().__init__(error)
        self.code = error["error"]


class Cairn:
    """Calls tools as methods, and repeats a call while the store is unavailable."""

    CHANGES = {"claim", "hand_over", "release", "write", "delete", "register"}

    def __init__(self, client):
        self.client = client

    def __getattr__(self, tool):
        async def call(**arguments):
            if tool in self.CHANGES:
                arguments["idempotency_key"] = str(uuid.uuid4())
            while True:
                result = await self.client.call_tool(tool, arguments)
                if not result.is_error:
                    return result.structured_content
                error = json.loads(result.content[0].text)
                if error["error"] not in ("unavailable", "busy"):
                    raise Refused(error)
                await asyncio.sleep(error["retry_after_ms"] / 1000)

        return call

    async def list_all(self, **arguments):
        """Returns the entries of all pages by key, and their revision."""
        entries = {}
        while True:
            page = await self.list(**arguments)
            entries.update((entry["key"], entry) for entry in page["entries"])
            if "next_cursor" not in page:
                return entries, page["store_revision"]
            arguments["cursor"] = page["next_cursor"]


def fence(claim):
    return {"name": claim["name"], "token": claim["token"]}


async def refusal(call):
    """The code of the error that a call must fail with."""
    try:
        answer = await call
    except Refused as refused:
        return refused.code
    raise AssertionError(f"not refused: {answer}")


async def leader(cairn):
    a = await cairn.claim(name="leader", holder="a", ttl_seconds=600)
    campaign = asyncio.create_task(cairn.claim(name="leader", holder="b", ttl_seconds=600, wait_seconds=100))
    await cairn.renew(handle=a["handle"])
    seen = await cairn.read(space="claims", key="leader")
    print("leader:", seen["value"])
    await cairn.release(handle=a["handle"])
    b = await campaign
    c = await cairn.hand_over(handle=b["handle"], to="c")
    assert a["token"] < b["token"] < c["token"]
    leaders, after = [], seen["store_revision"]
    while len(leaders) < 3:
        answer = await cairn.wait(space="claims", key="leader", after_revision=after)
        leaders += [change.get("value", "none") for change in answer["changes"]]
        after = answer["store_revision"]
    print("leader: then", *leaders)


async def lock(cairn):
    paused = await cairn.claim(name="lock", holder="a", ttl_seconds=2)
    current = await cairn.claim(name="lock", holder="b", ttl_seconds=600, wait_seconds=100)
    late = cairn.write(key="balance", value="1", if_revision=0, fence=fence(paused))
    print("lock: the paused holder is", await refusal(late))
    await cairn.write(key="balance", value="2", if_revision=0, fence=fence(current))
    await cairn.release(handle=current["handle"])
    print("lock: the balance is", (await cairn.read(key="balance"))["value"])


async def queue(cairn):
    for n in range(6):
        await cairn.write(key=f"jobs/{n}", value="todo", if_revision=0)

    async def work(worker):
        done = 0
        for key, job in (await cairn.list_all(prefix="jobs/", limit=4))[0].items():
            if job["value"] != "todo":
                continue
            claim = None
            try:
                claim = await cairn.claim(name=key, holder=worker, ttl_seconds=600)
                await cairn.write(key=key, value="done", if_revision=job["revision"], fence=fence(claim))
                done += 1
            except Refused as refused:
                assert refused.code in ("held", "conflict"), refused
            if claim:
                await cairn.release(handle=claim["handle"])
        return done

    print("queue: jobs done:", sum(await asyncio.gather(work("a"), work("b"))))


async def configuration(cairn):
    first = await cairn.write(key="config/level", value="info", if_revision=0)
    settings, after = await cairn.list_all(prefix="config/")
    await cairn.write(key="config/level", value="debug", if_revision=first["revision"])
    stale = cairn.write(key="config/level", value="warn", if_revision=first["revision"])
    print("configuration: a stale write is a", await refusal(stale))
    for change in (await cairn.wait(prefix="config/", after_revision=after))["changes"]:
        print("configuration:", settings[change["key"]]["value"], "became", change["value"])


async def registry(cairn):
    a = await cairn.register(service="search", address="a:80", metadata={"zone": "1"}, ttl_seconds=600)
    await cairn.register(service="search", address="b:80", ttl_seconds=600)
    found = await cairn.find(service="search")
    print("registry:", *(instance["address"] for instance in found["instances"]))
    await cairn.release(handle=a["handle"])
    answer = await cairn.wait(space="services", prefix="search/", after_revision=found["store_revision"])
    print("registry: gone:", *(change["key"] for change in answer["changes"] if change["deleted"]))


@asynccontextmanager
async def connect(target):
    """A client for a URL, or for a command with its arguments."""
    if not target[0].startswith("http"):
        async with Client(StdioServerParameters(command=target[0], args=target[1:])) as client:
            yield client
        return
    headers = {"Authorization": f"Bearer {os.environ['CAIRN_MCP_SECRET']}"}
    async with (
        # A call can wait for 300 seconds.
        httpx2.AsyncClient(headers=headers, timeout=330) as http,
        Client(streamable_http_client(target[0], http_client=http)) as client,
    ):
        yield client


async def main():
    async with connect(sys.argv[1:]) as client:
        for recipe in (leader, lock, queue, configuration, registry):
            await recipe(Cairn(client))


if __name__ == "__main__":
    asyncio.run(main())
