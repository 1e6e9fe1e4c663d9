"""The trials. Each yields its verdicts; its docstring is its line in the help."""

import itertools
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

from scripts.booted_machines import clients, postgres, steps
from scripts.booted_machines.cluster import IMAGE, Cluster
from scripts.booted_machines.machine import Machine


class Verdict(NamedTuple):
    is_right: bool
    claim: str
    evidence: object = ""


class MemoryShortage(NamedTuple):
    """How short of memory a machine has been since its boot."""

    oom_kills: int
    stalled_seconds: float


_VOLUMES: Final = "/var/lib/docker/volumes"

#: systemd gives the engine 90 s to stop, and then stray processes as much again.
_LONG_STOP: Final = 200

#: The files and links that are younger than the machine's boot, with checksums and targets.
_WRITTEN_BY_SETUP: Final = (
    "cd /; places='etc opt usr var/lib/swarmlet/identity';"
    " find $places -newer run/before-setup -type f -exec md5sum {} +;"
    " find $places -newer run/before-setup -type l -printf '%l  %p\\n'"
)
_READ_AGAIN: Final = (
    'cd /; while read -r path; do if [ -L "$path" ]; then echo "$(readlink "$path")  $path";'
    ' else md5sum "$path"; fi; done 2>&1; true'
)

#: The application's containers, with the times of their starts.
_APPLICATION: Final = (
    "docker inspect --format '{{.Id}} {{.State.StartedAt}}' $(docker ps -qf name=^app_) | sort"
)

#: Like a pool of workers: many small processes, and a new one for each that the kernel kills.
_FILL_MEMORY: Final = (
    "while :; do dd if=/dev/zero bs=25M count=1 2>/dev/null | sleep 1000 & sleep 1; done"
)
_FILL_PROCESSOR: Final = "for n in $(seq 50); do while :; do :; done & done; wait"
_OVERLOAD_SECONDS: Final = 180

#: A kernel can reclaim its last caches for minutes before it kills a process. So the memory also
#: counts as full if processes have waited for it this long.
_MEMORY_STALL_SECONDS: Final = 30

#: The command lines of the processes that must outlive any task, as patterns for pgrep.
_PROTECTED: Final = {
    "the daemon": "bin/swarmle[t] daemon",
    "the proxy": "bin/haprox[y] ",
    "the DNS server": "swarmlet.net.[r]esolver",
}


def setup(cluster: Cluster) -> Iterator[Verdict]:
    """The power is cut as soon as setup has ended."""
    written = {machine: machine.run(_WRITTEN_BY_SETUP).splitlines() for machine in cluster.machines}
    cluster.cut_power()
    cluster.switch_on()
    for machine, before in written.items():
        paths = [line.partition("  ")[2] for line in before]
        after = machine.run(_READ_AGAIN, stdin="\n".join([*paths, ""])).splitlines()
        lost = [path for path, line in zip(paths, before, strict=True) if line not in after]
        is_right = "etc/systemd/system/swarmletd.service" in paths and not lost
        evidence = " ".join([f"{len(lost)} of {len(paths)} differ", *lost[:5]])
        yield Verdict(is_right, f"{machine.name} has the files that setup wrote", evidence)
    cluster.deploy()
    yield Verdict(is_right=True, claim="the cluster runs an application afterwards")


def reboot_worker(cluster: Cluster) -> Iterator[Verdict]:
    """The worker gets a plain reboot, while clients use the manager."""
    cluster.deploy()
    worker, entrances = cluster.worker, clients.web_entrances(cluster.manager)
    seconds = f"{_VOLUMES}/app_patience/_data/seconds"
    worker.run(f"echo {_LONG_STOP} >{seconds}")
    with ExitStack() as stack:
        tallies = {e.name: stack.enter_context(clients.steady_client(e.get)) for e in entrances}
        long_requests = {e.name: e.begin_long_request(worker.name) for e in entrances}
        boot_id = worker.reboot()
        steps.say(f"{worker.name} reboots")
        if any(curl.poll() is not None for curl in long_requests.values()):
            raise steps.StepFailed("a long request had ended before the reboot began")
        for name, curl in long_requests.items():
            answer = curl.communicate()[0].strip()
            yield Verdict(answer == "finished", f"a long request through {name} finishes", answer)
        worker.wait_for_boot(after=boot_id)
        yield _application_returns(cluster)
    for name, tally in tallies.items():
        yield Verdict(not tally.failures, f"no request through {name} fails", tally)
    has_finished = not worker.run(f"[ ! -e {seconds} ] || rm -v {seconds}")
    yield Verdict(has_finished, f"a task gets {_LONG_STOP} s of its grace period")


