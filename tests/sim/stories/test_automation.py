"""Stories of autoscaling, sleep, preemption, canary releases and scheduled jobs.

tests/sim/cluster/automation.py defines the services, and fixes broken specs when a story ends.
"""

import trio

from tests.sim.cluster.automation import API_PORT, REPORTED_WITHIN
from tests.sim.cluster.story import story
from tests.sim.cluster.traffic import connect
from tests.sim.cluster.users import service_spec


async def start(world, *names):
    await world.automation.create(*names)
    await world.until(lambda: all(map(world.running, names)))
    await trio.sleep(1.0)  # the nodes report that the tasks run


def replicas(world, name):
    return world.view.service_by_name(name).spec.replicas


@story(uses="automation", reaches=("fell asleep", "woke"))
async def test_an_idle_service_sleeps_and_a_client_wakes_it(world):
    await start(world, "shop")
    await world.until(lambda: not world.running("shop"))
    await world.automation.visit(1)
    await world.until(lambda: world.running("shop"))


@story(uses="automation", breaks={"sleep-while-busy": 11})
async def test_a_service_that_uses_cpu_without_clients_does_not_sleep(world):
    await start(world, "shop", "worker")
    await world.until(lambda: not replicas(world, "shop"))
    await trio.sleep(15.0)


@story(uses="automation", breaks={"no-version-to-fall-back-on": 10}, reaches=("grew while paused",))
async def test_a_service_with_a_paused_update_scales_up_with_the_old_version(world):
    await start(world, "shop")
    assert await world.automation.edit("shop", image="missing:1")
    await world.until(lambda: world.view.service_by_name("shop").update_status.state.paused)
    await world.automation.visit(40)


@story(workers=1, uses="automation", breaks={"shrink-without-figures": 11})
async def test_a_service_does_not_scale_down_while_its_request_rate_is_unknown(world, n2):
    world.nursery.start_soon(world.automation.report_requests)
    await start(world, "site")
    await trio.sleep(4.0)
    await n2.stop_daemon()
    await world.until(lambda: n2.last_node_id in world.view.down_nodes())
    await trio.sleep(10.0)
    n2.power_on()


@story(workers=1, uses="automation", breaks={"move-what-runs-once": 11}, reaches=("preemption",))
async def test_a_task_that_runs_once_is_not_preempted(world, n2):
    await world.admin.edit_node(n2.node_id, Availability="pause")
    await start(world, "import")
    await world.admin.edit_node(n2.node_id, Availability="active")
    await start(world, "shop")
    await world.automation.create("vip")
    assert await world.automation.edit("vip", replicas=2)  # each needs a whole node
    await world.until(lambda: world.running("vip"))


@story(workers=1, uses="automation", breaks={"move-what-runs-once": 11}, reaches=("rebalance",))
async def test_a_task_that_runs_once_is_not_rebalanced(world, n2):
    await world.admin.edit_node(n2.node_id, Availability="pause")
    await start(world, "import")
    await world.create(service_spec("web", "serves:1", 2))
    await world.admin.edit_node(n2.node_id, Availability="active")
    await world.request("POST", "/swarmlet/rebalance", {"Services": ["import", "web"]})
    await world.until(lambda: n2 in world.running("web"))


@story(uses="automation", breaks={"step-without-evidence": 12}, reaches=("step without clients",))
async def test_a_canary_step_does_not_pass_while_no_client_uses_the_new_version(world):
    await start(world, "api")
    world.automation.kept_connection = await world.until(lambda: connect(world, API_PORT))
    await trio.sleep(REPORTED_WITHIN)
    assert await world.automation.edit("api", image="refuses:1")
    await world.until_logged("step without clients")


@story(uses="automation", breaks={"run-without-time-limit": 13}, reaches=("run timed out",))
async def test_a_scheduled_job_that_hangs_completes_once_its_spec_is_fixed(world):
    await start(world, "backup")


@story(uses="automation", breaks={"waiting-run-keeps-its-spec": 13})
async def test_a_scheduled_job_that_fits_no_node_completes_once_its_spec_is_fixed(world):
    await world.automation.create("report")
    await world.until(lambda: list(world.view.tasks()))
