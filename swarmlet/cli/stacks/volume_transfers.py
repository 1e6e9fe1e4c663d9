"""Applies the rule of :mod:`swarmlet.model.volumes.writers` to a deployment.

It records who shares a volume, refuses a second writer, and lets a volume's old writer go first.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.model.defaults import update_policy
from swarmlet.model.dependencies import Dependency, reachable
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.writers import SHARES, Writer

_Needs = Mapping[str, Sequence[Dependency]]


class StackWriters:
    """The services of a stack's file beside those that the stack has now, by their names.

    ``updated`` get their spec from the file. ``idle`` are stopped or have exited, and get no
    task with their present spec.
    """

    def __init__(
        self,
        whole_file: Mapping[str, ServiceSpec],
        present: Mapping[str, ServiceSpec],
        *,
        updated: Collection[str],
        idle: Collection[str],
    ) -> None:
        self._file = whole_file
        self._present = present
        self._idle = idle
        self._updated = {name: spec for name, spec in whole_file.items() if name in updated}
        self._running = {name: spec for name, spec in present.items() if name not in idle}

    def _recorded(self, name: str) -> Writer:
        return writers.recorded(self._file[name], self._file.values(), self._present, self._idle)

    def with_records(
        self, app: App, desired: Mapping[str, DesiredService]
    ) -> dict[str, DesiredService]:
        """The services of the deployment, each with the record of who shares its volumes."""
        names = [name for name in self._updated if self._needs_record(desired[name])]
        if not names or manager_lacks(app, SHARES):
            return dict(desired)
        result = dict(desired)
        for name in names:
            spec = desired[name].spec_json
            labels = spec["Labels"] | {SHARES.name: self._recorded(name).labels[SHARES.name]}
            result[name] = desired[name]._replace(spec_json=spec | {"Labels": labels})
        return result

    def _needs_record(self, service: DesiredService) -> bool:
        """Whether a service gets a new record. An unchanged one is not written just for that."""
        spec = service.spec
        if not writers.written_mounts(Writer.of(spec)):
            return False
        if service.existing is None or service.changed is not None:
            return True
        # Unless the records keep it from a sharer that the file gives it, and will go on doing so.
        own = Writer.of(self._present[spec.name])
        for name, other in self._file.items():
            known = self._present.get(name)
            theirs = Writer.of(known) if known else self._recorded(name)
            is_sharer = bool(writers.common_volumes(own, writers.active(other)))
            if is_sharer and writers.forbidden_volume(own, theirs):
                return True
        return False

    def former_writers(self, *, pruned: Collection[str]) -> set[str]:
        """The ``pruned`` services that must be removed before another gets their volume.

        Raises InvalidSpec if a service would get the volume of one that stays as it is.
        """
        staying = {name: spec for name, spec in self._running.items() if name not in self._updated}
        former = set()
        for name, spec in self._updated.items():
            if not writers.written_mounts(writers.active(spec)):
                continue
            own = self._recorded(name)
            for other in map(writers.active, staying.values()):
                volume = writers.forbidden_volume(own, other)
                if volume and other.name not in pruned:
                    raise self._second_writer(name, other.name, volume)
                if volume:
                    former.add(other.name)
        return former

    def _second_writer(self, name: str, other: str, volume: str) -> InvalidSpec:
        if other in self._file:
            reason = f"since this command does not update {other}"
            advice = (
                f"let it update {other} too: name that service, and leave out any --no-recreate"
            )
        else:
            reason = "which is not in the file, but still exists"
            advice = (
                "if you have renamed it, deploy with --prune (compose: --remove-orphans); "
                f"if both shall run, put {other} back into the file, or give both files at once"
            )
        return _refusal(name, other, volume, reason, advice)

    def order(self, after: _Needs, port_holders: Mapping[str, Sequence[str]]) -> _Needs:
        """The dependencies ``after``, and for each service those that give a volume up to it.

        Raises InvalidSpec if the two would wait for each other for ever.
        """
        # A sidecar is written with its main service, and its node lets it wait for the volume.
        changed = {name: spec for name, spec in self._updated.items() if not is_sidecar(spec)}
        running = {name: spec for name, spec in self._running.items() if name in changed}
        passed = list(writers.transfers(running, changed))
        needs = {name: list(own) for name, own in after.items()}

        def givers(name: str) -> Iterator[str]:
            return (each.giver for each in passed if each.taker == name)

        def gradual_givers(name: str) -> Iterator[str]:
            return (giver for giver in givers(name) if _is_gradual(running[giver], changed[giver]))

        def needed(name: str) -> Iterator[str]:
            yield from (need.service for need in needs.get(name, ()))
            yield from port_holders.get(name, ())

        for giver, taker, volume in passed:
            if taker in reachable([giver], needed):
                if not writers.forbidden_volume(self._recorded(taker), Writer.of(running[giver])):
                    continue
                reason = f"since {giver} waits for {taker}, because of depends_on or a port"
                advice = f"first run swarmlet service stop {giver}"
                raise _refusal(taker, giver, volume, reason, advice)
            # Each would keep a task on its old volume until its first new task runs.
            is_stuck = giver in gradual_givers(taker) and taker in reachable(
                [giver], gradual_givers
            )
            if is_stuck and writers.forbidden_volume(
                self._recorded(taker), Writer.of(running[giver])
            ):
                reason = "since the two swap their volumes, but replace their tasks in steps"
                advice = f"first run swarmlet service stop {giver} {taker}"
                raise _refusal(taker, giver, volume, reason, advice)
            # In a swap neither can go first. Both stop, and then their node starts them.
            if taker not in reachable([giver], givers):
                # The giver is not awaited, since it may get healthy only when the taker runs.
                needs.setdefault(taker, []).append(Dependency(giver, awaited=False))
        return needs


def _is_gradual(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether an update stops only some of a service's tasks before it starts the first new one."""
    at_once = update_policy(new.update_config).parallelism
    return 0 < at_once < min(old.replicas, new.replicas)


def _refusal(name: str, other: str, volume: str, reason: str, advice: str) -> InvalidSpec:
    return InvalidSpec(
        f"{name} would write to volume {volume} beside {other}, {reason}",
        why="nothing was deployed",
        advice=advice,
    )
