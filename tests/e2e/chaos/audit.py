"""Invariants that a cluster must satisfy once all faults are healed."""

import datetime as dt
import json
import re
import time
from collections import Counter
from collections.abc import Collection, Mapping
from functools import partial
from typing import Final

from swarmlet import __version__
from swarmlet.client.api import Client
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.model.json_types import Json

from tests.e2e.chaos.faults import STEADY
from tests.e2e.chaos.history import ENDED, SeenTask, note_tasks
from tests.e2e.chaos.monkey import Monkey
from tests.e2e.cluster import PATIENCE, Cluster, eventually

#: Timeout in seconds for the cluster to converge after all faults are healed.
CONVERGENCE: Final = 2 * PATIENCE

#: Seconds for updates to end: three tasks one by one, each of which may drain for 15 s, stop for
#: 10, start, become healthy and be watched for 5, on a machine that is busy.
UPDATES: Final = 4 * PATIENCE

#: Programs that run at most once on each host.
PROGRAMS: Final = ("dockerd", "daemon", "swarmlet.net.resolver")


def settled(cluster: Cluster) -> bool:
    """Whether each slot has one task and one container, and there is nothing else."""
    services = {s["ID"]: s for s in cluster.client("m2").get("/services")}
    nodes = cluster.client("m2").get("/nodes")
    tasks = cluster.client("m2").get("/tasks")
    wanted = [t for t in tasks if t["DesiredState"] in {"running", "ready"}]
    slots = Counter((t["ServiceID"], t.get("Slot") or t["NodeID"]) for t in wanted)
    assert max(slots.values(), default=0) <= 1, slots
    counts = Counter(t["ServiceID"] for t in wanted)
    for id_, service in services.items():
        mode = service["Spec"]["Mode"]
        expected = mode["Replicated"]["Replicas"] if "Replicated" in mode else len(nodes)
        assert counts[id_] == expected, (service["Spec"]["Name"], counts[id_], expected)
    assert counts.keys() <= services.keys()
    idle = [t["ID"] for t in wanted if t["Status"]["State"] != "running"]
    assert not idle, f"tasks that do not run: {idle}"
    running = {c["Names"][0].rsplit(".", 1)[1] for c in cluster.containers()}
    assert running == {t["ID"] for t in wanted}, "containers and tasks differ"
    known = {t["ID"] for t in tasks}
    left = {c["Names"][0].rsplit(".", 1)[1] for c in cluster.containers(running=False)}
    assert left <= known, f"containers without a task: {left - known}"
    return True


def updated(cluster: Cluster) -> bool:
    """Whether no update is under way."""
    busy = {
        s["Spec"]["Name"]: state
        for s in cluster.client("m2").get("/services")
        if (state := s.get("UpdateStatus", {}).get("State", "")) in {"updating", "rollback_started"}
    }
    assert not busy, busy
    return True


def has_roles(cluster: Cluster) -> bool:
    """Whether each host is one node in its initial role, and only managers act as managers."""
    nodes = cluster.client("m2").get("/nodes")
    roles = sorted((node["Description"]["Hostname"], node["Spec"]["Role"]) for node in nodes)
    assert roles == sorted((host.name, host.role) for host in cluster.playground.record.hosts), (
        roles
    )
    acting = {
        h for h in cluster.hosts if cluster.client(h).get("/info")["Swarm"]["ControlAvailable"]
    }
    assert acting == cluster.voters("m2") == set(cluster.managers), acting
    return True


def agree(cluster: Cluster, path: str) -> bool:
    """Whether all managers return the same objects for a path."""
    answers = [
        sorted(json.dumps(item, sort_keys=True) for item in objects(cluster, host, path))
        for host in cluster.managers
    ]
    return all(answer == answers[0] for answer in answers)


def objects(cluster: Cluster, host: str, path: str) -> list[Json]:
    """List objects from a manager, without its engine's local networks."""
    items = cluster.client(host).get(path)
    return [item for item in items if item.get("Scope", "swarm") == "swarm"]


