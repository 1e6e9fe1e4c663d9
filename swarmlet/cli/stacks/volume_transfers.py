"""Finds the volumes that a deployment passes from one service to another, as in a rename.

The second service must not start before the first has stopped writing.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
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
    #: By service: its other dependencies, and the services that give a volume up to it.
    after: _Needs
    #: About the volumes for which no order is safe.
    warnings: list[str]


class Transfer(NamedTuple):
    giver: str
    taker: str
    volume: str
    #: Both run the same command, so they are not an application and its worker.
    is_same_program: bool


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


def transfers(
    desired: Mapping[str, ServiceSpec], running: Mapping[str, ServiceSpec]
) -> Iterator[Transfer]:
    """The volumes that pass from one service of the file to another with the same image.

    ``running`` has the present specs of the services that run, or could start with them.
    """
    for giver, old in running.items():
        new = desired.get(giver)
        if new is None or is_sidecar(old) or not _gives_up_volume(old, new):
            continue
        for taker, spec in desired.items():
            if taker == giver or is_sidecar(spec) or write_together(new, spec):
                continue
            one, other = old.task_template.container, spec.task_template.container
            is_alike = rivals.is_same_software(one.image, other.image)
            if is_alike and _joins(old, running.get(taker), spec):
                volume = rivals.volume_of_both(old, spec)
                yield Transfer(giver, taker, volume, rivals.is_same_program(one, other))


def volume_order(
    passed: Sequence[Transfer],
    after: _Needs,
    port_holders: Mapping[str, Sequence[str]],
    updated: Collection[str],
) -> VolumeOrder:
    """Let each service be written after those that give a volume up to it.

    Its task then waits for their tasks to stop. ``updated`` are the services that get their spec
    from the file. Raises InvalidSpec if one program would run twice on a volume.
    """
    needs = {name: list(own) for name, own in after.items()}
    warnings = []

    def givers(name: str) -> Iterator[str]:
        return (each.giver for each in passed if each.taker == name)

    def needed(name: str) -> Iterator[str]:
        yield from (need.service for need in needs.get(name, ()))
        yield from port_holders.get(name, ())

    for giver, taker, volume, is_same_program in passed:
        if taker not in updated:
            continue
        is_swap = giver in updated and taker in reachable([giver], givers)
        remedy = f"first run swarmlet service stop {giver}"
        if giver not in updated:
            reason = f"this command does not update {giver}"
            remedy = f"let it update {giver} too, without --no-recreate"
        elif is_swap:
            reason = "they swap volumes"
        elif taker in reachable([giver], needed):
            reason = f"{giver} waits for {taker}, because of depends_on or a port"
        else:
            # A database whose update fails can then go back to the volume. An application is not
            # awaited, since it may get healthy only when the other service runs.
            needs.setdefault(taker, []).append(Dependency(giver, awaited=is_same_program))
            continue
        clash = f"{taker} would write to volume {volume} beside {giver}, since {reason}"
        if is_same_program and not is_swap:
            raise InvalidSpec(clash, why="nothing was deployed", advice=remedy)
        warnings.append(f"{clash}; if they are databases, {remedy}")
    return VolumeOrder(needs, warnings)


def _gives_up_volume(old: ServiceSpec, new: ServiceSpec) -> bool:
    kept = () if is_switched_off(new) else written_sources(new)
    return any(name not in kept for name in written_sources(old))
