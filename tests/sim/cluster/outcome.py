"""The checks once all faults have ended: convergence and no leftovers (promises 8 and 9)."""

import trio
from swarmlet.model.sidecars import main_name
from swarmlet.state import snapshot

from tests.sim.cluster.checks import broken_slots, is_broken

#: Seconds for the cluster and its operator to put everything right.
SETTLES_WITHIN = 240.0

#: The connections of an idle daemon, for each node.
MAX_STREAMS = 5

#: The trio tasks of an idle daemon, besides those for its managers, connections and assigned
#: tasks. A leader has about 115, however long it has run.
MAX_OWN_TASKS = 135
TASKS_PER_MANAGER = 5

CALLS = "swarmlet-bulk/1"


async def check_outcome(world) -> None:
    problem = "nothing was looked at"
    with trio.move_on_after(SETTLES_WITHIN):
        well_for = 0
        while well_for < 2:
            await trio.sleep(2.0)
            problem = await _find_problem(world)
            well_for = 0 if problem else well_for + 1
    promise = 9 if problem.startswith("left over") else 17 if problem.startswith("policies") else 8
    world.checks.require(not problem, promise, problem)
    secrets = await world.call("GET", "/secrets")
    world.checks.require(secrets.ok, 8, f"the secrets cannot be listed: {secrets}")
    if secrets.ok:
        world.writers.check({secret["Spec"]["Name"] for secret in secrets.body})
    world.keeper.check()


async def _find_problem(world) -> str:
    nodes, services = await world.call("GET", "/nodes"), await world.call("GET", "/services")
    if not (nodes.ok and services.ok and world.leader()) or nodes.is_stale:
        return f"there is no leader, or a manager does not hear it: {str(nodes.body)[:200]}"
    async with world.operator.lock:
        correctable = [
            service for service in services.body if not _lacks_replicas(world, service["ID"])
        ]
        await world.operator.tidy_up(nodes.body, correctable)
    return (
        _node_problem(world, nodes.body)
        or await _disagreement(world)
        or _state_problem(world)
        or await world.keeper.find_problem()
        or _service_problem(world)
        or _policy_problem(world)
        or _leftover(world)
    )


def _lacks_replicas(world, service_id: str) -> bool:
    """Whether a service with a paused update has too few working replicas.

    Only replicas that the update has replaced by a broken version may be missing.
    """
    view = world.leader() and world.leader().manager.replica.view
    service = view and view.service(service_id)
    if not (service and service.update_status and service.update_status.state.paused):
        return False
    broken, old = broken_slots(view.tasks_of_service(service_id)), service.fallback
    if old and not is_broken(old.spec.task_template.container.image) and not main_name(old.spec):
        broken &= world.checks.broken_at_pause.get(service_id, broken)
    working = [image for image in _images(world, service.spec.name) if not is_broken(image)]
    return len(working) + len(broken) < _wanted(world, service.spec)


def _images(world, service: str) -> list[str]:
    return [c["Image"] for m in world.machines.values() for c in m.engine.running(service)]


def _wanted(world, spec) -> int:
    if main := main_name(spec):
        return len(_images(world, main))
    replicated = spec.mode.replicated
    return 0 if spec.is_job else replicated.replicas if replicated else len(world.machines)


def _node_problem(world, nodes: list[dict]) -> str:
    machines, voters = {m.node_id: m for m in world.machines.values()}, world.voters()
    if machines.keys() != {node["ID"] for node in nodes} or not voters <= machines.keys():
        return f"the nodes are not the machines: {[(n['ID'], n['Status']) for n in nodes]}"
    for node in nodes:
        machine, is_manager = machines[node["ID"]], node["Spec"]["Role"] == "manager"
        if error := machine.process.node.local_state().error:
            return f"{machine} says: {error}"
        if node["Status"]["State"] != "ready" or node["Status"].get("Message"):
            return f"{machine} is {node['Status']}"
        reachability = node.get("ManagerStatus", {}).get("Reachability")
        signs = (node["ID"] in voters, bool(machine.manager), reachability == "reachable")
        if signs != (is_manager,) * 3:
            return f"{machine} is a {node['Spec']['Role']}; voter, part, reachable: {signs}"
        if is_manager and not machine.membership.role_manager._keys_in_sync():
            return f"{machine} is not locked as the cluster asks"
    return (
        "the CA's rotation does not end"
        if world.leader().manager.replica.view.cluster.next_ca
        else ""
    )


