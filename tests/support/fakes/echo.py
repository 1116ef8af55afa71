"""An application for the gateway's HTTP server."""

import asyncio

from keyquorum.addons.gateway.http import GatewayResponse


class Echo:
    """Admits requests with a header ``Token``. It answers with their body, as soon as ``go`` is set."""

    def __init__(self):
        self.go = asyncio.Event()
        self.go.set()
        self.heads = []

    def admit(self, head):
        return None if b"token" in head.headers else GatewayResponse(403, b"no token")

    async def answer(self, head, body):
        self.heads.append((head.method, head.target))
        await self.go.wait()
        return GatewayResponse(200, body)

    def refuse(self, head, status, error):
        return GatewayResponse(status, str(error).encode())
