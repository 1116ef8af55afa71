"""The variant of :func:`tests.support.client_world.the_world` whose roster sets no minimum cluster version."""

from dataclasses import replace

from keyquorum_core.operators.roster import sign_roster
from tests.support.client_world import World, the_world


def older_world() -> World:
    """A fake coordinator can serve its status and data keys, but not its jobs."""
    world = the_world().honest()
    world.roster = replace(world.roster, oldest_release="")
    world.roster_envelope = sign_roster(world.roster, [world.operator])
    world.certificates = {"demo": world.certify(world.plan("demo"))}
    return world
