"""Benchmarks for the smallest machines: limited hosts, and the disk writes of an idle cluster."""

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from scripts.benchmarks.figures import Figure, at_most
from scripts.benchmarks.guestbook import Guestbook
from scripts.benchmarks.lab import HOSTS, MANAGERS, Lab, say, until
from scripts.practice_hosts import images
from swarmlet.errors import FailedPrecondition
from swarmlet.model.peaks import PEAK_WINDOW
from swarmlet.playground import api_calls, cgroups
from swarmlet.playground.playground import Playground
from swarmlet.runtime.clock import SECOND

#: The limits of a host with its engine and containers: bytes, and microseconds of each 100 ms.
MEMORY_LIMIT: Final = 512 << 20
CPU_QUOTA: Final = 50_000

SETTLE_SECONDS: Final = 15.0
IDLE_SECONDS: Final = PEAK_WINDOW / SECOND


def small_hosts(trials: int) -> list[Figure]:
    """Run the tutorial's application on limited hosts, through an update and a lost leader."""
    images.require_programs()
    down, killed, peaks = zip(*(_run_limited() for _ in range(trials)), strict=True)
    name = "hosts of 512 MiB and half a core"
    return [
        Figure(f"{name}: healthy nodes declared down", "", down, at_most(0, worst=0)),
        Figure(f"{name}: processes killed for memory", "", killed, at_most(0, worst=0)),
        Figure(f"{name}: most memory of a host, without caches", "MiB", peaks),
    ]


def _run_limited() -> tuple[int, int, float]:
    with Playground.up(f"bench-small-{os.getpid()}", managers=3, workers=0) as playground:
        lab, guestbook = Lab(playground), Guestbook(playground)
        folders = [_limit(playground, host) for host in MANAGERS]
        # Memory counts only from a process's start in the cgroup, so all hosts start anew in it.
        playground.kill(*MANAGERS)
        _start_limited(playground, *MANAGERS)
        api_calls.wait_ready(lab.client(lab.leader()), set(MANAGERS))
        logs = {host: playground.layout.host(host).log for host in MANAGERS}
        offsets = {host: path.stat().st_size for host, path in logs.items()}
        peak = 0.0
        for version in (1, 2):
            say(f"   deploying version {version}")
            guestbook.deploy(lab.leader(), version)
            peak = max(peak, *map(_used_mib, folders))
        until(lambda: "Hello" in guestbook.page("m1", "Hello"), "a new entry", poll=0.5)
        lost = lab.leader()
        survivor = next(host for host in MANAGERS if host != lost)
        say(f"   cutting the power of the leader {lost}")
        playground.kill(lost)
        until(lambda: _states(lab, survivor)[lost] == "down", "the lost leader is down", poll=0.5)
        _start_limited(playground, lost)
        until(lambda: set(_states(lab, survivor).values()) == {"ready"}, "it returns", poll=0.5)
        for host in MANAGERS:
            until(lambda h=host: "Hello" in guestbook.page(h), "the entry is kept", poll=0.5)
        text = b"".join(path.read_bytes()[offsets[host] :] for host, path in logs.items()).decode()
        down = re.findall(r"node-state .*hostname=(\w+) .*state=\S*down", text, re.IGNORECASE)
        if lost not in down:
            raise FailedPrecondition("the logs do not show which nodes were declared down")
        return len(down) - 1, sum(map(_oom_kills, folders)), max(peak, *map(_used_mib, folders))


def _states(lab: Lab, host: str) -> dict[str, str]:
    nodes = lab.client(host).get("/nodes")
    return {node["Description"]["Hostname"]: node["Status"]["State"] for node in nodes}


def _v1_roots() -> dict[str, Path]:
    """The mount points of cgroup v1 by controller."""
    mounts = (path for path, kind in cgroups.hierarchies() if kind == "cgroup")
    return {controller: path for path in mounts for controller in path.name.split(",")}


def _limit(playground: Playground, host: str) -> Path:
    """Set the limits of a host's cgroup, and return the folder with its memory figures."""
    paths, roots = playground.layout.host(host), _v1_roots()
    if "memory" in roots:
        for controller in ("memory", "cpu"):
            (roots[controller] / paths.processes_cgroup).mkdir(parents=True, exist_ok=True)
        (roots["cpu"] / paths.cgroup / "cpu.cfs_quota_us").write_text(str(CPU_QUOTA))
        folder = roots["memory"] / paths.cgroup
        (folder / "memory.limit_in_bytes").write_text(str(MEMORY_LIMIT))
        (folder / "memory.swappiness").write_text("0")
        return folder
    root = cgroups.process_hierarchy()
    for parent in reversed(Path(paths.cgroup).parents):
        (root / parent / "cgroup.subtree_control").write_text("+cpu +memory")
    folder = root / paths.cgroup
    (folder / "cpu.max").write_text(f"{CPU_QUOTA} 100000")
    (folder / "memory.max").write_text(str(MEMORY_LIMIT))
    with suppress(OSError):  # the kernel has no swap
        (folder / "memory.swap.max").write_text("0")
    return folder


def _start_limited(playground: Playground, *hosts: str) -> None:
    """Boot hosts within their limits.

    With cgroup v1 the playground places processes only in its own hierarchy. They inherit the
    others from this process, which therefore enters a host's cgroups while the host boots.
    """
    roots = _v1_roots()
    if "memory" not in roots:
        playground.start(*hosts)
        return
    own = dict(re.findall(r":(?=[\w,]*\b(memory|cpu)\b)[\w,]+:/(.*)", _own_cgroups()))
    for host in hosts:
        try:
            for controller in own:
                _enter(roots[controller] / playground.layout.host(host).processes_cgroup)
            playground.start(host)
        finally:
            for controller, cgroup in own.items():
                former = roots[controller] / cgroup  # a container sees only its own, as the root
                _enter(former if former.exists() else roots[controller])


def _own_cgroups() -> str:
    return Path("/proc/self/cgroup").read_text()


def _enter(folder: Path) -> None:
    (folder / "cgroup.procs").write_text(str(os.getpid()))


def _used_mib(folder: Path) -> float:
    counters = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
    return int(counters.get("total_rss") or counters["anon"]) / 2**20


def _oom_kills(folder: Path) -> int:
    files = [*folder.glob("memory.events"), *folder.rglob("memory.oom_control")]
    return sum(int(n) for f in files for n in re.findall(r"\boom_kill (\d+)", f.read_text()))


def idle_disk(lab: Lab, trials: int) -> list[Figure]:
    """Count what five daemons with 50 tasks write while nothing happens, their logs included.

    A trial lasts for one window of peaks, at the end of which each node appends a line.
    """
    leader = lab.settle()
    service = lab.create_running(leader, 50)
    time.sleep(SETTLE_SECONDS)
    rates = []
    for _ in range(trials):
        before = _written_bytes(lab)
        time.sleep(IDLE_SECONDS)
        rates.append((_written_bytes(lab) - before) / 1024 * 60 / IDLE_SECONDS)
    lab.remove(leader, service)
    return [Figure("five idle nodes, 50 tasks: disk writes", "KiB/min", tuple(rates), at_most(12))]


def _written_bytes(lab: Lab) -> int:
    """The bytes of pages that the daemons have made dirty so far."""
    texts = (Path(f"/proc/{lab.playground.host(h).daemon_pid}/io").read_text() for h in HOSTS)
    return sum(int(re.findall(r"^write_bytes: (\d+)", text, re.MULTILINE)[0]) for text in texts)
