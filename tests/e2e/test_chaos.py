"""Random faults under random writes and constant load; after healing, all invariants hold.

The oldest release creates the cluster. In the first round, hosts switch between the releases and
the current code while they lose power and network. Then all are upgraded, and every kind of fault
may happen. docs/design/playground.md lists the faults, checks and settings.
"""

import os
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace
from swarmlet.playground import api_calls, state
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.chaos import (
    audit,
    clocks,
    disks,
    faults,
    launcher,
    ledger,
    load,
    recovery,
    registers,
    vault,
    wishes,
)
from tests.e2e.chaos.history import task_history
from tests.e2e.chaos.monkey import SEED, Fault, Monkey
from tests.e2e.chaos.registers import Registers
from tests.e2e.chaos.trends import Trends
from tests.e2e.chaos.versions import Versions
from tests.e2e.chaos.writer import Writer
from tests.e2e.cluster import Cluster, diagnosed, eventually
from tests.releases import RELEASES, TODAY, unpacked

pytestmark = [pytest.mark.release]

#: Seconds of faults in all rounds together.
SECONDS: Final = float(os.environ.get("SWARMLET_CHAOS_SECONDS", "80"))

#: Seconds of faults in a round, after which all are healed and the cluster is checked.
ROUND: Final = 300.0

#: Seconds of the first round, in which managers run different releases.
MIXED: Final = min(ROUND, SECONDS / 4)

#: Kinds of faults that every release survives.
SURVIVED_BY_RELEASES: Final = ("kill", "kill-daemon", "kill-leader", "kill-engine", "cut", "split")

#: A manager whose daemon runs from the upgrade to the end, so that its trends are long.
LONG_LIVED: Final = f"m{SEED % 3 + 1}"

#: Hosts that a kind of fault leaves alone after the upgrade.
EXEMPT: Final = {
    **dict.fromkeys(("kill", "kill-daemon", "stop-daemon", "bounce", "renumber"), (LONG_LIVED,)),
    **dict.fromkeys(("boot-with-wrong-clock", "fill-disk", "roll-back"), (LONG_LIVED,)),
    **dict.fromkeys(("downgrade", "leave"), ("m1", "m2", "m3")),
}


@pytest.fixture
def cluster(make_playground):
    """A playground whose daemons are not started yet. Odd seeds turn on live-restore."""
    options = PlaygroundOptions(daemon=None, engine_args=("--live-restore",) if SEED % 2 else ())
    playground = make_playground(managers=3, workers=2, options=options)
    with diagnosed(playground):
        yield Cluster(playground)


@pytest.fixture
def packages(tmp_path):
    """The code of each release, and today's. A checkout without history has only today's."""
    try:
        return [*(unpacked(commit, tmp_path / "releases") for commit in RELEASES), TODAY]
    except pytest.skip.Exception:
        return [TODAY]


