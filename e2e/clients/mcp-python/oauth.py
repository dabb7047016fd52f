"""Finds the issuer through the server's challenge and metadata, gets a token by client credentials, and claims a name.

Usage: oauth.py URL ISSUER CLIENT_ID CLIENT_SECRET
"""

import asyncio
import sys

import httpx2
from mcp import Client
from mcp.client.auth.extensions.client_credentials import ClientCredentialsOAuthProvider
from mcp.client.streamable_http import streamable_http_client

from recipes import Cairn


class Memory:
    """Keeps the token for this run."""

    tokens = client_info = None

    async def get_tokens(self):
        return self.tokens

    async def set_tokens(self, tokens):
        self.tokens = tokens

    async def get_client_info(self):
        return self.client_info

    async def set_client_info(self, client_info):
        self.client_info = client_info


async def main(url, issuer, client_id, client_secret):
    auth = ClientCredentialsOAuthProvider(url, Memory(), client_id, client_secret, issuer=issuer)
    async with (
        httpx2.AsyncClient(auth=auth, timeout=60) as http,
        Client(streamable_http_client(url, http_client=http)) as client,
    ):
        cairn = Cairn(client)
        await cairn.claim(name="leader", holder=client_id)
        print("the leader is", (await cairn.read(key="leader", space="claims"))["value"])


asyncio.run(main(*sys.argv[1:]))
