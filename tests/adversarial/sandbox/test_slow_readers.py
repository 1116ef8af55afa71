"""Promise: a slow reader of the agent's log gets all output of a service."""

import os
import subprocess
import sys
import time

import pytest

from tests.support.jobs.bench import SERVICE, with_namespaces

pytestmark = pytest.mark.slow


@with_namespaces
def test_a_log_that_does_not_block_loses_no_output():
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    command = [sys.executable, "-c", SERVICE, "head -c 1000000 /dev/zero"]
    with subprocess.Popen(command, stdout=writer), open(reader, "rb") as log:
        os.close(writer)
        log.peek()
        time.sleep(0.5)
        size = len(log.read())
    assert size == 1_000_000
