"""Whoever dies at whichever step of a rehearsal: production is unharmed, and no copy is left."""

import pytest
from swarmlet.model.stack_rehearsals import RehearsalPhase

from tests.cases import few_of
from tests.commands.compose.rehearsed import COPY, FILE, Rehearsed
from tests.commands.outages import recover_on_n2, take_down
from tests.commands.stacks.shop import error_of
from tests.sim.cluster.engine import read_writes
from tests.sim.cluster.laptop.connection import LOST

PHASES = [phase for phase in RehearsalPhase if phase is not RehearsalPhase.REMOVED]
USUAL = (RehearsalPhase.COPYING, RehearsalPhase.DEPLOYING)


@pytest.fixture
def site(make_cluster):
    """The leader is n1, the command talks to n2, and the data is on the worker n4."""
    own = Rehearsed(make_cluster(managers=3, workers=1), data_on="n4")
    verify = "x-swarmlet: {backup: {verify-command: check}}, "
    own.write(own.file.read_text().replace("deploy: {", "deploy: {" + verify))
    own.run("compose up --wait")
    return own


def strike_in(site, phase, fault) -> list:
    """Cause a fault at the moment at which the leader's state enters a phase."""
    struck = []
    world = site.cluster.world
    replica = site.cluster.machines["n1"].manager.replica

    async def watch() -> None:
        rows = replica.view.rehearsals
        await world.until(lambda: any(r.phase is phase for r in rows.values()), every=0.002)
        struck.append(phase)
        fault()

    site.cluster.world.nursery.start_soon(watch)
    return struck


def assert_all_is_well(site, writes_before) -> None:
    site.cluster.until(lambda: site.phase() is RehearsalPhase.REMOVED, 300)
    assert site.leftovers() == []
    site.cluster.until(lambda: site.running() == ["db", "web"])
    engine = site.cluster.machines["n4"].engine
    assert read_writes(engine.folder("shop_data"))[: len(writes_before)] == writes_before
    assert not engine.paused


def writes(site):
    return read_writes(site.cluster.machines["n4"].engine.folder("shop_data"))


@pytest.mark.parametrize("phase", few_of(PHASES, always=USUAL))
def test_a_new_leader_brings_it_to_its_end(site, phase):
    before = writes(site)
    leader = site.cluster.machines["n1"]
    struck = strike_in(site, phase, leader.power_off)
    result = site.cluster.finish(site.start(on="n2", V="2"))
    leader.power_on()
    assert struck
    # If a task of the copy was on the leader, that node's loss ends the rehearsal.
    assert result.status == 0 or "node n1 is down" in result.err, result.err
    assert_all_is_well(site, before)


@pytest.mark.parametrize("phase", few_of(PHASES, always=USUAL))
def test_the_cluster_removes_the_copy_of_a_killed_command(site, phase):
    before = writes(site)
    with site.untouched():
        command = site.start(on="n2", V="2", WEB="app:2")
        struck = strike_in(site, phase, command.kill)
        assert_all_is_well(site, before)
    assert struck


@pytest.mark.parametrize("phase", few_of(PHASES, always=USUAL))
def test_it_passes_although_the_daemon_with_the_data_is_killed(site, phase):
    before = writes(site)
    struck = strike_in(site, phase, site.cluster.machines["n4"].kill)
    site.rehearse(on="n2")
    assert struck
    assert_all_is_well(site, before)


@pytest.mark.parametrize("steps", few_of(range(12), always=(1, 4)))
def test_a_crash_during_the_copy_never_leaves_an_empty_one(site, steps):
    before = writes(site)
    node = site.cluster.machines["n4"]
    command = site.start("--keep", on="n2")
    strike_in(site, RehearsalPhase.COPYING, lambda: node.set_trap(steps, lambda _: node.kill()))
    assert site.cluster.finish(command).status == 0, command.err
    [copy] = (name for name in node.engine.volumes if COPY in name)
    assert read_writes(node.engine.folder(copy))[: len(before)] == before
    site.run(f"stack rm --yes {COPY}")
    assert_all_is_well(site, before)


def test_a_volume_that_a_crash_has_left_unfilled_is_copied_again(site, monkeypatch):
    before = writes(site)
    node = site.cluster.machines["n4"]
    create = node.engine.create_volume

    def create_and_crash(name, labels):
        monkeypatch.setattr(node.engine, "create_volume", create)
        node.kill()
        return create(name, labels)

    monkeypatch.setattr(node.engine, "create_volume", create_and_crash)
    site.rehearse("--keep")
    [copy] = (name for name in node.engine.volumes if COPY in name)
    assert read_writes(node.engine.folder(copy))[: len(before)] == before != []


@pytest.mark.parametrize("phase", few_of(PHASES, always=USUAL))
def test_a_node_that_was_away_loses_its_copy_when_it_is_back(site, phase):
    before = writes(site)
    node = site.cluster.machines["n4"]
    struck = strike_in(site, phase, node.power_off)
    result = site.cluster.finish(site.start(on="n2"))
    assert struck
    if phase in {RehearsalPhase.DECIDED, RehearsalPhase.REMOVING}:
        assert result.status == 0
    else:
        assert (result.status, "n4" in error_of(result)) == (1, True), result.err
    assert "when these nodes are back: n4" in result.err
    node.power_on()
    assert_all_is_well(site, before)


def test_what_waits_for_an_absent_node_does_not_block_the_next_rehearsal(site):
    site.rehearse("--keep")
    take_down(site.cluster, "n4")
    site.cluster.until(lambda: site.phase() is RehearsalPhase.REMOVING)
    site.rehearse("--no-deps", "web")


def test_a_network_stays_closed_while_a_lost_node_may_run_a_task_in_it(make_cluster):
    site = Rehearsed(make_cluster(workers=1), data_on="n1")
    on_n2 = "deploy: {placement: {constraints: [node.hostname==n2]}}\n    configs: [site]"
    site.write(site.file.read_text().replace("configs: [site]", on_n2))
    site.rehearse("--keep")
    with site.cluster.world.isolated(site.cluster.machines["n2"]):
        site.cluster.until(lambda: site.phase() is RehearsalPhase.REMOVING)
        site.cluster.sleep(120)
        assert site.containers("rehearsal_web")
        assert any(COPY in name for name in site.names("networks"))
    site.cluster.until(lambda: not site.leftovers())


def test_a_request_whose_answer_is_lost_begins_one_rehearsal(site):
    answers = iter([LOST])
    site.rehearse(on_request=lambda _, r: next(answers, None) if is_handover(r) else None)
    assert len(site.cluster.world.view.rehearsals) == 1


def is_handover(request) -> bool:
    return request.method == "POST" and request.path.endswith("/rehearsals")


def test_a_cluster_that_is_restored_from_a_backup_drops_the_copy(make_cluster):
    site = Rehearsed(make_cluster(spare=1))
    site.write(FILE)
    site.rehearse("--keep")
    recover_on_n2(site.cluster)
    view = site.cluster.machines["n2"].manager.replica.view
    site.cluster.until(
        lambda: all(r.phase is RehearsalPhase.REMOVED for r in view.rehearsals.values())
    )
    assert [s.spec.name for s in view.services() if COPY in s.spec.name] == []
    assert COPY not in site.cluster.run("status", on="n2").out
