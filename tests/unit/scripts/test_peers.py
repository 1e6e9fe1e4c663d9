"""The comparison with Docker Swarm and Nomad: its table, its turns and Nomad's configuration."""

import os
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
from scripts.benchmarks import memory
from scripts.benchmarks.peers import table
from scripts.benchmarks.peers.__main__ import Comparison
from scripts.benchmarks.peers.hosts import Hosts
from scripts.benchmarks.peers.nomad import agent_config
from scripts.benchmarks.peers.steps import STEPS, CannotRunHere, Step
from scripts.benchmarks.peers.table import NOMAD, SWARM, SWARMLET, Sample

from tests.needs import needs

ROOT = Path(__file__).parents[3]


def last_row(step, *samples):
    text = table.table(table.by_quantity(Sample(*sample) for sample in samples), [step])
    return [cell.strip() for cell in text.splitlines()[-1].split("|")[2:-1]]


def test_a_row_has_medians_with_ranges_and_the_ratio_to_the_faster_peer():
    ours = [(SWARMLET, "update", value) for value in (3, 4, 50)]
    row = last_row("update", *ours, (SWARM, "update", 20), (NOMAD, "update", 10))
    assert row == ["4 s (3–50)", "20 s", "10 s", "", "0.40 × Nomad"]


def test_the_better_rate_is_the_higher_one():
    rates = (SWARMLET, "writes", 6), (SWARM, "writes", 2), (NOMAD, "writes", 4)
    assert last_row("writes", *rates)[-1] == "1.50 × Nomad"


def test_a_line_without_a_peer_has_no_ratio():
    assert last_row("lost-replica", (SWARMLET, "gap", 2)) == ["2 s", "", "", "", ""]


def test_podman_is_compared_with_the_peers_under_docker():
    sizes = (SWARMLET, "node-podman", 100), (SWARM, "node", 200)
    assert last_row("memory", *sizes)[-1] == "0.50 × Docker Swarm"


@needs("root")
def test_memory_that_processes_share_counts_once():
    data = b"x" * 50_000_000
    alone = memory.megabytes([os.getpid()])
    assert len(data) / 1e6 < alone
    assert memory.megabytes([os.getpid(), os.getpid()]) < alone + len(data) / 1e6


def test_every_step_has_lines_in_the_table():
    assert STEPS.keys() == table.LINES.keys()


def test_new_table_replaces_only_the_text_between_the_markers():
    page = f"before\n{table.BEGIN}\nold\n{table.END}\nafter\n"
    assert table.replace_table(page, "new") == page.replace("old", "new")


@pytest.fixture
def clusters(monkeypatch):
    """Replaces playgrounds with a list of their starts and ends."""
    events = []

    @contextmanager
    def up(_suffix, engine):
        events.append(f"{engine} up")
        yield None
        events.append(f"{engine} down")

    monkeypatch.setattr(Hosts, "up", up)
    return events


def a_peer(name):
    methods = dict.fromkeys(("require_programs", "wait_healthy", "version"), str)
    fields = {"name": name, "engine": name, "cluster": nullcontext, "__init__": lambda *_: None}
    return type(name, (), methods | fields)


def counting(system, trials):
    return ([Sample(system.name, "writes", trial)] for trial in range(trials))


def test_systems_take_turns_trial_by_trial_in_changing_order(monkeypatch, clusters):
    kinds = a_peer("a"), a_peer("b")
    monkeypatch.setitem(STEPS, "writes", Step(counting, 3, kinds))
    comparison = Comparison(None)
    comparison.run(["writes"], kinds)
    assert "".join(sample.system for sample in comparison.samples) == "abbaab"
    assert sorted(clusters) == ["a down", "a up", "b down", "b up"]


@pytest.mark.parametrize(
    ("error", "failures", "formed"),
    [(ConnectionError("refused"), ["a, update: refused"], 2), (CannotRunHere("no IPVS"), [], 1)],
)
def test_a_run_continues_after_a_step_that_fails(monkeypatch, clusters, error, failures, formed):
    def failing(system, trials):
        yield [Sample(system.name, "update", 1)]
        raise error

    kinds = (a_peer("a"),)
    monkeypatch.setitem(STEPS, "update", Step(failing, 2, kinds))
    monkeypatch.setitem(STEPS, "writes", Step(counting, 1, kinds))
    comparison = Comparison(None)
    comparison.run(["update", "writes"], kinds)
    assert comparison.samples == [("a", "update", 1), ("a", "writes", 0)]
    assert comparison.failures == failures
    assert ("no IPVS" in comparison.report(["update"])) == (not failures)
    assert clusters == ["a up", "a down"] * formed


def test_nomad_is_configured_to_contact_only_the_other_hosts():
    addresses = {"m1": "10.99.0.1", "m2": "10.99.0.2", "m3": "10.99.0.3"}
    config = agent_config("m1", addresses, Path("/data"), Path("/engine.sock"))
    denied = set(config["client"]["options"]["fingerprint.denylist"].split(","))
    assert denied >= {"env_aws", "env_gce", "env_azure", "env_digitalocean", "consul"}
    assert config["disable_update_check"]
    assert config["consul"] == dict.fromkeys(
        ("auto_advertise", "server_auto_join", "client_auto_join"), False
    )


def test_benchmarks_load_without_the_packages_of_the_tests():
    code = (
        "import sys; sys.modules.update(pytest=None, pyte=None, playwright=None); "
        "import scripts.benchmarks.peers.__main__, scripts.benchmarks.hollow.__main__"
    )
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
