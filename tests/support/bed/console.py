"""The console's user and a browser's requests, for tests that call the console's pages without its server."""

from contextlib import asynccontextmanager
from urllib.parse import urlencode

from starlette.requests import Request

from keyquorum.addons.console.caller import ConsoleUser
from tests.support.bed.cluster import connect
from tests.support.custodian import PASSPHRASE


@asynccontextmanager
async def console_user(scene):
    """The user of the profile that :func:`connect` writes."""
    user = ConsoleUser(connect(scene).profile.path, PASSPHRASE)
    try:
        yield user
    finally:
        await user.close()


def browser_request(method="GET", query=(), **path_params):
    scope = {"method": method, "query_string": urlencode(query).encode(), "path_params": path_params}
    return Request({"type": "http", "headers": [], **scope})
