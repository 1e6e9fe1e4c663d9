"""What a node finds by itself, and what the leader gives to managers of older releases."""

from unittest import mock

import pytest
from swarmlet.engine.core.convert import parse_container
from swarmlet.features.problems import survey
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.state import formats

from tests.fakes.nodes import feature_context


@pytest.mark.parametrize(
    ("options", "sizes"), [({}, [3]), ({"max-size": "900000g"}, [3]), ({"max-size": "1k"}, [])]
)
async def test_a_log_is_measured_unless_its_limit_fits_its_disk(tmp_path, options, sizes):
    (path := tmp_path / "log").write_text("abc")
    host = {"LogConfig": {"Type": "json-file", "Config": options}}
    container = parse_container({"Id": "c", "LogPath": str(path), "HostConfig": host})
    agent = mock.Mock()
    agent.usage_collector.running.return_value = [(mock.Mock(task_id="t"), container)]
    finder = ProblemFinder(feature_context(nodes=mock.Mock(), agent=agent, now=lambda: 1))
    assert [log.size for log in (await finder._findings(None, "m1")).logs] == sizes


@pytest.mark.parametrize(("level", "count"), [(formats.V0_3, 1), (formats.V0_4, 2)])
async def test_an_older_manager_gets_no_kind_that_it_cannot_read(monkeypatch, level, count):
    kinds = (ProblemKind.DISK_FULL, ProblemKind.RESTART_NEEDED)
    found = [ClusterProblem.of(kind, "a", "") for kind in kinds]
    monkeypatch.setattr(survey.NodeSurvey, "problems", mock.AsyncMock(return_value=found))
    manager = mock.Mock()
    manager.replica.view.format = level
    finder = ProblemFinder(feature_context(nodes=mock.Mock(), manager=lambda: manager))
    assert await finder._measure(None, "m2") == found[:count]
