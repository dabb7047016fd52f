"""Runs each configuration of the MCP page: with its host's SDK if that has one, else with MCP's own client.

Each adds a job to one queue, so the growing count shows that they share a store. No model is called.

Usage: unshare --net hosts.py PAGE
"""

import asyncio
import json
import os
import re
import sys
import tomllib
from pathlib import Path
from typing import Any

import httpx2
from claude_agent_sdk import ClaudeAgentOptions, ClaudeSDKClient
from mcp import ClientSession, StdioServerParameters, stdio_client
from mcp.client.streamable_http import streamable_http_client

PAGE = Path(sys.argv[1]).read_text()
JOB = {"queue": "hosts", "payload": "hello"}
COUNT = {"space": "jobs", "prefix": "hosts/"}


def block(language: str, needle: str) -> str:
    """The code block of the page that has `needle`."""
    blocks: list[str] = re.findall(f"```{language}\n(.*?)```", PAGE, re.DOTALL)
    return next(text for text in blocks if needle in text)


async def add_and_count(client: Any) -> int:
    await client.call_tool("add_job", JOB)
    listed = await client.call_tool("ls", COUNT)
    return int(json.loads(listed.content[0].text)["rows"][0]["keys"])


async def connect_claude(servers: Any) -> str:
    async with ClaudeSDKClient(ClaudeAgentOptions(mcp_servers=servers)) as claude:
        while (status := (await claude.get_mcp_status())["mcpServers"][0])["status"] == "pending":
            await asyncio.sleep(0.2)
    assert any("take_job" in tool["name"] for tool in status.get("tools", [])), status
    return str(status["status"])


async def use_stdio() -> None:
    configurations = {
        "mcpServers": json.loads(block("json", '"mcpServers"')),
        "servers": json.loads(block("json", '"servers"')),
        "mcp_servers": tomllib.loads(block("toml", "mcp_servers")),
    }
    for section, configuration in configurations.items():
        server = configuration[section]["cairn"]
        parameters = StdioServerParameters(command=server["command"], args=server["args"])
        async with stdio_client(parameters) as streams, ClientSession(*streams) as session:
            await session.initialize()
            print(f"{section}: {await add_and_count(session)}")

    names: dict[str, Any] = {}
    exec(block("python", "MCPServerStdio"), names)  # noqa: S102
    async with names["cairn"] as cairn:
        # This SDK abandons a call after five seconds, so the default wait must end before that.
        await cairn.call_tool("wait", {"after_revision": 0, "key": "nothing"})
        print(f"OpenAI: {await add_and_count(cairn)}")

    print(f"Claude: {await connect_claude(configurations['mcpServers']['mcpServers'])}")


async def use_http() -> None:
    script = block("sh", "export CAIRN_MCP_SECRET") + "printenv CAIRN_MCP_SECRET"
    shell = await asyncio.create_subprocess_shell(script, stdout=asyncio.subprocess.PIPE)
    os.environ["CAIRN_MCP_SECRET"] = (await shell.communicate())[0].decode().strip()

    server = tomllib.loads(block("toml", "bearer_token_env_var"))["mcp_servers"]["cairn"]
    headers = {"Authorization": f"Bearer {os.environ[server['bearer_token_env_var']]}"}
    async with (
        httpx2.AsyncClient(headers=headers, timeout=60) as http,
        streamable_http_client(server["url"], http_client=http) as streams,
        ClientSession(*streams) as session,
    ):
        await session.initialize()
        print(f"over HTTP, mcp_servers: {await add_and_count(session)}")

    names: dict[str, Any] = {}
    exec(block("python", "MCPServerStreamableHttp"), names)  # noqa: S102
    async with names["cairn"] as cairn:
        print(f"over HTTP, OpenAI: {await add_and_count(cairn)}")

    print(f"over HTTP, Claude: {await connect_claude(json.loads(block('json', 'Bearer'))['mcpServers'])}")


async def main() -> None:
    await use_stdio()

    # The page's command gets the store that the hosts have started, in place of a cluster.
    command = block("sh", "--listen-addr=127.0.0.1")
    command = re.sub(r"--endpoints=\S+", "--data-dir=~/.local/share/cairn", command)
    server = await asyncio.create_subprocess_shell(f"ip link set lo up && exec {command}", stderr=asyncio.subprocess.PIPE)
    try:
        assert server.stderr
        async for line in server.stderr:
            if b"serving MCP over HTTP" in line:
                break
        await use_http()
    finally:
        server.kill()
        await server.wait()


asyncio.run(main())