def addressed(cluster: Cluster) -> bool:
    """Whether each container has its task's addresses, and no address is used twice."""
    tasks = {t["ID"]: t for t in cluster.client("m2").get("/tasks")}
    given = Counter(
        address
        for task in tasks.values()
        if task["Status"]["State"] not in ENDED
        for place in task.get("NetworksAttachments") or ()
        for address in place["Addresses"]
    )
    assert max(given.values(), default=0) <= 1, [a for a, n in given.items() if n > 1]
    for container in cluster.containers():
        task = tasks[container["Names"][0].rsplit(".", 1)[1]]
        networks = container["NetworkSettings"]["Networks"].values()
        have = {n["IPAddress"] for n in networks if n["IPAddress"]}
        places = task.get("NetworksAttachments") or ()
        want = {a.partition("/")[0] for place in places for a in place["Addresses"]}
        assert have == want or not want, f"{container['Names'][0]} has {have}, its task {want}"
    return True


def swept(cluster: Cluster) -> bool:
    """Whether hosts have exactly the networks, bridges and processes that they should."""
    networks = {n["Id"] for n in objects(cluster, "m2", "/networks")}
    for host in cluster.hosts:
        engine = Client(cluster.playground.layout.host(host).engine_socket)
        ours = [n for n in engine.get("/networks") if NETWORK_LABEL in (n["Labels"] or {})]
        left = {n["Name"] for n in ours if n["Labels"][NETWORK_LABEL] not in networks}
        assert not left, f"{host} has networks that were removed: {left}"
        listed = json.loads(cluster.playground.run(host, "ip", "-j", "link", "show").stdout)
        bridges = {link["ifname"] for link in listed if link["ifname"].startswith("sl-")}
        known = {n["Options"]["com.docker.network.bridge.name"] for n in ours}
        assert bridges == known, f"{host} has bridges {bridges}, its engine {known}"
        for program in PROGRAMS:
            pids = cluster.processes(host, program)
            # A resolver starts with the first network beside ingress.
            least = 0 if program.endswith("resolver") and len(networks) == 1 else 1
            assert least <= len(pids) <= 1, f"{host}: {program} runs as {pids}"
    return True


def well(cluster: Cluster, host: str) -> bool:
    """Whether ``network doctor`` finds no problem on a host."""
    done = cluster.swarmlet(host, "network", "doctor", check=False)
    assert done.returncode == 0, f"{host}:\n{done.stdout}"
    return True


def audit(cluster: Cluster, monkey: Monkey, history: Mapping[str, SeenTask]) -> None:
    """Wait until all invariants hold. ``history`` has the steady service's earlier tasks."""
    eventually(partial(updated, cluster), "updates end", within=UPDATES, seen=lambda: monkey.story)
    claims = {
        "roles are as asked": partial(has_roles, cluster),
        "every slot runs once": partial(settled, cluster),
        "addresses are those of the records": partial(addressed, cluster),
        "nothing is left of what was removed": partial(swept, cluster),
    }
    claims |= {f"{h} is as planned": partial(well, cluster, h) for h in cluster.hosts}
    claims |= {f"{m} knows all addresses": partial(cluster.is_located, m) for m in cluster.managers}
    paths = ("/services", "/tasks", "/nodes", "/networks", "/secrets")
    claims |= {f"managers agree on {p}": partial(agree, cluster, p) for p in paths}
    for what, claim in claims.items():
        eventually(claim, what, within=CONVERGENCE, seen=lambda: monkey.story)
    differ = [host for host in cluster.hosts if "manager-state-differs" in cluster.log(host)]
    assert not differ, f"managers with another state, say {differ}\n{monkey.story}"
    assert not (wrong := wronged(cluster, monkey)), f"{wrong}\n{monkey.story}"
    tasks = cluster.tasks(STEADY, "m2")
    assert not (wrong := abandoned(monkey, history, tasks)), "\n".join([*wrong, monkey.story])


def wronged(cluster: Cluster, monkey: Monkey) -> list[str]:
    """Return log lines that declare a healthy node down during a one-way network fault."""
    verdicts = [
        (host, line)
        for host in cluster.hosts
        for line in cluster.log(host).splitlines()
        if " node-state " in line and line.endswith("state=down")
    ]
    problems = []
    for leader, line in verdicts:
        node = line.partition("hostname=")[2].split()[0]
        at = _monotonic(line.split()[0])
        culprits = monkey.culprits(at) if at > monkey.began else set[str]()
        one_way = culprits & {f"close {node}", f"close {leader}", f"mute {leader}"}
        if one_way and not monkey.silenced(node, at):
            problems.append(f"{leader}: {line} while {sorted(culprits)}")
    return problems


