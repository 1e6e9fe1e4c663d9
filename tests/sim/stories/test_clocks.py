"""Stories of wrong clocks."""

import trio
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.security import ca

from tests.sim.cluster.faults import DAY
from tests.sim.cluster.story import story
from tests.sim.cluster.users import service_spec

YEAR = 365 * DAY


@story(workers=1, breaks={"sign-by-own-clock": 3}, reaches=("clock-not-confirmed",))
async def test_a_manager_whose_clock_is_a_year_behind_keeps_its_certificate(world, n1):
    n1.clock_error = -YEAR
    await world.until_logged("clock-not-confirmed")
    n1.clock_error = 0


@story()
async def test_a_single_node_renews_its_certificate_when_its_slow_clock_is_corrected(world, n1):
    def has_valid_certificate():
        begin, end = ca.validity(n1.membership.identity.cert)
        return begin < world.true_time() < end

    world.time_skipped += 2 * YEAR  # or the slow clock would be before the cluster's creation
    await world.until(has_valid_certificate)
    n1.clock_error = -YEAR
    await world.until(lambda: not has_valid_certificate())
    n1.clock_error = 0
    await world.until(has_valid_certificate)


@story(workers=1, breaks={"age-by-clock": 4})
async def test_the_original_task_stays_if_a_slow_clock_backdates_its_replacement(world, n1, n2):
    await world.admin.edit_node(n1.node_id, Availability="pause")
    await world.create(service_spec("db", "serves:1"))
    await world.admin.edit_node(n1.node_id, Availability="active")
    n1.clock_error = -DAY
    with world.isolated(n2):
        await world.until(lambda: world.running("db") == [n1, n2])
        await trio.sleep(1.0)  # n1 reports that its task runs
    await world.until(lambda: world.running("db") == [n2])
    n1.clock_error = 0


@story(uses="certificates")
async def test_a_certificate_is_ready_again_when_a_fast_clock_is_corrected(world, n1):
    def state():
        return certificate_status(world.view, "site.test").state

    await world.publisher.publish("site")
    await world.until(lambda: state() == "ready")
    n1.clock_error = YEAR
    await world.until(lambda: state() == "failed")
    n1.clock_error = 0


@story()
async def test_rejected_tasks_are_retried_at_the_usual_pace_after_a_clock_was_ahead(world, n1):
    n1.clock_error = YEAR
    await world.request("POST", "/services/create", service_spec("web", "serves:9"))
    await world.until(lambda: world.counts["pull-failed"] == 6)  # they fill the task history
    await trio.sleep(1.0)
    n1.clock_error = 0
    await trio.sleep(40.0)
    assert 6 <= world.counts["pull-failed"] - 6 <= 9  # the restart delay is 5 s
    n1.engine.images.add("serves:9")


@story()
async def test_a_completed_task_is_not_restarted_for_failures_under_a_fast_clock(world, n1):
    async def end_task(status):
        (container,) = await world.until(lambda: n1.engine.running("import"))
        n1.engine.end(container["Id"], status)
        await trio.sleep(1.0)  # the node reports it

    on_failure = {"RestartPolicy": {"Condition": "on-failure"}}
    n1.clock_error = YEAR
    await world.create(service_spec("import", "serves:1", template=on_failure))
    await end_task(1)
    n1.clock_error = 0
    await end_task(1)
    await end_task(0)
    await trio.sleep(10.0)
    assert not world.running("import")
    await world.request("DELETE", "/services/import")
