"""An owner's list of items cannot misuse a worker, and installations cannot exhaust its memory together."""

import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from keyquorum_core.datasets.software import SoftwareItem
from keyquorum_core.errors import KeyquorumError, Reason
from keyquorum_core.job.attachments import SOFTWARE, ImageConfig
from keyquorum_core.job.manifest import Subject
from keyquorum_core.job.options import JobOptions
from keyquorum_gpu_worker.jobs.environment.items import fetch_items
from keyquorum_gpu_worker.jobs.environment.software import install
from keyquorum_gpu_worker.sandbox import memory
from keyquorum_gpu_worker.sandbox.scratch import ScratchFolder
from tests.support.fakes.public_sources import public_sources
from tests.support.software import image_config, tar, write

pytestmark = pytest.mark.slow

WHEEL = f"{SOFTWARE}tool-1/py3-none-any.whl"


async def test_an_item_needs_a_subject_and_a_source_that_admin_and_manifest_name(tmp_path):
    with public_sources() as sources:
        for name, allowed, signed, reason in (
            (WHEEL, (), (sources.index,), Reason.UNSUPPORTED),
            (WHEEL, (sources.index,), (), Reason.UNSUPPORTED),
            (f"{SOFTWARE}../other", (sources.index,), (sources.index,), Reason.DIGEST),
        ):
            link = SimpleNamespace(config=SimpleNamespace(public_sources=allowed))
            manifest = SimpleNamespace(subjects=[Subject(WHEEL, "0" * 64)], options=JobOptions(sources=signed))
            items = [SoftwareItem(name, 1, source=sources.index)]
            with pytest.raises(KeyquorumError) as caught:
                await fetch_items(link, "", manifest, items, tmp_path, None, print)
            assert caught.value.reason is reason
        assert (sources.asked, list(tmp_path.iterdir())) == ([], [])


def test_two_installations_stop_before_they_take_the_reserve(tmp_path, monkeypatch):
    """Each would fit alone, and has measured its room before the other began."""
    layer = tar({f"{number}": bytes(4096) for number in range(4000)})
    source, image = write(tmp_path, {"layer-000.000": layer}), ImageConfig.parse(image_config([layer]))
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shared, ThreadPoolExecutor(2) as pool:
        base = Path(shared)
        monkeypatch.setattr(memory, "spare_memory", lambda: (20 << 20) - 4096 * len(list(base.glob("*/work/*"))))
        with ScratchFolder(base, None) as workers, ScratchFolder(base, None) as agents:
            rooms = {folder: memory.free_space(folder) for folder in (workers, agents)}
            assert list(rooms.values()) == [20 << 20] * 2
            installs = [
                pool.submit(install, source, image, folder, room, None, threading.Event(), bytearray())
                for folder, room in rooms.items()
            ]
            errors = [error for running in installs if (error := running.exception())]
            assert {error.reason for error in errors} == {Reason.STORAGE}
            assert len(list(base.glob("*/work/*"))) < 8000
