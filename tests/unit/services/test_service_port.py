"""An agent leads a channel only to its own command's port."""

import os
import socket

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_gpu_worker.services.port import CommandPort


async def test_only_a_listener_of_the_commands_user_gets_the_connection():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with await CommandPort(port, None).connect() as own:
            assert own.getpeername() == listener.getsockname()
        with pytest.raises(KeyquorumError) as another_user:
            await CommandPort(port, os.geteuid() + 1).connect()
    with pytest.raises(KeyquorumError) as closed:
        await CommandPort(port, None).connect()
    assert (another_user.value.reason, closed.value.reason) == (Reason.SANDBOX, Reason.UNAVAILABLE)
