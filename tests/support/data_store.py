"""Sealed files for the local cluster, and a coordinator whose store is a bucket."""

import io
import os
from contextlib import contextmanager

import keyquorum


def sealed_file(layout, client, key, path, source):
    """Seal a file, or so many random bytes. The data set is named after the sealed file."""
    return keyquorum.seal(
        io.BytesIO(os.urandom(source)) if isinstance(source, int) else source,
        path,
        to=client.key_export(key),
        identity=client.profile.owner.key_file,
        passphrase=layout.owner_passphrase.read_text(),
        name=path.stem,
        classification="research",
    )


@contextmanager
def stored_in(layout, cluster, url):
    """Restart the coordinator with this store, and afterwards with its own again."""
    config = layout.coordinator / "coordinator.toml"
    before = config.read_text()

    def restart(text):
        config.write_text(text)
        cluster.coordinator.stop()
        cluster.start([cluster.coordinator])

    try:
        restart(
            "\n".join([f'store = "{url}"', *(line for line in before.split("\n") if not line.startswith("store "))])
        )
        yield
    finally:
        restart(before)
