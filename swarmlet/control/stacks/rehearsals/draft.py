"""Completes a new rehearsal's record: the copy's data, networks and plan."""

from collections.abc import Callable, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from swarmlet.control.access import verdict
from swarmlet.control.stacks.rehearsals import data, members, room, specs, unfinished
from swarmlet.control.stacks.rehearsals.members import Original
from swarmlet.errors import FailedPrecondition
from swarmlet.model.naming import COPY_OF_LABEL, STACK_LABEL
from swarmlet.model.networks import NODE_LOCAL, NetworkSpec
from swarmlet.model.objects import THE_CLUSTER, Network
from swarmlet.model.serving import ServingRule, moved_targets, rule_of
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import Goal, Plan, PlanKind, PlanStep
from swarmlet.model.stack_rehearsals import Rehearsal
from swarmlet.model.volumes.labels import VERIFY_COMMAND
from swarmlet.state.lookup import network_by_name
from swarmlet.state.sidecars import sidecars_of
from swarmlet.state.store import StoreView


def with_copy(
    view: StoreView,
    rehearsal: Rehearsal,
    real: Plan,
    listings: data.Listings,
    new_id: Callable[[], str],
) -> Rehearsal:
    """Add the copy on which to try the plan that production would get. Raises SwarmletError.

    The copy's plan has the real plan's order and conditions, but creates its services. To start
    all of the old version first would take twice as long, and run its jobs once more.
    """
    originals = members.choose(view, rehearsal.stack, real)
    if not originals:
        raise FailedPrecondition(
            "this deployment would run no service or job, so there is nothing to rehearse"
        )
    copied = data.find_data(view, originals, listings)
    room.require_memory(view, originals, copied.nodes)
    networks = _networks(view, rehearsal, originals, new_id)
    whole = specs.WholeCopy(rehearsal, originals, {t: n.id for t, n in networks.items()})
    steps = []
    first_steps = []
    ending = [name for name, each in originals.items() if unfinished.runs_to_end(view, each)]
    lasting = set()
    for name, original in originals.items():
        place = (whole, copied.nodes.get(name, ""), _hostname(view, original))
        copy = specs.copy_of(original, *place)
        steps.append(_step(rehearsal, original, copy))
        if (copy.is_global or copy.replicas) and not (copy.is_job or name in ending):
            lasting.add(name)
        if earlier := _to_run_first(view, original, copied):
            copy = specs.stopping_as(earlier.spec, specs.copy_of(earlier, *place))
            first_steps.append(_step(rehearsal, earlier, copy))
    plan = Plan(
        id=rehearsal.id,
        kind=PlanKind.DEPLOYMENT,
        author=THE_CLUSTER,  # its writes enter no history
        goal=Goal.SERVING,
        timeout=real.timeout,
        is_default_timeout=real.is_default_timeout,
        steps=tuple(steps),
    )
    # It may fail: the deployment may be the fix for a version that does not start.
    first = (replace(plan, id=f"{plan.id}0", steps=tuple(first_steps)),) if first_steps else ()
    commands = _verify_commands(originals)
    left_out = (
        *members.left_out(view, rehearsal.stack, real, originals),
        *(f"{n}: {loss}" for n, each in originals.items() for loss in specs.losses(each.spec)),
        *_foreign_networks(view, rehearsal.stack, networks),
        *(f"volume {name}: it starts empty, since no node has it" for name in copied.missing),
        *(
            f"{name}: its verify-command, since no task of it keeps running"
            for name in sorted(commands.keys() - lasting)
        ),
    )
    return replace(
        rehearsal,
        sources=copied.sources,
        nodes=tuple(sorted(set(copied.nodes.values()))),
        networks=tuple(networks.values()),
        plans=(*first, plan),
        run_first=tuple(rehearsal.in_production(step.service) for step in first_steps),
        serving={rehearsal.in_copy(n): _serving_rule(view, each) for n, each in originals.items()},
        ending=tuple(map(rehearsal.in_copy, ending)),
        commands={rehearsal.in_copy(n): text for n, text in commands.items() if n in lasting},
        admins_only=tuple(
            rehearsal.in_copy(name)
            for name, each in originals.items()
            if _exceeds_grants(view, each)
        ),
        left_out=left_out,
    )


