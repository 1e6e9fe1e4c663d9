"""The chaos test's final checks fail for a cluster that is in a wrong state."""

import datetime as dt
import time
from types import SimpleNamespace

import pytest
from swarmlet import __version__

from tests.e2e.chaos import audit, ledger, vault
from tests.e2e.chaos.history import note_tasks
from tests.e2e.chaos.monkey import Broken, Event, Monkey

FULL = "[error    ] fatal    code=disk-failed reason='No space left on device'"
ANEW = "[error    ] manager-resyncing"
BEHIND = "[error    ] manager-stopped    reason='its log is an older copy'"


def monkey_after(kind, host, *, ago=0.0, spared=()):
    monkey, at = Monkey(None), time.monotonic() - ago
    monkey.events.append(Event(kind, host, at - 5, Broken("", spared=spared), at + 60))
    return monkey


@pytest.mark.parametrize(
    ("line", "kind", "host", "ago", "count"),
    [
        (FULL, "fill-disk", "m1", 0, 0),
        (FULL, "fill-disk", "m2", 0, 1),
        (FULL, "fill-disk", "m1", 600, 1),
        (BEHIND, "roll-back", "m1", 0, 0),
        (BEHIND, "roll-back", "m2", 0, 1),
        (BEHIND, "fill-disk", "m1", 0, 1),
        (f"{ANEW} reason='this manager is no member of Raft any more'", "swap-roles", "m1", 0, 0),
        (f"{ANEW} reason='this manager is no member of Raft any more'", "cut", "m1", 0, 1),
        (f"{ANEW} reason='its state differs'", "swap-roles", "m1", 0, 1),
        ("[error    ] handler-failed", "fill-disk", "m1", 0, 1),
    ],
)
def test_the_audit_accepts_a_logged_error_only_after_a_fault_that_explains_it(
    line, kind, host, ago, count
):
    log = f"{dt.datetime.now(dt.UTC):%Y-%m-%dT%H:%M:%S.%f}Z {line}"
    assert len(audit.fatal({"m1": log}, monkey_after(kind, host, ago=ago))) == count


@pytest.mark.parametrize(
    ("version", "event", "count"),
    [(__version__, "handler-failed", 1), ("0.2.0", "handler-failed", 0), ("0.2.0", "fatal", 1)],
)
def test_the_audit_tolerates_a_crashed_request_only_in_an_older_swarmlet_version(
    version, event, count
):
    now = f"{dt.datetime.now(dt.UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
    log = (
        f"{now} [info     ] starting   version=0.1.0\n"
        f"{now} [info     ] starting   version={version}\n"
        f"{now} [error    ] {event}\nTraceback (most recent call last):\nRuntimeError: closed\n"
        f"{now} [info     ] stopping\n"
    )
    errors = audit.fatal({"m1": log}, monkey_after("cut", "m1"))
    assert [error.splitlines()[-1] for error in errors] == ["RuntimeError: closed"] * count


def task(ident, state, version):
    desired = "running" if state == "running" else "shutdown"
    fields = {"ID": ident, "Slot": 1, "DesiredState": desired}
    return fields | {"Status": {"State": state}, "Version": {"Index": version}}


@pytest.mark.parametrize(("stays", "stops", "count"), [("old", "new", 0), ("new", "old", 1)])
def test_after_a_node_freeze_the_audit_allows_stopping_the_new_task_but_not_the_old(
    stays, stops, count
):
    monkey, history = monkey_after("freeze", "w1", ago=30, spared=["old", "new"]), {}
    note_tasks(history, [task("old", "running", 1)], time.monotonic() - 60)
    note_tasks(history, [task("new", "running", 2)], time.monotonic() - 30)
    now = [task(stays, "running", 3), task(stops, "shutdown", 3)]
    assert len(audit.abandoned(monkey, history, now)) == count


def with_container(text, answer=None):
    """A fake cluster with one container, in which every command prints ``text``."""
    return SimpleNamespace(
        containers=lambda _: [{"Host": "m1", "Id": "1", "Names": ["/task"]}],
        engine=lambda *_: SimpleNamespace(stdout=text),
        client=lambda _: SimpleNamespace(get=lambda _: answer),
    )


def test_the_audit_fails_for_a_volume_that_lacks_an_acknowledged_line(tmp_path):
    (tmp_path / "acknowledged").write_text("a\nb\n")
    assert ledger.is_complete(with_container("a\nb\nc\n"), tmp_path)
    with pytest.raises(AssertionError, match="lacks 1 of 2 lines"):
        ledger.is_complete(with_container("b\nc\n"), tmp_path)


def test_the_audit_fails_for_a_task_with_an_old_secret():
    service = {"Spec": {"TaskTemplate": {"ContainerSpec": {"Secrets": [{"SecretName": "new"}]}}}}
    assert vault.is_delivered(with_container(f"{vault.PLAINTEXT}new", service))
    with pytest.raises(AssertionError, match="old"):
        vault.is_delivered(with_container(f"{vault.PLAINTEXT}old", service))


def test_the_audit_finds_a_plaintext_secret_on_a_disk(tmp_path):
    hosts = [
        SimpleNamespace(name=name, state_dir=tmp_path / name, log=tmp_path / "log")
        for name in ("m1", "m2")
    ]
    for host, text in zip(hosts, ("sealed", f"\0{vault.PLAINTEXT}x"), strict=True):
        host.state_dir.mkdir()
        (host.state_dir / "file").write_text(text)
    cluster = SimpleNamespace(playground=SimpleNamespace(status=lambda: hosts))
    assert vault.hosts_with_plaintext(cluster) == ["m2"]


def with_roles(nodes, acting, voters):
    """A cluster that began with the manager m1 and the worker w1."""

    def client(host):
        listed = [{"Description": {"Hostname": n}, "Spec": {"Role": role}} for n, role in nodes]
        answers = {"/nodes": listed, "/info": {"Swarm": {"ControlAvailable": host in acting}}}
        return SimpleNamespace(get=answers.get)

    hosts = [SimpleNamespace(name=name, role=role) for name, role in ROLES]
    return SimpleNamespace(
        client=client,
        voters=lambda _: voters,
        hosts=["m1", "w1"],
        managers=["m1"],
        playground=SimpleNamespace(record=SimpleNamespace(hosts=hosts)),
    )


ROLES = [("m1", "manager"), ("w1", "worker")]


@pytest.mark.parametrize(
    ("nodes", "acting", "voters"),
    [
        pytest.param([*ROLES, ("w1", "worker")], {"m1"}, {"m1"}, id="a former node is left"),
        pytest.param(ROLES, {"m1", "w1"}, {"m1"}, id="a worker acts as a manager"),
        pytest.param(ROLES, {"m1"}, set(), id="a manager does not vote"),
    ],
)
def test_the_audit_fails_for_an_incomplete_role_change(nodes, acting, voters):
    assert audit.has_roles(with_roles(ROLES, {"m1"}, {"m1"}))
    with pytest.raises(AssertionError):
        audit.has_roles(with_roles(nodes, acting, voters))
