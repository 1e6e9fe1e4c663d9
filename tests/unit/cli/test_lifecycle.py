"""stop, start, restart and logs, and what a deployment says: against the real API and leader."""

from functools import partial

import pytest
import trio
from swarmlet.client.api import RemoteError
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.recovery import Recovery
from swarmlet.state.commands import PutRecovery, SetStopped

from tests.fakes import swarm
from tests.fakes.deployers import upgrade_nodes
from tests.unit.cli.stacks.test_versions import cluster, error_of

__all__ = ["cluster"]


@pytest.fixture
def run(cluster):
    """Runs a command line, and checks its exit status."""

    async def run(line, status=0):
        result = await trio.to_thread.run_sync(partial(cluster.cli, *line.split()))
        assert result.status == status, result.err
        return result

    return run


def running(cluster):
    tasks = cluster.store.tasks()
    return {t.id: t.service_name for t in tasks if t.status.state is TaskState.RUNNING}


def running_names(cluster):
    return sorted(running(cluster).values())


async def test_a_stopped_stack_shows_as_stopped_and_comes_back(cluster, run):
    await run("service scale shop_web=2")
    history = (await run("stack history shop --format json")).out
    tasks = len(cluster.store.tasks_of_service(cluster.world.named("shop_migrate").id))
    stopped = await run("stop shop")
    assert stopped.out.split() == ["shop_migrate", "shop_web", "shop_worker"]
    assert stopped.err.endswith("service shop_worker: stopped\n")
    assert running(cluster) == {}
    assert (await run("service ls")).out.count("0/0 (stopped)") == 3
    assert (await run("stack ls")).out.split() == [
        "NAME",
        "SERVICES",
        "STATE",
        "shop",
        "3",
        "stopped",
    ]
    assert (await run("service why shop_web")).out.splitlines() == [
        "shop_web is stopped on purpose.",
        "To start it with 2 replicas: swarmlet service start shop_web",
    ]
    await run("start shop_web")
    assert (await run("stack ls")).out.endswith("2 stopped\n")
    assert "service shop_web: 2/2 converged" in (await run("stack start shop")).err
    assert running_names(cluster) == ["shop_web", "shop_web", "shop_worker"]
    assert (await run("stack history shop --format json")).out == history
    assert len(cluster.store.tasks_of_service(cluster.world.named("shop_migrate").id)) == tasks


async def test_a_start_says_that_it_does_not_follow_depends_on(run):
    await run("stop shop")
    assert "depends_on" not in (await run("start shop_web")).err
    assert "these start together" in (await run("start shop")).err


async def test_names_are_checked_before_anything_stops(cluster, run):
    await run("service create -d --no-resolve-image --name shop app:1")
    before = cluster.store.index
    for line, status, advice in (
        ("stop shop_web shop", 2, "swarmlet service stop shop, or swarmlet stack stop shop"),
        ("stop shop_web worker", 3, "begins with its stack: shop_worker"),
        ("stack stop shop_web", 3, "it is a service: swarmlet service stop shop_web"),
        ("restart shop_web.1", 3, "swarmlet task restart shop_web.1"),
        (f"stop {cluster.world.named('shop_web').id[:3]}", 3, "swarmlet service ls"),
    ):
        assert advice in (await run(line, status)).err
    assert cluster.store.index == before
    assert (await run("service stop shop")).out == "shop\n"
    assert (await run(f"stop {cluster.world.named('shop_web').id[:12]}")).out == "shop_web\n"


async def test_sidecars_follow_and_alone_are_refused_before_any_change(cluster, run):
    cluster.apply(*upgrade_nodes(cluster.store))
    await run("service create --no-resolve-image --name log -l swarmlet.sidecar.of=shop_web app:1")
    assert "service stop shop_web" in (await run("stop shop_worker log", 1)).err
    assert not cluster.store.stopped
    assert (await run("restart log shop_web")).out == "shop_web\n"
    await run("stop log shop_web")
    assert running_names(cluster) == ["shop_worker"]
    assert "with its main service shop_web" in (await run("service why log")).out
    await run("start log shop_web")
    assert running_names(cluster) == ["log", "shop_web", "shop_worker"]


