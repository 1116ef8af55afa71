"""Owners that an admin adds without the board."""

from dataclasses import replace

from keyquorum_core.crypto.signing import Identity


def fresh(scene):
    return replace(scene.hospital, name="dora", identity=Identity.generate())


def by_hand(scene):
    keys = fresh(scene)
    scene.remove("dora")
    scene.owner_add(keys)
    return keys