@pytest.mark.timeout(SECONDS * 3 + 900)
def test_the_cluster_survives_random_faults(cluster, packages, tmp_path):
    """After each round, no acknowledged write is lost, all tasks run, and nothing is left over.

    Failed requests to services are only counted and logged, with the faults that may explain them.
    """
    versions = Versions(cluster, packages)
    found_cluster(cluster)
    monkey = Monkey(cluster)
    cluster.create(faults.STEADY, "--replicas=3", "--restart-delay=100ms")
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    vault.create(cluster)
    writer = Writer(cluster, SEED, most=3, replicas=3, network="front", pause=1.0)
    clients = Registers([cluster.client(h, timeout=wishes.ANSWER) for h in cluster.hosts], SEED)
    clients.create()
    with clients, Trends(cluster) as trends, task_history(cluster) as history:
        with writer:
            rampage(monkey, faults_of_mixed_releases(versions), {}, MIXED)
            versions.upgrade_all()
            clients.are_upgraded = True
            cluster.wait_connected()
        check_writes(cluster, monkey, writer, clients)

        tmp_path.chmod(0o755)
        traffic = load.Load(cluster, tmp_path)
        furnish(cluster, tmp_path)
        ledger.create(cluster, tmp_path)
        rollbacks = disks.Rollbacks(tmp_path / "copies")
        with traffic, kept(cluster, traffic):
            eventually(partial(audit.settled, cluster), "all that was asked for runs")
            assert not traffic.wait_calm(), monkey.story
            for past in range(int(MIXED), int(SECONDS), int(ROUND)):
                rollbacks.copy_all(cluster)
                began = time.monotonic()
                with writer:
                    seconds = min(ROUND, SECONDS - past)
                    rampage(monkey, all_faults(versions, rollbacks), EXEMPT, seconds)
                notes = [note for note in traffic.notes() if note.at >= began]
                monkey.say(load.summary(notes, monkey.culprits, is_wish))
                check_writes(cluster, monkey, writer, clients)
                audit.audit(cluster, monkey, history)
                failed = traffic.wait_calm()
                assert not failed, "\n".join([*map(str, failed), monkey.story])
                check_hosts(cluster, monkey, trends, tmp_path)
                recovery.delete_logs_set_aside(cluster)
    monkey.say(f"done: {dict(sorted(monkey.done.items()))}")
    assert not (leaks := trends.leaks()), "\n".join([*leaks, monkey.story])


def found_cluster(cluster: Cluster) -> None:
    """Give each host a small disk and a clock, start the daemons, and form the cluster."""
    playground = cluster.playground
    playground.record = replace(playground.record, daemon=(*launcher.COMMAND, "daemon"))
    state.save_record(playground.layout, playground.record)
    for host in cluster.hosts:
        disks.mount(playground.layout.host(host).state_dir)
        clocks.set_offset(cluster, host, 0)
    playground.start_daemon(*cluster.hosts)
    api_calls.form_cluster(playground.layout, playground.record.hosts)


def faults_of_mixed_releases(versions: Versions) -> dict[str, Fault]:
    """Return the faults that are injected while managers run earlier releases."""
    of_hosts = faults.OF_HOSTS | faults.OF_NETWORKS
    kinds = {kind: of_hosts[kind] for kind in SURVIVED_BY_RELEASES}
    return kinds | {"install": versions.install, "rotate-secret": vault.rotate_secret}


def all_faults(versions: Versions, rollbacks: disks.Rollbacks) -> dict[str, Fault]:
    """Return the faults that are injected once all hosts are upgraded."""
    kinds = faults.OF_HOSTS | faults.OF_NETWORKS | wishes.WISHES
    kinds |= wishes.SLOW_WISHES if SECONDS > ROUND else {}
    return kinds | {
        "kill-leader": partial(faults.kill_leader, spared=LONG_LIVED),
        "shift-clock": clocks.shift_clock,
        "boot-with-wrong-clock": clocks.boot_with_wrong_clock,
        "fill-disk": disks.fill_disk,
        "roll-back": rollbacks.roll_back,
        "downgrade": versions.downgrade,
        "rotate-secret": vault.rotate_secret,
        "move-volume": ledger.move_volume,
    }


def rampage(
    monkey: Monkey,
    kinds: Mapping[str, Fault],
    exempt: Mapping[str, Collection[str]],
    seconds: float,
) -> None:
    """Inject random faults for a while, then heal all. SWARMLET_CHAOS_FAULTS limits the kinds."""
    if named := os.environ.get("SWARMLET_CHAOS_FAULTS"):
        kinds = {kind: fault for kind, fault in kinds.items() if kind in named.split(",")}
    until = time.monotonic() + seconds
    while kinds and time.monotonic() < until:
        monkey.act(kinds, exempt)
    monkey.mend_all()