def abandoned(monkey: Monkey, history: Mapping[str, SeenTask], tasks: list[Json]) -> list[str]:
    """Return the tasks that survived a freeze of their host, and then stopped for no reason.

    A replacement may stop if its predecessor is back. ``tasks`` are the managers' current tasks.
    """
    history = dict(history)
    note_tasks(history, tasks, time.monotonic())
    wanted = {task["ID"] for task in tasks if task["DesiredState"] == "running"}
    spared = {ident: event.host for event in monkey.events for ident in event.broken.spared}
    problems = []
    for ident in spared.keys() & history.keys() - wanted:
        seen, end = history[ident], history[ident].ended
        standstills = [e.began for e in monkey.events if ident in e.broken.spared and e.began < end]
        # A rebooted node loses the task only when it reconnects, maybe much later.
        if monkey.ended_tasks(spared[ident], since=max(standstills, default=end), until=end):
            continue
        slot = [other for other in history.values() if other.task["Slot"] == seen.task["Slot"]]
        if not any(_outlasts(other, seen, wanted) for other in slot):
            story = "\n".join(_task_line(other, monkey.began) for other in slot)
            problems.append(f"{ident} on {spared[ident]} was stopped; its slot:\n{story}")
    return problems


def _task_line(seen: SeenTask, began: float) -> str:
    task = seen.task
    return (
        f"  {seen.first_seen - began:.0f} to {seen.ended - began:.0f}: {task['ID']} on "
        f"{task.get('NodeID')} shall be {task['DesiredState']} and is {task['Status']['State']}"
    )


def _outlasts(elder: SeenTask, seen: SeenTask, wanted: Collection[str]) -> bool:
    """Whether ``elder`` started before ``seen`` and still ran when ``seen`` ended."""
    went_on = elder.task["ID"] in wanted or elder.ended >= seen.ended
    return elder.first_seen < seen.first_seen and went_on


def _monotonic(stamp: str) -> float:
    """Convert a log time stamp to the monotonic clock."""
    at = dt.datetime.fromisoformat(f"{stamp.rstrip('Z')[:26]}+00:00")
    return time.monotonic() - (dt.datetime.now(dt.UTC) - at).total_seconds()


#: Matches before each line that begins with a time stamp.
_ENTRY_START: Final = re.compile(r"^(?=\d{4}-\d\d-\d\dT)", re.MULTILINE)


def fatal(logs: Mapping[str, str], monkey: Monkey) -> list[str]:
    """Return the log entries that show an unexpected exit or a bug.

    Each comes with its traceback. A change that the kernel refused does not count: it is retried.
    Nor does a request that failed in an earlier release, whose bugs stay: 0.2.0 can fail a request
    that is still open when the daemon stops.
    """
    errors = []
    for host, log in logs.items():
        is_release = False
        for entry in _ENTRY_START.split(log):
            line = entry.partition("\n")[0]
            if started := re.search(r"\] starting .*version=(\S+)", line):
                is_release = started[1] != __version__
            if "forwarding-failed" in line or (is_release and "] handler-failed" in line):
                continue
            is_error = "[error" in line or "[critical" in line
            if "\nTraceback" in f"\n{entry}" or (is_error and not _is_expected(host, line, monkey)):
                errors.append(f"{host}: {entry.rstrip()}")
    return errors


def _is_expected(host: str, line: str, monkey: Monkey) -> bool:
    """Whether an error is the intended answer to a fault of that moment."""
    culprits = monkey.culprits(_monotonic(line.split(maxsplit=1)[0]))
    if "code=disk-failed" in line:
        return f"fill-disk {host}" in culprits
    if "manager-lost-its-log" in line:
        return any(name.startswith("roll-back ") for name in culprits)
    if "no member of Raft any more" in line:  # it was promoted again before it applied its demotion
        return any(name.startswith(("demote ", "swap-roles ", "roll-back ")) for name in culprits)
    return " manager-stopped " in line and f"roll-back {host}" in culprits


def state(cluster: Cluster, host: str) -> str:
    """Dump a host's network state and containers, to debug a failed audit."""
    results = [
        cluster.swarmlet(host, "network", "plan", check=False),
        cluster.swarmlet(host, "network", "doctor", check=False),
        cluster.engine(host, "ps", "-a", "--no-trunc", check=False),
        cluster.playground.run(host, "nft", "list", "ruleset", check=False),
        cluster.playground.run(host, "ip", "route", "show", "table", "all", check=False),
        cluster.playground.run(host, "cat", "/proc/net/nf_conntrack", check=False),
    ]
    return "\n\n".join(done.stdout + done.stderr for done in results)
