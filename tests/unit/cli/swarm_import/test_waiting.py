"""How long an import waits for its services, and when it takes them back to the Swarm."""

from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.swarm_import import command, ending, survey, takeover
from swarmlet.cli.swarm_import.core.facts import ClusterState, ImportRecord
from swarmlet.cli.swarm_import.core.swarm import SwarmService
from swarmlet.cli.swarm_import.survey import ImportSides

from tests.fakes import swarm
from tests.unit.cli.swarm_import.test_ending import HOW

MINUTE = 60

LOADING = {"FailingChecks": [swarm.reason("check-fails", "a.1", "it loads", state="starting")]}
DEAF = {"FailingChecks": [swarm.reason("unready", "a.1", "it does not listen", state="starting")]}
PULLING = {"OtherTasks": {"preparing": 1}}
CRASHING = {"Reasons": [swarm.reason("failing", "a.1", "exit 1", state="rejected")]}
HOMELESS = {"Reasons": [swarm.reason("no-place", "a.1", "no suitable node")]}


class Import:
    """An import whose data is copied. The command's clock decides what the cluster reports."""

    def __init__(self, api, cli, monkeypatch):
        self._api, self._cli = api, cli
        self.services, self.way_back = [], Mock()
        self.record = ImportRecord()
        plan = Mock(spec_of=lambda service, _: service.spec)
        plan.survey.swarm.services = self.services
        monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 20.0)
        monkeypatch.setattr(survey, "RecordStore", lambda *_: Mock(record=self.record))
        monkeypatch.setattr(takeover, "ImportPlan", lambda _: plan)
        monkeypatch.setattr(takeover, "read_cluster", lambda _: ClusterState({}, {}, {}))
        monkeypatch.setattr(ending, "WayBack", self.way_back)
        for step in ("connect_swarm", "connect_cluster", "survey"):
            monkeypatch.setattr(ImportSides, step, Mock())
        for step in ("report", "copy", "switch"):
            monkeypatch.setattr(takeover.Takeover, step, Mock())
        api.on("POST /services/create", lambda sent: {"ID": swarm.service(sent.body["Name"])["ID"]})

    def add(self, name, trouble, *, until):
        """Add a service that has this trouble in the cluster for so many seconds."""
        shown = swarm.service(name)
        self.services.append(SwarmService(name, shown["Spec"], places=((1, "a"),)))
        self.record.started[name] = ()

        def show(_):
            if self._cli.now < until:
                return swarm.health(shown, "starting", running=0, **trouble)
            return swarm.health(shown, "running")

        self._api.on(f"GET /services/{shown['ID']}", show)

    def run(self, timeout):
        source = Mock(**{"get.return_value": {"ID": "s"}})
        self.sides = ImportSides(self._cli.app(), source, timeout, with_auth=False)
        command._import(self.sides, HOW)


@pytest.fixture
def moving(api, cli, monkeypatch):
    return Import(api, cli, monkeypatch)


@pytest.mark.parametrize("trouble", [LOADING, DEAF, PULLING], ids=["loads", "deaf", "pulls"])
@pytest.mark.parametrize(("timeout", "needs"), [(10, 9), (20, 19), (None, 21)])
def test_a_slow_service_has_the_whole_timeout(moving, trouble, timeout, needs):
    moving.add("db", trouble, until=needs * MINUTE)
    moving.run(timeout and timeout * MINUTE)
    assert moving.record.done == {"db"}


def test_a_service_may_crash_until_shortly_before_the_timeout(moving):
    moving.add("web", CRASHING, until=9 * MINUTE)
    moving.run(10 * MINUTE)
    assert moving.record.done == {"web"}


@pytest.mark.parametrize("trouble", [LOADING, DEAF, PULLING], ids=["loads", "deaf", "pulls"])
@pytest.mark.parametrize("of_its_client", [PULLING, CRASHING], ids=["pulls", "crashes"])
def test_slow_services_stay_in_the_cluster_and_a_second_run_completes(
    moving, trouble, of_its_client
):
    moving.add("db", trouble, until=90)
    moving.add("web", of_its_client, until=90)
    with pytest.raises(DidNotConverge, match="within 60 s") as raised:
        moving.run(MINUTE)
    assert "run the command again" in raised.value.advice
    moving.way_back.assert_not_called()
    assert not moving.record.done
    moving.run(MINUTE)
    assert moving.record.done == {"db", "web"}


def test_services_stay_if_the_timeout_is_too_short_to_watch_them_run(moving, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.service.wait.POLL", 1.0)
    moving.add("db", LOADING, until=0)
    with pytest.raises(DidNotConverge, match="too short"):
        moving.run(1)
    moving.way_back.assert_not_called()


@pytest.mark.parametrize(
    ("trouble", "until"),
    [(CRASHING, 1000), (HOMELESS, 1000), (CRASHING, 62)],
    ids=["crashes", "has no node", "runs between two crashes"],
)
def test_a_failing_service_takes_all_back_with_more_time_than_a_short_timeout(
    moving, trouble, until
):
    moving.add("db", LOADING, until=30)
    moving.add("web", trouble, until=until)
    with pytest.raises(DidNotConverge, match="web did not"):
        moving.run(MINUTE)
    moving.way_back.return_value.start.assert_called_once()
    assert moving.sides.limit == 10 * MINUTE


def test_without_a_timeout_tasks_may_take_any_time_to_stop(moving):
    moving.run(None)
    assert moving.sides.limit is None
