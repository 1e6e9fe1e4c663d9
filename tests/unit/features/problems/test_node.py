"""What a node finds by itself, and what the leader gives to managers of older releases."""

from unittest import mock

import pytest
from swarmlet.engine.core.convert import parse_container
from swarmlet.features.images.node import NodeImages
from swarmlet.features.problems import survey
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.node_faults import Fault
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime import durable
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.store import Store

from tests.fakes.nodes import feature_context


def finder_of(path, options, now, lost=()):
    """The finder of a node with one task, whose log is at ``path``."""
    host = {"LogConfig": {"Type": "json-file", "Config": options}}
    container = parse_container({"Id": "c", "LogPath": str(path), "HostConfig": host})
    agent, images = mock.Mock(shortages=tuple), mock.Mock(NodeImages, lost_blobs=lambda: lost)
    agent.forwarder.policy_problem = "tc is missing"
    agent.usage_collector.memory_kills = {"t": 0}
    agent.usage_collector.running.return_value = [(mock.Mock(task_id="t"), container)]
    agent.networking.faults = mock.AsyncMock(return_value={Fault.DNS_SERVER: ""})
    images.faults.return_value = {}
    context = feature_context(
        nodes=mock.Mock(),
        engine=mock.Mock(info=mock.AsyncMock(return_value={"DockerRootDir": str(path.parent)})),
        agent=agent,
        now=now,
        parts=[images],
        directory=path.parent,
        audit_log=mock.Mock(failure="", directory="/audit"),
        manager=lambda: None,
    )
    return ProblemFinder(context)


@pytest.mark.parametrize(
    ("options", "sizes"), [({}, [3]), ({"max-size": "900000g"}, [3]), ({"max-size": "1k"}, [])]
)
async def test_a_log_size_is_reported_unless_the_logs_limit_fits_on_its_disk(
    tmp_path, options, sizes
):
    (path := tmp_path / "log").write_text("abc")
    finder = finder_of(path, options, lambda: 1)
    assert [log.size for log in (await finder._findings(None, "m1")).logs] == sizes


async def test_an_old_log_that_suddenly_grows_is_measured_by_its_recent_growth(tmp_path):
    (path := tmp_path / "log").write_text("abc")
    times = (100 * 86_400 * SECOND + minute * 60 * SECOND for minute in (0, 1, 11, 22))
    finder = finder_of(path, {}, times.__next__)
    await finder._findings(None, "m1")
    path.write_text("abc" + "x" * 500)
    recent = [(await finder._findings(None, "m1")).logs[-1] for _ in range(3)]
    assert [(log.size, log.age // SECOND) for log in recent] == [(500, 60), (500, 660), (0, 660)]


async def test_a_node_reports_how_long_ago_its_tasks_were_oom_killed(tmp_path):
    assert (await finder_of(tmp_path, {}, lambda: 7)._findings(None, "m1")).memory_kills == {"t": 7}


async def test_a_node_reports_why_it_does_not_enforce_policies(tmp_path):
    findings = await finder_of(tmp_path, {}, lambda: 1)._findings(None, "m1")
    assert findings.policy_problem == "tc is missing"


async def test_a_node_reports_the_blobs_that_its_store_has_lost(tmp_path):
    finder = finder_of(tmp_path, {}, lambda: 1, lost=["sha256:1"])
    assert (await finder._findings(None, "m1")).lost_blobs == {"sha256:1"}


async def reasons(finder):
    return {fault.name: fault.reason for fault in (await finder._findings(None, "m1")).faults}


async def test_a_node_reports_the_faults_of_all_its_parts(tmp_path):
    finder = finder_of(tmp_path / "log", {}, lambda: 1)
    assert await reasons(finder) == {}
    manager = mock.Mock()
    manager.split_detector.describe.return_value = "two"
    manager.leader.tasks = [mock.Mock(faults=lambda: {Fault.IMAGE_COPIES: "no room"})]
    context = finder._context = finder._context._replace(
        manager=lambda: manager, core_faults=lambda: {Fault.CERTIFICATE: "refused"}
    )
    context.agent.networking.faults.return_value = {Fault.DNS_SERVER: "dead"}
    context.parts[0].faults.return_value = {Fault.IMAGE_STORE: "no port"}
    context.audit_log.failure = "Input/output error"
    assert await reasons(finder) == {
        "dns-server": "dead",
        "certificate": "refused",
        "audit-log": "/audit: Input/output error",
        "split-cluster": "two",
        "image-copies": "no room",
        "image-store": "no port",
    }


async def test_a_state_file_that_cannot_be_written_is_a_fault_until_it_is_written(tmp_path):
    finder, path = finder_of(tmp_path / "own" / "log", {}, lambda: 1), tmp_path / "own" / "tasks"
    for blocked in (path, tmp_path / "foreign"):
        blocked.mkdir(parents=True)
        with pytest.raises(IsADirectoryError):
            durable.replace_file(blocked, b"")
    assert await reasons(finder) == {"state-files": f"{path} cannot be written: Is a directory"}
    path.rmdir()
    durable.replace_file(path, b"")
    assert await reasons(finder) == {}


async def test_a_failed_write_that_is_not_retried_does_not_stay_a_fault(tmp_path, monkeypatch):
    with pytest.raises(FileNotFoundError):
        durable.replace_file(tmp_path / "gone" / "file", b"")
    monkeypatch.setattr(durable, "FAILURE_COUNTS_FOR", -1)
    assert await reasons(finder_of(tmp_path / "log", {}, lambda: 1)) == {}


@pytest.mark.parametrize(
    ("level", "count"), [(formats.V0_3, 1), (formats.V0_4, 2), (formats.V0_5, 4)]
)
async def test_an_older_manager_gets_no_problem_kind_that_it_cannot_decode(
    monkeypatch, level, count
):
    kinds = (ProblemKind.DISK_FULL, ProblemKind.RESTART_NEEDED)
    kinds += (ProblemKind.NETWORK_BROKEN, ProblemKind.DAEMON_FAULT)
    found = [ClusterProblem.of(kind, "a", "") for kind in kinds]
    monkeypatch.setattr(survey.NodeSurvey, "problems", mock.AsyncMock(return_value=found))
    manager = mock.Mock()
    manager.replica.view = Store()
    manager.replica.view.format = level
    finder = ProblemFinder(feature_context(nodes=mock.Mock(), manager=lambda: manager))
    assert await finder._measure(None, "m2") == found[:count]


async def test_the_findings_of_a_node_name_its_disks(tmp_path):
    findings = await finder_of(tmp_path / "log", {}, lambda: 1)._findings(None, "m1")
    assert [disk.path for disk in findings.disks] == [str(tmp_path)]
