"""Finds the volumes that a deployment passes from one service to another, as in a rename.

The second service must not start before the first has stopped writing.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.autoscaling import is_switched_off
from swarmlet.model.dependencies import Dependency, reachable
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stacks import write_together
from swarmlet.model.volumes import rivals
from swarmlet.model.volumes.default_policy import written_sources

_Needs = Mapping[str, Sequence[Dependency]]


class VolumeOrder(NamedTuple):
    #: By service: the dependencies of the file, and those that give a volume up to it.
    after: _Needs
    #: About the volumes for which no order is safe.
    warnings: list[str]


class _Transfer(NamedTuple):
    giver: str
    taker: str
    volume: str


def former_writers(
    desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec], *, prune: bool
) -> set[str]:
    """The services that must be removed before another begins to write to their volume.

    The specs are those of the file and of the stack's services, by name. Raises InvalidSpec if the
    same program would stay on the volume: two databases on the same files destroy them.
    """
    old_specs = [spec for name, spec in current.items() if name not in desired]
    former = set()
    for old in old_specs:
        for name, new in desired.items():
            if name in current and not _joins(old, current[name], new):
                continue
            volume = rivals.volume_of_both(old, new)
            if volume and prune:
                former.add(old.name)
            elif volume and _is_rival(old, new, is_created=name not in current):
                raise InvalidSpec(
                    f"{new.name} would write to volume {volume} beside {old.name}, "
                    "which is not in the file, but still exists",
                    why="nothing was deployed",
                    advice=f"if you have renamed it, deploy with --prune; "
                    f"if both shall run, put {old.name} back into the file",
                )
    return former


def _is_rival(old: ServiceSpec, new: ServiceSpec, *, is_created: bool) -> bool:
    """Whether a service that has left the file may run the same program as one in the file."""
    one, other = old.task_template.container, new.task_template.container
    if is_switched_off(old):
        return False
    if is_created:  # a rename, which may change the command too
        return rivals.is_same_software(one.image, other.image)
    # An application may share a volume with its former worker, which has the same image.
    return rivals.is_same_program(one, other)


def _joins(writer: ServiceSpec, before: ServiceSpec | None, after: ServiceSpec) -> bool:
    """Whether a service's creation or update makes it write to the volume of ``writer``."""
    return write_together(writer, after) and not write_together(writer, before)


def volume_order(
    desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec], after: _Needs
) -> VolumeOrder:
    """Let each service wait for those that stay in the stack, and give their volume up to it.

    ``after`` has the dependencies of the file. Raises InvalidSpec if they demand the other order.
    """
    transfers = list(_transfers(desired, current))
    needs = {name: list(own) for name, own in after.items()}
    warnings = []

    def givers(name: str) -> Iterator[str]:
        return (each.giver for each in transfers if each.taker == name)

    def needed(name: str) -> Iterator[str]:
        return (need.service for need in needs.get(name, ()))

    for giver, taker, volume in transfers:
        containers = (spec.task_template.container for spec in (current[giver], desired[taker]))
        is_twin = rivals.is_same_program(*containers)
        if taker in reachable([giver], givers):
            if is_twin:
                warnings.append(
                    f"{giver} and {taker} may both write to volume {volume} for some seconds, "
                    "since they swap volumes; if they are databases, scale them to 0 first"
                )
        elif taker not in reachable([giver], needed):
            # It is required: a giver whose update fails may go back to the volume.
            needs.setdefault(taker, []).append(Dependency(giver))
        elif is_twin:
            raise InvalidSpec(
                f"{taker} would write to volume {volume} beside {giver}, "
                f"which leaves it only after {taker} has started, because of depends_on",
                why="nothing was deployed",
                advice=f"stop it first, with swarmlet service scale {giver}=0",
            )
    return VolumeOrder(needs, warnings)


def _transfers(
    desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> Iterator[_Transfer]:
    """The volumes that pass between services with the same software, which both stay."""
    for giver, old in current.items():
        new = desired.get(giver)
        if new is None or is_sidecar(old) or not _gives_up_volume(old, new):
            continue
        for taker, spec in desired.items():
            if taker == giver or is_sidecar(spec) or write_together(new, spec):
                continue
            images = (each.task_template.container.image for each in (old, spec))
            if _joins(old, current.get(taker), spec) and rivals.is_same_software(*images):
                yield _Transfer(giver, taker, rivals.volume_of_both(old, spec))


def _gives_up_volume(old: ServiceSpec, new: ServiceSpec) -> bool:
    kept = () if is_switched_off(new) else written_sources(new)
    return any(name not in kept for name in written_sources(old))