def reboot_both(cluster: Cluster) -> Iterator[Verdict]:
    """Both machines get a plain reboot in the same minute."""
    cluster.deploy()
    boot_ids = {machine: machine.reboot() for machine in cluster.machines}
    steps.say("both machines reboot")
    for machine, boot_id in boot_ids.items():
        machine.wait_for_boot(after=boot_id)
    yield _application_returns(cluster)


def power_cut(cluster: Cluster) -> Iterator[Verdict]:
    """The power is cut while a client writes to a database, and right after a new secret."""
    cluster.deploy()
    database, numbers = clients.database(cluster.manager), itertools.count()

    def add_row() -> str:
        row = str(next(numbers))
        return row if database.get(f"/cgi-bin/add?{row}") == "saved" else "a wrong answer"

    with clients.steady_client(add_row) as rows:
        steps.wait_until("the database has 20 rows", lambda: len(rows.answers) >= 20)
        secret = cluster.swarmlet("secret", "create", "last-moment", "-", stdin="text")
        cluster.cut_power()
    cluster.switch_on()
    yield _application_returns(cluster)
    lost = set(rows.answers) - set(database.get("/rows").split())
    yield Verdict(
        not lost, "all acknowledged rows exist", f"{len(lost)} of {len(rows.answers)} lost"
    )
    yield Verdict(secret in cluster.swarmlet("secret", "ls", "--quiet"), "the secret exists")


def postgres_copy(cluster: Cluster) -> Iterator[Verdict]:
    """The power is cut while PostgreSQL commits, and only the machine of its copy comes back."""
    manager, worker = cluster.machines
    postgres.deploy(cluster)
    insert = partial(postgres.query, cluster, "INSERT INTO t DEFAULT VALUES RETURNING id")
    with clients.steady_client(insert) as rows:
        steps.wait_until("the database has 20 rows", lambda: len(rows.answers) >= 20)
        cluster.cut_power()
    manager.switch_on()
    manager.wait_for_boot()
    take_over = ("volume", "move", postgres.VOLUME, manager.name, f"--from={manager.name}")
    steps.wait_until("the copy takes over", lambda: cluster.swarmlet(*take_over))
    select = partial(postgres.query, cluster, "SELECT id FROM t")
    steps.wait_until("the database answers", partial(postgres.query, cluster, "SELECT 1"))
    lost = set(rows.answers) - set(select().split())
    evidence = f"{len(lost)} of {len(rows.answers)} lost"
    yield Verdict(not lost, "the copy has all acknowledged commits", evidence)
    worker.switch_on()
    worker.wait_for_boot()
    postgres.wait_for_copy(cluster, worker.name)
    yield Verdict(bool(insert()), "the old machine returns as the copy, and commits go on")
    cluster.swarmlet("service", "rm", postgres.SERVICE)