def furnish(cluster: Cluster, folder: Path) -> None:
    """Create networks and services of all kinds, and a client of them on each node."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "--internal", "back")
    words = ("--restart-delay=100ms", "--update-failure-action=continue", *load.program(folder))
    serve = load.command("serve")
    # Only a task with a health check can be replaced without failed requests.
    health = (
        *("--health-cmd=wget -q -O /dev/null http://127.0.0.1/", "--health-interval=5s"),
        "--health-retries=5",
    )
    cluster.create(
        *("web", "--replicas=3", "--network=front", "--publish=8080:80", *health, *words),
        command=serve,
    )
    cluster.create(
        *("sticky", "--replicas=2", "--label=swarmlet.lb.sticky=client-ip"),
        *("--publish=8081:80", *health, *words),
        command=serve,
    )
    cluster.create(
        *("echo", "--replicas=2", "--network=front", "--publish=9000:9000/udp"),
        *(*health, *words),
        command=serve,
    )
    cluster.create(
        *("names", "--mode=global", "--network=back", "--endpoint-mode=dnsrr"),
        *(*health, *words),
        command=serve,
    )
    for host in cluster.hosts:
        cluster.create(
            *(f"client-{host}", "--network=front", "--network=back"),
            *(f"--env=ANSWERS={load.FOLDER}/{host}.answers", *words),
            f"--constraint=node.hostname=={host}",
            command=load.command("ask", *load.INSIDE),
        )


@contextmanager
def kept(cluster: Cluster, traffic: load.Load) -> Iterator[None]:
    """On failure, save all request records and the hosts' state beside the logs."""
    try:
        yield
    except BaseException:
        if folder := os.environ.get("SWARMLET_TEST_LOGS"):
            answers = sorted(traffic.notes())
            Path(folder, "answers").write_text("".join(f"{note}\n" for note in answers))
            for host in cluster.hosts:
                Path(folder, f"{host}-state").write_text(audit.state(cluster, host))
        raise


def is_wish(name: str) -> bool:
    """Whether a chaos step is an API operation that should make no request fail.

    Leaving does not count, since a node that left serves no requests.
    """
    kinds = {*wishes.WISHES, *wishes.SLOW_WISHES, "rotate-secret", "move-volume"}
    return name.partition(" ")[0] in kinds - {"leave"}


def check_writes(cluster: Cluster, monkey: Monkey, writer: Writer, clients: Registers) -> None:
    """Fail if an acknowledged write is missing, or the history is not linearizable."""
    wait = partial(eventually, seen=lambda: monkey.story)
    for host in cluster.managers:
        for key in registers.KEYS:
            wait(partial(clients.read, cluster.client(host), key), f"{host} vouches for {key}")
    services = wait(partial(wishes.confirmed, cluster.client("m1"), "/services"), "m1 is current")
    assert not (wrong := writer.wrong(services)), f"{wrong}\n{monkey.story}"
    history = clients.history
    assert not (wrong := registers.violations(history)), "\n".join([*wrong, monkey.story])
    counts = Counter(op.kind for op in history)
    monkey.say(
        f"linearizable: {counts['read']} reads, {counts['add']} acknowledged writes, "
        f"{counts['refused']} refused, {counts['write'] - len(registers.KEYS)} without an answer"
    )
    assert counts["add"], monkey.story


def check_hosts(cluster: Cluster, monkey: Monkey, trends: Trends, folder: Path) -> None:
    """Fail if a secret or the volume is wrong, or a log has an error. Log resource trends."""
    wait = partial(eventually, within=audit.CONVERGENCE, seen=lambda: monkey.story)
    wait(partial(vault.is_delivered, cluster), "tasks have their secret")
    wait(partial(ledger.is_complete, cluster, folder), "the volume has all lines")
    monkey.say(ledger.summary(folder))
    assert not vault.hosts_with_plaintext(cluster), monkey.story
    logs = {host: cluster.log(host) for host in cluster.hosts}
    assert not (errors := audit.fatal(logs, monkey)), "\n".join([*errors, monkey.story])
    monkey.say("\n  ".join(["footprints:", *trends.summary()]))
