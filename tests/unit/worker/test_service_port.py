"""An agent leads a channel only to its own command's port."""

import os
import socket

import pytest

from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_gpu_worker.agent.port import connect_to_command


async def test_only_a_listener_of_the_commands_user_gets_the_connection():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with await connect_to_command(port, None) as own:
            assert own.getpeername() == listener.getsockname()
        with pytest.raises(KeyquorumError) as another_user:
            await connect_to_command(port, os.geteuid() + 1)
    with pytest.raises(KeyquorumError) as closed:
        await connect_to_command(port, None)
    assert (another_user.value.reason, closed.value.reason) == (Reason.SANDBOX, Reason.UNAVAILABLE)