async def test_a_stop_warns_of_a_node_that_it_cannot_reach(cluster, run):
    (node_id,) = {
        task.node_id for task in cluster.world.running(cluster.world.named("shop_web").id)
    }
    cluster.world.node_state(node_id, NodeState.DOWN)
    assert "is down, and may run shop_web until it returns" in (await run("stop shop_web")).err


async def test_changes_leave_a_service_stopped_and_a_bad_one_fails_its_start(cluster, run):
    await run("stop shop_web")
    for change in (
        "service scale shop_web=2",
        "service update --no-resolve-image --image bad shop_web",
    ):
        assert "stays stopped until: swarmlet service start shop_web" in (await run(change)).err
    assert running_names(cluster) == ["shop_worker"]
    assert "the update was rolled back" in (await run("start shop_web", 9)).err
    assert cluster.world.running_images("shop_web") == ["app:1", "app:1"]
    await run("stop shop_web")
    await run("start shop_web")  # that rollback is no failure of this start


async def test_a_rollback_of_a_stopped_stack_returns_and_ends_with_the_start(cluster, run):
    await cluster.deploy(web="app:2")
    await run("stop shop")
    assert "when its stopped services start" in (await run("stack rollback shop")).err
    assert running(cluster) == {}
    await run("start shop")
    cluster.world.conclude()
    assert cluster.world.running_images("shop_web") == ["app:1"]
    assert cluster.world.states()[-1] == "succeeded"


async def test_a_wait_fails_if_somebody_stops_its_service(cluster, run):
    tick = cluster.world.tick
    command = SetStopped(id=cluster.world.named("shop_web").id, is_stopped=True)
    cluster.world.tick = lambda: (cluster.world.ok(command), tick())
    assert "somebody has stopped it" in (await run("restart shop_web", 9)).err


async def test_restart_replaces_tasks_starts_what_is_stopped_and_runs_no_job(cluster, run):
    await run("stop shop_worker")
    before = running(cluster)
    restarted = await run("restart shop")
    assert restarted.out.split() == ["shop_worker", "shop_web"]
    assert "shop_migrate: a job, which does not run again" in restarted.err
    assert running_names(cluster) == ["shop_web", "shop_worker"]
    assert running(cluster).keys().isdisjoint(before)
    assert "service update --force" in (await run("restart shop_migrate", 1)).err
    assert "was a restart" in (await run("service rollback shop_web")).err


async def test_a_failed_restart_leaves_the_later_services_alone(cluster, run):
    worker = cluster.world.named("shop_worker").spec
    cluster.world.fates["app:1"] = TaskState.FAILED
    assert "not restarted: shop_worker" in (await run("restart shop", 9)).err
    assert cluster.world.named("shop_worker").spec == worker


async def test_restart_does_not_push_an_undecided_version(cluster, run):
    await run("service update --no-resolve-image --image bad shop_worker", 9)
    before = cluster.store.index
    assert "shop_worker has a paused update" in (await run("restart shop", 1)).err
    assert cluster.store.index == before


async def test_restart_takes_no_steps_and_is_refused_during_a_release(cluster, run):
    await cluster.deploy(labels="swarmlet.update.steps: '50%:manual,100%'")
    before = running(cluster)
    assert "service shop_web: 1/1 converged" in (await run("restart shop_web")).err
    assert running(cluster) != before
    await run("service update -d --no-resolve-image --image app:2 shop_web")
    assert "a release in progress" in (await run("restart shop_web", 1)).err


# --- what a deployment says ---


async def test_a_deployment_starts_what_is_stopped_with_the_new_version_only(cluster, run):
    await run("stop shop")
    planned = await cluster.deploy("--dry-run")
    assert "shop_worker was stopped by hand, and would be started" in planned.err
    known = {task.id for task in cluster.store.tasks()}
    deployed = await cluster.deploy(web="app:2")
    assert deployed.status == 0, deployed.err
    assert "warning: service shop_worker was stopped by hand, and is started" in deployed.err
    assert running_names(cluster) == ["shop_web", "shop_worker"]
    tasks = cluster.store.tasks_of_service(cluster.world.named("shop_web").id)
    assert [task.spec.container.image for task in tasks if task.id not in known] == ["app:2"]