async def check_agreement(world) -> None:
    """Check that all managers list the nodes alike, before a later fault resets a wrong status."""
    for _ in range(10):
        await trio.sleep(0.5)
        if not (world.is_settled() and (problem := await _disagreement(world))):
            return
    world.checks.fail(8, problem)


async def _disagreement(world) -> str:
    managers = [machine for machine in world.machines.values() if machine.manager]
    answers = [(await machine.call("GET", "/nodes")).body for machine in managers]
    if any(answer != answers[0] for answer in answers):
        said = [str(node) for answer in answers for node in answer or ()]
        disputed = {node for node in said if said.count(node) < len(answers)}
        return f"the managers say different things about the nodes: {sorted(disputed)}"
    return ""


def _state_problem(world) -> str:
    stores = [m.manager.replica._store for m in world.machines.values() if m.manager]
    if len({snapshot.digest(store)() for store in stores}) > 1:
        return "the states of the managers differ"
    return ""


def _service_problem(world) -> str:
    if not (leader := world.leader()):
        return "there is no leader"
    for service in leader.manager.replica.view.services():
        spec, image = service.spec, service.spec.task_template.container.image
        own, wanted = _images(world, spec.name), _wanted(world, spec)
        if own != [image] * wanted:
            return f"{spec.name} should run {wanted} times {image}, and runs {own}"
        if service.release and not wanted:
            continue  # a release that was scaled to zero waits for a replica
        if (status := service.update_status) and (status.state.in_progress or status.state.paused):
            return f"the update of {spec.name} does not end: {status}"
    return ""


def _policy_problem(world) -> str:
    services, label = world.leader().manager.replica.view.services(), "swarmlet.policy.to"
    wanted = {s.id: s.spec.labels[label] for s in services if label in s.spec.labels}
    for machine in world.machines.values() if world.has_policies else ():
        records = machine.membership.agent.forwarder.tables.services.values()
        known = {
            s.id: ",".join(map(str, s.policy.destinations)) or "none" for s in records if s.policy
        }
        if known != wanted:
            return f"policies: {machine} has {known}, not {wanted}"
    return ""


def _leftover(world) -> str:
    view = world.leader().manager.replica.view
    for task in view.tasks():
        if view.service(task.service_id) is None:
            return f"left over: task {task.name} of a removed service"
    managers = sum(machine.manager is not None for machine in world.machines.values())
    for machine in world.machines.values():
        tasks = {f"/{task.name}" for task in view.tasks_on_node(machine.node_id)}
        containers = {container["Name"] for container in machine.engine.containers.values()}
        files = [name for name in machine.disk.image() if name.endswith("unfinished")]
        files += [] if machine.manager else [*machine.disk.root.glob("raft*")]
        streams = [s for s in world.network.streams.values() if s.process is machine.process]
        if containers - tasks or files:
            return f"left over on {machine}: {[*(containers - tasks), *files]}"
        # Those of calls are kept for a minute, and scheduled backups never let them all end.
        for_calls = sum(stream.protocol == CALLS for stream in streams)
        if max(for_calls, len(streams) - for_calls) > MAX_STREAMS * (1 + len(world.machines)):
            return f"left over on {machine}: {len(streams)} connections"
        count = _count_tasks(machine.process.nursery)
        if count > MAX_OWN_TASKS + TASKS_PER_MANAGER * managers + len(streams) + 2 * len(tasks):
            return f"left over on {machine}: {count} tasks of the event loop"
    return ""


def _count_tasks(nursery: trio.Nursery) -> int:
    return sum(1 + sum(map(_count_tasks, task.child_nurseries)) for task in nursery.child_tasks)