def _step(rehearsal: Rehearsal, original: Original, copy: ServiceSpec) -> PlanStep:
    after = (replace(need, service=rehearsal.in_copy(need.service)) for need in original.after)
    return PlanStep(
        service=copy.name,
        after=tuple(after),
        writes=True,
        spec=msgspec.msgpack.encode(copy),
        registry_auth=original.registry_auth,
    )


def _to_run_first(view: StoreView, original: Original, copied: data.CopiedData) -> Original | None:
    """The present version of a service, if that must open the copied files before the new one.

    They look as after a crash, and a new major version of a database refuses such files. In
    production, it gets them after a clean shutdown. A service that needs others is no database.
    """
    present = original.present
    if present is None or present.spec.is_job or present.spec.image == original.spec.image:
        return None
    is_alone = not (original.after or is_sidecar(original.spec) or sidecars_of(view, present))
    runs = any(task.serves for task in view.active_tasks(present.id))
    names = {name for source in copied.sources for name in source.names}
    if not (is_alone and runs) or names.isdisjoint(data.volumes_of(original)):
        return None
    template = replace(present.spec.task_template, networks=original.spec.effective_networks)
    spec = replace(present.spec, task_template=template, networks=())
    return original._replace(spec=spec, registry_auth=present.registry_auth)


def _networks(
    view: StoreView,
    rehearsal: Rehearsal,
    originals: Mapping[str, Original],
    new_id: Callable[[], str],
) -> dict[str, Network]:
    """An internal network in place of each of production, by its target in the specs."""
    targets = {a.target for each in originals.values() for a in each.spec.effective_networks}
    networks = {}
    for target in sorted(targets.difference(NODE_LOCAL)):
        real = network_by_name(view, target)
        if real is None:
            raise FailedPrecondition(f"network {target} was removed", advice="repeat the command")
        spec = NetworkSpec(
            name=rehearsal.prefix + real.spec.name,
            labels={STACK_LABEL: rehearsal.copy, COPY_OF_LABEL: rehearsal.stack},
            driver="overlay",
            scope="swarm",
            options=real.spec.options,  # production's data must travel as encrypted as there
            internal=True,
        )
        networks[target] = Network(id=new_id(), spec=spec)
    return networks


def _foreign_networks(view: StoreView, stack: str, targets: Mapping[str, object]) -> Iterator[str]:
    for network in filter(None, (network_by_name(view, target) for target in targets)):
        if network.spec.labels.get(STACK_LABEL) != stack:
            yield f"network {network.spec.name}: the services of other stacks"


def _hostname(view: StoreView, original: Original) -> str:
    """The host name that production has given a service's only task; "" if there is none.

    RabbitMQ and MongoDB would not find their data under another.
    """
    if original.present is None or original.spec.replicas != 1 or is_sidecar(original.spec):
        return ""
    tasks = sorted(view.tasks_of_service(original.present.id), key=lambda task: task.created_at)
    return tasks[-1].hostname if tasks else ""


def _serving_rule(view: StoreView, original: Original) -> ServingRule:
    """Where a new task would have to listen in production: at its routes, and as the old ones."""
    rule = rule_of(original.spec)
    present = original.present
    tasks = view.active_tasks(present.id) if present else ()
    listened = [set(task.status.listens or ()) for task in tasks if task.serves]
    if present is None or not listened:
        return rule
    inherited = set.intersection(*listened)  # a standby has fewer ports, and the copy may be one
    moved = moved_targets(present.spec, original.spec)
    inherited.update([after for before, after in moved if before in inherited])
    return replace(rule, inherited=tuple(sorted(inherited)))


def _verify_commands(originals: Mapping[str, Original]) -> dict[str, str]:
    commands = {name: VERIFY_COMMAND.read(each.spec.labels) for name, each in originals.items()}
    return {name: command for name, command in commands.items() if command}


def _exceeds_grants(view: StoreView, original: Original) -> bool:
    """Whether no deployer could enter a service in production, now or after the deployment."""
    if original.present and verdict.judge_stored(view, original.present):
        return True
    return bool(verdict.judge_spec(view, original.spec))
