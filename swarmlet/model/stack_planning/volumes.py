"""Finds the volumes that pass from one service to another, as in a rename."""

from collections.abc import Iterator, Mapping

from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.running import Claim
from swarmlet.model.volumes import writers


def volume_claims(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]
) -> Iterator[Claim]:
    """The services that begin to write to a volume which another one gives up.

    Two databases on the same files destroy them.
    """
    for giver, taker, volume in writers.transfers(before, after):
        conflict = f"{taker} would write to volume {volume} beside {giver}"
        yield Claim(taker, giver, conflict, f"first run swarmlet service stop {giver}", volume)