async def test_only_force_starts_a_service_whose_data_a_recovery_lacks(cluster, run):
    await run("service update --mount-add type=bind,src=/srv/rows,dst=/rows shop_worker")
    world = cluster.world
    stops = (SetStopped(id=service.id, is_stopped=True) for service in cluster.store.services())
    recovery = Recovery(source="/place", taken_at=1, began_at=world.now, request_id="r")
    world.ok(*stops, PutRecovery(recovery=recovery))
    assert "once its data is back" in (await run("service update -d -q --env-add A=1 shop_web")).err
    index = cluster.store.index
    refused = [await cluster.deploy(web="app:2", worker="app:2")]
    refused += [await run(line, refused[0].status) for line in ("start shop", "restart shop")]
    for result in refused:
        assert "no backup has its folder /srv/rows" in error_of(result)
        assert "swarmlet start --force shop_worker" in error_of(result)
    with pytest.raises(RemoteError, match="stays stopped"):
        await trio.to_thread.run_sync(
            cluster.cli.app().client.post, "/swarmlet/services/shop_worker/start"
        )
    assert cluster.store.index == index
    await run("start --force shop_worker")
    assert (await cluster.deploy()).status == 0
    assert running_names(cluster) == ["shop_web", "shop_worker"]


async def test_a_deployment_fails_if_the_start_rolls_back_an_unchanged_service(cluster, run):
    await run("stop shop_web")
    labels = "com.docker.stack.image=bad"
    await run(f"service update --no-resolve-image --image bad --label-add {labels} shop_web")
    failed = await cluster.deploy(web="bad")
    assert "service shop_web  unchanged" in failed.err
    assert "the update was rolled back" in error_of(failed)


async def test_a_deployment_names_its_changes_and_those_by_hand_without_values(cluster, run):
    await run("service update --env-add TOKEN=hunter2 --args s3cret shop_web")
    await run("service scale shop_web=3")
    await run("restart shop_web")
    for options in (["--dry-run"], []):
        result = await cluster.deploy(*options, web="app:2")
        lines = result.err.splitlines()
        assert "  changed: image app:1 → app:2, replicas 3 → 1; removed: Args, Env.TOKEN" in lines
        assert [line.partition("): ")[2] for line in lines if "by hand" in line] == [
            "changed: replicas 1 → 3",
            "added: Args, Env.TOKEN",
        ]
        assert "hunter2" not in result.out + result.err
        assert "s3cret" not in result.out + result.err
    assert "service shop_web  updated" in lines
    assert "by hand" not in (await cluster.deploy(web="app:3")).err


async def test_a_change_that_the_cluster_has_rolled_back_is_not_lost_again(cluster, run):
    await run("service update --no-resolve-image --image bad shop_web", 9)
    assert "by hand" not in (await cluster.deploy(web="app:2")).err


async def test_a_deployment_warns_that_it_undoes_a_rollback(cluster, run):
    await cluster.deploy(web="app:2")
    await run("service rollback shop_web")
    assert "): changed: image app:2 → app:1" in (await cluster.deploy(web="app:2")).err


async def test_a_deployment_fails_if_a_service_is_stopped_behind_it(cluster):
    tick = cluster.world.tick
    command = SetStopped(id=cluster.world.named("shop_worker").id, is_stopped=True)
    cluster.world.tick = lambda: (cluster.world.ok(command), tick())
    assert "shop_worker is stopped" in error_of(await cluster.deploy())


# --- against a fake daemon ---


def test_logs_asks_for_services_and_stacks_in_one_stream(api, cli):
    member = swarm.service("shop_web")
    member["Spec"]["Labels"] = {"com.docker.stack.namespace": "shop"}
    api.on("GET /services", [member, swarm.service("db")])
    api.on("GET /swarmlet/logs", {})
    assert cli("logs", "--last", "5", "shop", "db").status == 0
    (request,) = api.sent("GET /swarmlet/logs")
    assert [request.query[key] for key in ("service", "stack", "last")] == ["db", "shop", "5"]


def test_stop_says_that_an_older_manager_cannot(api, cli):
    web = swarm.service("web")
    api.on("GET /services", [web])
    api.on(f"POST /swarmlet/services/{web['ID']}/stop", (404, {"message": "page not found"}))
    result = cli("stop", "web")
    assert (result.status, result.out) == (16, "")
    assert "upgrade swarmlet on all managers" in result.err
