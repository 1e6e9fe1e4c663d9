"""Finds the volumes that pass from one service to another, as in a rename."""

from collections.abc import Iterator, Mapping

from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.running import Claim
from swarmlet.model.stacks import write_together
from swarmlet.model.volumes import rivals


def volume_claims(
    before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]
) -> Iterator[Claim]:
    """The services that begin to write to a volume which another one gives up.

    Two databases on the same files destroy them.
    """
    for taker, spec in after.items():
        if spec == before.get(taker):
            continue
        for giver, old in before.items():
            joins = write_together(spec, old) and not write_together(before.get(taker), old)
            if giver != taker and joins and not write_together(spec, after.get(giver)):
                volume = rivals.volume_of_both(spec, old)
                conflict = f"{taker} would write to volume {volume} beside {giver}"
                advice = f"first run swarmlet service stop {giver}"
                yield Claim(taker, giver, conflict, advice, volume)
