"""Finds the volumes that pass from one service to another, as in a rename.

Two databases on the same files destroy them. :mod:`swarmlet.model.volumes.writers` has the rule.
"""

from collections.abc import Iterator, Mapping, Sequence

from swarmlet.model.defaults import update_policy
from swarmlet.model.dependencies import reachable
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_dialect import service_command
from swarmlet.model.stack_planning.running import Claim, RunningStack, WantedState
from swarmlet.model.stack_plans import StepAction
from swarmlet.model.volumes import writers
from swarmlet.model.volumes.writers import Writer


def volume_claims(running: RunningStack, wanted: WantedState) -> Iterator[Claim]:
    """The volumes that services are to write, and that others must first give up."""
    updated = {
        each.step.service: each.spec for each in wanted.targets if not each.step.keeps_settings
    }
    started_as_is = {
        each.step.service
        for each in wanted.targets
        if each.step.keeps_settings and each.step.action is StepAction.RUN
    }
    # A stopped service holds no volume, unless this plan starts it with its present spec.
    holders = {
        name: service.spec
        for name, service in running.services.items()
        if not service.is_stopped or name in started_as_is
        if not service.has_exited
    }
    staying = {name: spec for name, spec in holders.items() if name not in updated}
    yield from _beside_staying(updated, staying, wanted)
    removed = staying.keys() & wanted.dropped if wanted.prunes else ()
    # A sidecar is written with its main service, and its node lets it wait for the volume.
    changed = {name: spec for name, spec in updated.items() if not is_sidecar(spec)}
    leaving = {name: spec for name, spec in holders.items() if name in changed or name in removed}
    yield from _passed(leaving, changed)


def _beside_staying(
    updated: Mapping[str, ServiceSpec], staying: Mapping[str, ServiceSpec], wanted: WantedState
) -> Iterator[Claim]:
    """The claims against services that get no other spec."""
    others = list(filter(writers.written_mounts, map(writers.active, staying.values())))
    # By volume, and by whether the file has dropped the holder: each taker with each holder.
    pairs: dict[tuple[str, bool], list[tuple[str, str]]] = {}
    for own in filter(writers.written_mounts, map(writers.active, updated.values())):
        for other in others:
            if volume := writers.forbidden_volume(own, other):
                is_dropped = other.name in wanted.dropped
                pairs.setdefault((volume, is_dropped), []).append((own.name, other.name))
    for (volume, is_dropped), names in pairs.items():
        # The claims to a volume share one sentence, so that an error has it once.
        takers = sorted({taker for taker, _ in names})
        holders = sorted({holder for _, holder in names})
        conflict = _conflict(" and ".join(takers), " and ".join(holders), volume)
        reason, advice = _why_staying(holders, is_dropped=is_dropped)
        for taker, holder in names:
            yield Claim(taker, holder, f"{conflict}, {reason}", advice, volume)


def _why_staying(holders: Sequence[str], *, is_dropped: bool) -> tuple[str, str]:
    """Why these services keep their volume, and the way out."""
    named = " and ".join(holders)
    if not is_dropped:
        advice = f"let the command update {named} too: name each, and leave out any --no-recreate"
        return f"since this command does not update {named}", advice
    reason = "which is not in the file, but still exists"
    if len(holders) > 1:
        reason = "which are not in the file, but still exist"
    advice = (
        "after a rename, deploy with --prune (compose: --remove-orphans); "
        f"if all shall run, put {named} back into the file, or give both files at once"
    )
    return reason, advice


def _passed(before: Mapping[str, ServiceSpec], after: Mapping[str, ServiceSpec]) -> Iterator[Claim]:
    """The claims to the volumes that services stop writing."""
    passed = list(writers.transfers(before, after))

    def givers(name: str) -> Iterator[str]:
        return (each.giver for each in passed if each.taker == name)

    def gradual_givers(name: str) -> Iterator[str]:
        return (each for each in givers(name) if _is_gradual(before[each], after.get(each)))

    for giver, taker, volume in passed:
        is_forbidden = writers.forbidden_volume(Writer.of(after[taker]), Writer.of(before[giver]))
        advice = f"first run {service_command(before[giver], 'stop')}"
        conflict = _conflict(taker, giver, volume)
        if taker not in reachable([giver], givers):
            yield Claim(taker, giver, conflict, advice, volume, is_binding=bool(is_forbidden))
            continue
        # In a swap neither can go first. Both stop, and then their node starts them. But in steps,
        # each would keep a task on its old volume until its first new task runs.
        is_stuck = giver in gradual_givers(taker) and taker in reachable([giver], gradual_givers)
        if is_stuck and is_forbidden:
            conflict += ", since the two swap their volumes, but replace their tasks in steps"
            yield Claim(taker, giver, conflict, f"{advice} {taker}", volume, is_hopeless=True)


def _is_gradual(old: ServiceSpec, new: ServiceSpec | None) -> bool:
    """Whether an update stops only some of a service's tasks before it starts the first new one."""
    if new is None:
        return False
    at_once = update_policy(new.update_config).parallelism
    return 0 < at_once < min(old.replicas, new.replicas)


def _conflict(taker: str, holder: str, volume: str) -> str:
    return f"{taker} would write to volume {volume} beside {holder}"