def leak(cluster: Cluster) -> Iterator[Verdict]:
    """On each machine, a task without a limit leaks memory, beside the application."""
    cluster.deploy()
    pids = {machine: _protected_pids(machine) for machine in cluster.machines}
    containers = {machine: machine.run(_APPLICATION) for machine in cluster.machines}
    downs = _count_downs(cluster)
    entrances = clients.web_entrances(cluster.manager)
    database, numbers = clients.database(cluster.manager), itertools.count(time.time_ns())
    name = f"leak-{time.time_ns()}"  # or the problem of an earlier round could pass for its own

    def add_row() -> str:
        row = str(next(numbers))
        return row if database.get(f"/cgi-bin/add?{row}") == "saved" else "a wrong answer"

    with ExitStack() as stack:
        tallies = {e.name: stack.enter_context(clients.steady_client(e.get)) for e in entrances}
        tallies[database.name] = rows = stack.enter_context(clients.steady_client(add_row))
        _start_everywhere(cluster, name, _FILL_MEMORY)
        stack.callback(cluster.swarmlet, "service", "rm", name)
        for machine in cluster.machines:
            _wait_for_exit(machine, name)
            problem = f"node {machine.name} was short of memory because of {name}"
            steps.wait_until(f"status says: {problem}", partial(_status_has, cluster, problem))
            yield Verdict(is_right=True, claim=f"status names the task that filled {machine.name}")
        errors = cluster.swarmlet("service", "ps", "--no-trunc", "--format={{.Error}}", name)
        were_ended = errors.count("ended by its node") == len(cluster.machines)
        yield Verdict(were_ended, "each node has ended its leaking task", errors)
    for entrance, tally in tallies.items():
        yield Verdict(not tally.failures, f"no request through {entrance} fails", tally)
    lost = set(rows.answers) - set(database.get("/rows").split())
    yield Verdict(not lost, "all acknowledged rows exist", f"{len(lost)} lost")
    for machine in cluster.machines:
        are_same = machine.run(_APPLICATION) == containers[machine]
        yield Verdict(are_same, f"the application's containers on {machine.name} run on")
        yield _processes_stay(machine, pids[machine])
    downs = _count_downs(cluster) - downs
    yield Verdict(downs == 0, "no node is called down", f"{downs} times")


def memory(cluster: Cluster) -> Iterator[Verdict]:
    """On each machine, a task that may not be ended keeps the tasks' memory full."""
    cluster.deploy()
    before = {machine: _memory_shortage(machine) for machine in cluster.machines}
    cluster.swarmlet("update", "--no-end-runaway-tasks")  # or the memory would never be full
    try:
        yield from _overload(cluster, "memory", _FILL_MEMORY)
    finally:
        cluster.swarmlet("update", "--end-runaway-tasks")
    for machine in cluster.machines:
        check = machine.run("swarmlet doctor --only task-cap; :")
        yield Verdict("get at most" in check, f"the tasks of {machine.name} share a cap", check)
        after = _memory_shortage(machine)
        kills = after.oom_kills - before[machine].oom_kills
        stalled = after.stalled_seconds - before[machine].stalled_seconds
        was_full = kills > 0 or stalled >= _MEMORY_STALL_SECONDS
        evidence = f"{kills} OOM kills; processes waited for memory for {stalled:.0f} s"
        yield Verdict(was_full, f"the memory of {machine.name} was full", evidence)


def processor(cluster: Cluster) -> Iterator[Verdict]:
    """On each machine, a task without a limit runs 50 busy processes."""
    cluster.deploy()
    yield from _overload(cluster, "processor", _FILL_PROCESSOR)


def killed_backup(cluster: Cluster) -> Iterator[Verdict]:
    """The kernel's OOM killer strikes once during a backup."""
    cluster.deploy()
    worker = cluster.worker
    before = _protected_pids(worker)
    cluster.swarmlet("secret", "create", "restic", "-", stdin="RESTIC_PASSWORD=secret")
    worker.run("mkdir /srv/backups")
    options = ["--detach", "--to=/srv/backups", "--secret=restic"]
    cluster.swarmlet("volume", "backup", *options, "app_rows")
    init = "restic init( --repository-version=1)?"
    find = f"until pid=$(pgrep -xf '{init}'); do sleep 0.2; done; cat /proc/$pid/cgroup"
    cgroup = worker.run(f"{find}; echo f >/proc/sysrq-trigger")
    yield Verdict("swarmletd" not in cgroup, "restic runs outside the daemon's reserves", cgroup)
    victim = worker.run("until dmesg | tail -5 | grep 'Killed process'; do sleep 1; done")
    yield Verdict("(restic)" in victim, "the kernel chooses restic", victim)
    yield _application_returns(cluster)
    yield _processes_stay(worker, before)


def _application_returns(cluster: Cluster) -> Verdict:
    claim = "all tasks run and answer afterwards, whatever their restart condition"
    try:
        cluster.wait_for_application()
    except steps.StepFailed as error:
        return Verdict(is_right=False, claim=claim, evidence=error)
    return Verdict(is_right=True, claim=claim)


def _overload(cluster: Cluster, name: str, script: str) -> Iterator[Verdict]:
    """Run a script as a task on each machine for some minutes, and judge what it did to them."""
    pids = {machine: _protected_pids(machine) for machine in cluster.machines}
    downs = _count_downs(cluster)
    port, route = clients.web_entrances(cluster.manager)
    steps.say(f"filling the {name} …")
    with clients.steady_client(port.get) as by_port, clients.steady_client(route.get) as by_route:
        _start_everywhere(cluster, name, script)
        time.sleep(_OVERLOAD_SECONDS)
        for machine in cluster.machines:
            _wait_for_exit(machine, name)
    # They get no verdict: the application shares the cap and the processors with that task.
    steps.say(f"requests through {port.name}: {by_port}")
    steps.say(f"requests through {route.name}: {by_route}")
    yield _application_returns(cluster)
    for machine, before in pids.items():
        yield _processes_stay(machine, before)
    downs = _count_downs(cluster) - downs
    yield Verdict(downs == 0, "no node is called down", f"{downs} times")
    cluster.swarmlet("service", "rm", name)


def _start_everywhere(cluster: Cluster, name: str, script: str) -> None:
    # The task ends by itself, since a machine that is overwhelmed could not be told to end it.
    # Its shell starts no program after the sleep: with the memory full, that can take minutes.
    command = ["sh", "-c", f"({script}) & sleep {_OVERLOAD_SECONDS}"]
    options = ["--detach", "--mode=global-job", "--restart-condition=none", f"--name={name}"]
    cluster.swarmlet("service", "create", *options, IMAGE, *command)


def _status_has(cluster: Cluster, text: str) -> bool:
    return text in cluster.manager.run("swarmlet status; :")  # a problem makes it fail


def _wait_for_exit(machine: Machine, service: str) -> None:
    exited = f"docker ps --quiet --filter status=exited --filter name=^{service}"
    steps.wait_until(f"the task on {machine.name} has ended", lambda: machine.run(exited))


def _protected_pids(machine: Machine) -> dict[str, str]:
    """The newest process of each kind. Raises StepFailed if one is missing."""
    pids = machine.run(" && ".join(f"pgrep -nf '{pattern}'" for pattern in _PROTECTED.values()))
    return dict(zip(_PROTECTED, pids.split(), strict=True))


def _processes_stay(machine: Machine, before: dict[str, str]) -> Verdict:
    after = _protected_pids(machine)
    changes = [f"{name} was replaced" for name in before if after[name] != before[name]]
    claim = f"the daemon, the proxy and the DNS server of {machine.name} keep their process ids"
    return Verdict(not changes, claim, ", ".join(changes))


def _memory_shortage(machine: Machine) -> MemoryShortage:
    kills = machine.run("grep '^oom_kill ' /proc/vmstat").split()[1]
    microseconds = machine.run("grep '^some ' /proc/pressure/memory").partition("total=")[2]
    return MemoryShortage(int(kills), int(microseconds) / 1e6)


def _count_downs(cluster: Cluster) -> int:
    lines = cluster.manager.run("journalctl --boot --unit=swarmletd --output=cat").splitlines()
    return sum("node-state" in line and "state=down" in line for line in lines)


#: In the order in which they run. The first needs a cluster that setup has only just made.
TRIALS: Final[dict[str, Callable[[Cluster], Iterator[Verdict]]]] = {
    "setup": setup,
    "reboot-worker": reboot_worker,
    "reboot-both": reboot_both,
    "power-cut": power_cut,
    "postgres-copy": postgres_copy,
    "leak": leak,
    "memory": memory,
    "processor": processor,
    "killed-backup": killed_backup,
}
