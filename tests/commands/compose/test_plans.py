"""The leader finishes a deployment, and a stack has one writer."""

import re
from unittest import mock

import pytest
from swarmlet.control.stacks import turns
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.objects import AttachedContainer, OneOff

from tests.commands.stacks.shop import Shop, error_of
from tests.commands.stacks.test_start_order import on
from tests.sim.cluster.laptop.connection import LOST

FILE = """
x-app: &app {image: "app:1", pull_policy: never, labels: {v: "${V:-0}"}}
x-swarmlet: {atomic: "${ATOMIC:-false}"}
services:
  migrate: {<<: *app, image: "app:2"}
  web:
    <<: *app
    restart: always
    configs: [site]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {replicas: "${REPLICAS:-1}"}
  worker: {<<: *app, restart: always}
configs: {site: {content: "site ${V:-0}"}}
"""
RESERVES = {"resources": {"reservations": {"memory": "16M"}}}


class Site(Shop):
    """Runs version 1. Each later migration lasts until the test ends it."""

    def __init__(self, cluster) -> None:
        super().__init__(cluster)
        self.write(FILE)
        cluster.env["COMPOSE_PROJECT_NAME"] = "shop"
        first = self.up(1)
        self.end_migration()
        assert cluster.finish(first).status == 0, first.err
        self.take_events()

    def up(self, version, *options, env=None, **how):
        env = {"V": str(version), **(env or {})}
        return self.cluster.start("compose", "up", "-d", *options, env=env, **how)

    def migrating(self, version, **how):
        """Start a deployment, and return its command once its migration and its worker run."""
        command = self.up(version, **how)
        self.until_runs(migrate=version, worker=version)
        return command

    def in_line(self, version, **how):
        command = self.up(version, **how)
        self.cluster.until(lambda: "waiting for" in command.err)
        return command

    def end_migration(self, code=0):
        [job] = self.cluster.until(lambda: self.containers("migrate"))
        for machine in self.cluster.machines.values():
            if job["Id"] in machine.engine.containers:
                machine.engine.end(job["Id"], code)

    def versions(self):
        """The version that runs of each service."""
        return {n: int(self.containers(n)[0]["Config"]["Labels"]["v"]) for n in self.running()}

    def until_runs(self, **versions):
        self.cluster.until(lambda: versions.items() <= self.versions().items())

    def status_of(self, command):
        return self.cluster.finish(command).status

    def write_as_docker(self, name, version):
        service = self.service(name)
        service["Spec"]["TaskTemplate"]["ContainerSpec"]["Labels"]["v"] = str(version)
        path = f"/services/{service['ID']}/update?version={service['Version']['Index']}"
        self.cluster.post(path, service["Spec"])

    @property
    def plan_path(self):
        return f"/swarmlet/stacks/shop/plans/{self.cluster.world.view.plans['shop'][-1].id}"


@pytest.fixture
def site(cluster):
    return Site(cluster)


def is_handover(request):
    return request.method == "POST" and request.path.endswith("/deploy")


# --- the command does not matter ---


def test_an_interrupted_deployment_goes_on_and_says_so(site):
    command = site.migrating(2)
    command.interrupt()
    assert site.status_of(command) == 130
    assert "goes on in the cluster; follow it: swarmlet work follow " in command.err
    site.end_migration()
    site.until_runs(web=2, worker=2)


def test_the_advice_after_an_interrupt_cannot_cancel_a_colleagues_later_deployment(site):
    command = site.migrating(2)
    command.interrupt()
    assert site.status_of(command) == 130
    follow, cancel = re.findall(r"swarmlet (work \w+ \w+)", command.err)
    site.end_migration()
    site.run(follow)

    colleague = site.migrating(3)
    assert site.cluster.run(*cancel.split()).status != 0
    site.end_migration()
    assert site.status_of(colleague) == 0


def test_a_cancelled_deployment_is_followed_up_in_composes_dialect(site):
    command = site.migrating(2)
    site.cluster.start("work", "cancel", "shop")
    site.cluster.sleep(5)
    site.end_migration()
    assert site.status_of(command) != 0
    assert "swarmlet compose -p shop history" in command.err


def test_a_new_leader_finishes_a_deployment(make_cluster):
    site = Site(make_cluster(managers=3))
    command = site.migrating(2, on="n2")
    site.cluster.machines["n1"].stand_still()
    site.cluster.until(
        lambda: site.cluster.world.leader() not in {None, site.cluster.machines["n1"]}
    )
    site.cluster.machines["n1"].resume()
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    assert site.versions() == {"web": 2, "worker": 2}


def test_a_plan_whose_reply_is_lost_is_sent_again_and_runs_only_once(site):
    answers = iter([LOST])
    command = site.migrating(
        2, on_request=lambda _, r: next(answers, None) if is_handover(r) else None
    )
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    assert sum(map(is_handover, command.requests)) == 2
    assert site.take_starts().count("migrate") == 1


def test_no_service_is_changed_if_the_cluster_refuses_one_of_them(site):
    site.write(FILE.replace("deploy: {", "deploy: {labels: {swarmlet.privileged: 'true'}, "))
    assert site.status_of(site.up(2)) == 7
    assert site.take_events() == []


@pytest.mark.usefixtures("rare_polls")
def test_a_deployment_finishes_in_the_cluster_if_its_migration_outlasts_the_commands_timeout(site):
    command = site.migrating(2)
    assert site.status_of(command) == 9
    assert "the deployment goes on in the cluster" in error_of(command)
    site.end_migration()
    site.until_runs(web=2)


def test_a_deployment_fails_if_a_service_is_too_large_for_a_raft_log_entry(site, monkeypatch):
    monkeypatch.setattr("swarmlet.control.stacks.plan_steps.MAX_SERVICE_BYTES", 100)
    assert site.status_of(site.up(2)) == 8
    site.until_runs(web=1, worker=1)


# --- one writer ---


def test_queued_deployments_say_whom_they_wait_for_and_run_in_the_order_of_their_commands(site):
    commands = [site.migrating(2, caller=Caller(role=ClientRole.ADMIN, name="ann"))]
    commands += [site.in_line(3), site.in_line(4)]
    assert "shop: waiting for the deployment by ann" in commands[1].err
    for version in (2, 3, 4):
        site.until_runs(migrate=version)
        site.end_migration()
        site.until_runs(web=version, worker=version)
    assert list(map(site.status_of, commands)) == [0, 0, 0]


def test_a_repeated_command_does_not_run_the_migration_that_it_has_waited_for(site):
    site.migrating(2).kill()
    again = site.in_line(2)
    site.end_migration()
    assert site.status_of(again) == 0
    assert site.take_starts().count("migrate") == 1


def test_a_command_that_is_suspended_in_the_queue_loses_its_place_and_changes_nothing(site):
    site.migrating(2)
    sleeper = site.in_line(3)
    sleeper.suspend()
    last = site.in_line(4)
    site.end_migration()
    site.end_migration()
    assert site.status_of(last) == 0
    with site.unchanged():
        sleeper.resume()
        assert site.status_of(sleeper) == 9


def test_a_command_suspended_before_it_sends_its_plan_does_not_undo_a_later_deployment(site):
    site.cluster.env["V"] = "2"
    sleeper = site.hold_before_its_first_change("compose", "up", "-d")
    site.cluster.sleep(6)
    later = site.up(3)
    site.end_migration()
    assert site.status_of(later) == 0
    sleeper.resume()
    assert site.status_of(sleeper) == 1
    assert "later than this command" in error_of(sleeper)
    assert site.versions() == {"web": 3, "worker": 3}


@pytest.mark.parametrize("options", [[], ["--force-recreate"]])
def test_an_up_that_changes_no_version_does_not_reject_a_release_that_began_earlier(site, options):
    release = site.hold_before_its_first_change("compose", "up", "-d", env={"V": "2"})
    site.cluster.sleep(6)
    watchdog = site.up(1, *options)
    site.end_migration()
    assert site.status_of(watchdog) == 0
    release.resume()
    site.end_migration()
    assert site.status_of(release) == 0
    assert site.versions() == {"web": 2, "worker": 2}


def test_a_command_suspended_before_it_sends_its_plan_does_not_undo_a_later_removal(site):
    sleeper = site.hold_before_its_first_change("compose", "up", "-d")
    site.cluster.sleep(6)
    site.run("compose down")
    sleeper.resume()
    assert "began a removal of shop later" in error_of(site.cluster.finish(sleeper))
    assert site.services() == []


def test_a_command_suspended_before_it_sends_its_plan_does_not_undo_a_later_rollback(site):
    second = site.up(2)
    site.end_migration()
    assert site.status_of(second) == 0
    sleeper = site.hold_before_its_first_change(
        "compose", "up", "-d", env={"V": "2", "REPLICAS": "2"}
    )
    site.cluster.sleep(6)
    site.run("compose rollback")
    sleeper.resume()
    assert "began a rollback of shop later" in error_of(site.cluster.finish(sleeper))
    assert site.versions() == {"web": 1, "worker": 1}


def test_ctrl_c_of_a_queued_attached_up_does_not_end_the_deployment_ahead_of_it(site):
    first = site.migrating(2)
    attached = site.cluster.start("compose", "up", env={"V": "3"})
    site.cluster.until(lambda: "waiting for the deployment" in attached.err)
    attached.interrupt()
    assert site.status_of(attached) == 130
    site.end_migration()
    assert site.status_of(first) == 0
    assert site.versions() == {"web": 2, "worker": 2}


def test_ctrl_c_of_an_attached_up_ends_its_own_deployment(site):
    attached = site.cluster.start("compose", "up", env={"V": "2"})
    site.until_runs(migrate=2, worker=2)
    attached.interrupt()
    assert site.status_of(attached) == 130
    assert site.running() == []


def test_an_unfinished_deployment_stays_a_problem_after_many_deployments_of_other_services(
    site, monkeypatch
):
    monkeypatch.setattr("swarmlet.state.plans.KEPT", 2)
    site.migrating(2).kill()
    site.run("work cancel shop")
    site.end_migration()
    for _ in range(3):
        assert site.status_of(site.up(2, "worker")) == 0
    assert "but not shop_web" in "".join(site.run("status", 9)[1:3])


def test_up_with_replace_fails_the_running_deployment_but_lets_its_migration_finish(site):
    first = site.migrating(2)
    second = site.up(3, "--replace")
    assert site.status_of(first) == 9
    site.cluster.sleep(3)
    assert site.versions() == {"migrate": 2, "worker": 2}
    assert "waiting for the end of shop_migrate" in second.err
    site.end_migration()
    site.end_migration()
    assert site.status_of(second) == 0
    assert site.versions() == {"web": 3, "worker": 3}


def test_a_deployment_whose_tasks_find_no_node_fails_when_another_one_waits(shop):
    text = "services: {web: {image: 'app:1', deploy: {placement: {constraints: [node.role==%s]}}}}"
    stuck = shop.start_deploying(text % "worker")
    shop.cluster.until(shop.services)
    shop.deploy(text % "manager", "--timeout=1m")
    assert "no suitable node" in error_of(shop.cluster.finish(stuck))


@pytest.mark.parametrize(
    "line",
    ["compose restart worker", "restart -d shop_worker", "service update -d --force shop_worker"],
)
def test_a_restart_does_not_keep_a_failed_atomic_deployment_from_being_taken_back(site, line):
    atomic = site.migrating(2, env={"ATOMIC": "true"})
    restart = site.cluster.start(*line.split())
    site.cluster.sleep(2)
    site.end_migration(1)
    assert "shop is back at version 1" in error_of(site.cluster.finish(atomic))
    assert site.status_of(restart) == 0, restart.err
    site.until_runs(web=1, worker=1)


def test_a_queued_restart_keeps_the_version_of_the_deployment_that_it_has_waited_for(site):
    site.migrating(2)
    restart = site.cluster.start("compose", "restart", "web")
    site.cluster.until(lambda: "waiting for" in restart.err)
    site.end_migration()
    assert site.status_of(restart) == 0
    assert site.versions() == {"web": 2, "worker": 2}
    assert site.take_starts().count("web") == 2


def test_a_config_or_network_that_a_pending_step_needs_cannot_be_removed(site):
    before = site.names("configs")
    site.write(
        FILE.replace("configs: [site]", "configs: [site]\n    networks: [new]")
        + "networks: {new: }"
    )
    site.migrating(2)
    [new] = (name for name in site.names("configs") if "site" in name and name not in before)
    assert "shop_web" in site.run(f"config rm {new}", 8).err
    assert "shop_web" in site.run("network rm shop_new", 1).err


def test_a_deployment_by_dockers_client_overrides_a_running_one_for_all_its_services(site):
    command = site.migrating(2)
    site.write_as_docker("web", 3)
    site.write_as_docker("worker", 3)
    site.end_migration()
    assert site.status_of(command) == 9
    site.until_runs(web=3, worker=3)


def test_a_command_does_not_advise_to_repeat_it_after_docker_has_removed_a_service(site):
    command = site.migrating(2, caller=Caller(role=ClientRole.ADMIN, name="ann"))
    site.cluster.delete("/services/shop_migrate")
    assert site.status_of(command) == 9
    assert "repeat the command" not in command.err


def test_a_manual_change_of_one_service_does_not_stop_the_deployment_of_the_others(site):
    command = site.migrating(2)
    site.write_as_docker("worker", 3)
    site.end_migration()
    assert site.status_of(command) == 9
    site.until_runs(web=2, worker=3)


def test_scaling_as_docker_py_does_it_fails_no_deployment_and_replaces_no_task(site):
    command = site.migrating(2, caller=Caller(role=ClientRole.ADMIN, name="ann"))
    site.take_events()
    worker = site.cluster.get("/services/shop_worker?insertDefaults=true")
    scaled = worker["Spec"] | {"Mode": {"replicated": {"Replicas": 2}}}
    site.cluster.post(f"/services/shop_worker/update?version={worker['Version']['Index']}", scaled)
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    assert [event for event in site.take_events() if "worker" in event] == ["start worker"]


def test_an_older_command_is_refused_while_a_plan_has_steps_left(site):
    site.migrating(2)
    site.refuse_plans()
    assert "is under way" in error_of(site.cluster.finish(site.up(3)))
    assert site.versions() == {"migrate": 2, "worker": 2}


def test_stopping_the_whole_stack_ends_a_running_deployment_and_nothing_starts_again(site):
    command = site.migrating(2)
    site.run("stop shop")
    assert site.status_of(command) == 9
    site.cluster.sleep(3)
    assert site.running() == []


def test_a_deployer_cannot_end_an_admins_deployment(site):
    site.run("grant add shop --managers")
    site.migrating(2)
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    refused = site.cluster.finish(site.up(3, "--replace", caller=bob))
    assert (refused.status, "an admin's deployment" in refused.err) == (7, True)


def test_a_grant_that_is_withdrawn_after_the_handover_fails_the_remaining_step(site):
    site.run("grant add shop --managers --capability NET_ADMIN")
    site.write(FILE.replace("configs: [site]", "configs: [site]\n    cap_add: [NET_ADMIN]"))
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    command = site.migrating(2, caller=bob)
    site.run("grant rm shop --capability NET_ADMIN")
    site.end_migration()
    assert site.status_of(command) == 7
    assert "CapabilityAdd" not in site.container("web")


# --- migrations ---


def test_a_service_stops_before_its_changed_migration_and_returns_if_that_fails(site):
    command = site.migrating(2)
    events = site.take_events()
    assert events.index("stop web") < events.index("start migrate")
    site.end_migration(1)
    assert site.status_of(command) == 9
    assert "service shop_web  stops before shop_migrate" in command.err
    site.until_runs(web=1)


@pytest.mark.parametrize(("is_cut", "options"), [(True, ()), (False, ("--force-recreate",))])
def test_a_service_also_stops_before_the_second_try_of_its_migration(site, is_cut, options):
    first = site.migrating(2)
    if is_cut:
        site.run("stop shop_migrate")
    else:
        site.end_migration(1)
    assert site.status_of(first) == 9
    site.until_runs(web=1)
    site.up(2, *options)
    site.until_runs(migrate=2)
    assert "web" not in site.running()


def test_a_cancelled_deployment_starts_the_old_program_only_after_the_migration(site):
    command = site.migrating(2)
    site.cluster.post(f"{site.plan_path}/cancel")
    assert "has cancelled it" in error_of(site.cluster.finish(command))
    site.cluster.sleep(3)
    assert site.versions() == {"migrate": 2, "worker": 2}
    site.end_migration()
    site.until_runs(web=1)


def test_a_service_that_a_user_stops_during_a_migration_is_not_started_after_it(site):
    command = site.migrating(2)
    site.run("stop shop_web")
    site.end_migration()
    assert "somebody has stopped it" in error_of(site.cluster.finish(command))
    assert site.running() == ["worker"]


def test_a_deployment_waits_for_a_migration_that_somebody_runs_by_hand(site, monkeypatch):
    one_off = OneOff(service_id=site.service("migrate")["ID"])
    by_hand = AttachedContainer(id="run", node_id="n1", one_off=one_off)
    real = turns.awaited_one_offs

    def with_one_off(view, plan):
        """A real one needs sockets and an event loop of its own."""
        with mock.patch.object(view, "containers_on_node", return_value=[by_hand]):
            return real(view, plan)

    monkeypatch.setattr(turns, "awaited_one_offs", with_one_off)
    command = site.up(2)
    site.cluster.sleep(3)
    assert "waiting for the end of a one-off of shop_migrate" in command.err
    assert site.take_events() == []
    monkeypatch.setattr(turns, "awaited_one_offs", real)
    site.until_runs(migrate=2)


def test_a_one_off_that_needs_no_other_service_does_not_wait_for_a_deployment(site, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.task.one_off.attend", mock.Mock(return_value=7))
    site.migrating(2)
    site.run("compose run --no-deps web sh", 7, env={"V": "2"})


def test_the_old_version_returns_if_a_stopped_service_gets_no_new_container(site):
    site.write(FILE.replace("configs: [site]", "configs: [site]\n    image: app:3"))
    command = site.migrating(2)
    site.engine.images.remove("app:3")
    site.end_migration()
    assert site.status_of(command) == 9
    site.until_runs(web=1)


def with_image(name, image):
    if name == "migrate":
        return FILE.replace("app:2", image)
    return FILE.replace("configs: [site]", f"configs: [site]\n    image: {image}")


@pytest.mark.parametrize("name", ["migrate", "web"])
def test_a_missing_image_fails_a_deployment_before_anything_stops_or_migrates(site, name):
    site.write(with_image(name, "missing:1"))
    command = site.up(2)
    assert site.status_of(command) == 9
    assert f"shop_{name}: No such image: missing:1" in error_of(command)
    assert site.take_events() == []


@pytest.mark.parametrize("name", ["migrate", "web"])
def test_a_constraint_that_no_node_meets_fails_a_deployment_before_anything_stops(site, name):
    text = "services: {%s: {deploy: {placement: {constraints: [node.role==worker]}}}}"
    (site.folder / "compose.swarmlet.yml").write_text(text % name)
    command = site.up(2, "--wait-timeout=5")
    assert site.status_of(command) == 9
    assert site.take_events() == []
    assert f"shop_{name}: no active node meets its constraints" in error_of(command)
    assert "service why" not in error_of(command), "that would describe the old version"


@pytest.mark.parametrize("name", ["migrate", "web"])
def test_a_service_serves_until_its_new_image_and_that_of_its_migration_are_pulled(site, name):
    registry = site.cluster.world.registry
    text = with_image(name, registry.push("reg.example/app:3"))
    site.write(text.replace("pull_policy: never", "pull_policy: missing"))
    registry.delays["reg.example"] = 6
    command = site.up(2)
    site.cluster.until(lambda: f"pulling for shop_{name}" in command.err)
    site.cluster.sleep(4)
    assert site.take_events() == []
    site.end_migration()
    assert site.status_of(command) == 0, command.err


def test_a_migration_without_room_fails_a_deployment_before_anything_stops(site):
    [node] = site.cluster.get("/nodes")
    most = node["Description"]["Resources"]["MemoryBytes"] * 2 // 3
    site.run(f"service create -d --name other --reserve-memory {most} app:1")
    text = "services: {migrate: {deploy: {resources: {reservations: {memory: '%d'}}}}}"
    (site.folder / "compose.swarmlet.yml").write_text(text % most)
    site.cluster.sleep(2)
    command = site.up(2, "--wait-timeout=5")
    assert site.status_of(command) == 9
    assert "shop_migrate: no node has room" in error_of(command)
    assert "stop web" not in site.take_events()


@pytest.mark.parametrize(("version", "stops"), [("${V}", True), ("1", False)])
def test_an_indirect_dependent_of_a_migration_stops_for_it_only_if_it_changes_too(
    site, version, stops
):
    worker = f"worker: {{depends_on: [web], labels: {{v: '{version}'}}, "
    site.write(FILE.replace("worker: {", worker))
    command = site.up(2)
    site.until_runs(migrate=2)
    assert ("worker" not in site.running()) == stops
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    assert site.running() == ["web", "worker"]


def test_nothing_stops_for_a_migration_if_another_dependency_can_find_no_node(site):
    cache = "  cache: {<<: *app, deploy: {placement: {constraints: [node.labels.a==b]}}}\n"
    text = FILE.replace("depends_on: {", "depends_on: {cache: {condition: service_started}, ")
    site.write(text.replace("  worker:", f"{cache}  worker:"))
    command = site.up(2, "--wait-timeout=5")
    assert site.status_of(command) == 9
    assert "shop_cache: no active node" in error_of(command)
    assert "stop web" not in site.take_events()


@pytest.mark.parametrize(
    "fault", [{"image": "missing:1"}, {"deploy": on("nowhere")["deploy"] | RESERVES}]
)
def test_a_service_is_pruned_only_when_no_old_version_depends_on_it(cluster, fault):
    shop = Shop(cluster)
    app = {"image": "app:1", "pull_policy": "never"}
    clients = {"pool": app | {"depends_on": ["db"]}, "web": app | {"depends_on": ["pool"]}}
    shop.deploy({"services": {"db": app} | clients}, "--as-compose")
    broken = shop.start_deploying({"services": {"web": app | fault}}, "--prune", "--timeout=10s")
    assert cluster.finish(broken).status == 9
    assert shop.running() == ["db", "pool", "web"]
    shop.deploy({"services": {"web": app | {"image": "app:3"}}}, "--prune")
    assert shop.images() == {"web": "app:3"}


def test_a_restart_warns_that_it_replaces_the_files_of_a_rollback(cluster):
    shop = Shop(cluster)
    cluster.env["COMPOSE_PROJECT_NAME"] = "shop"
    shop.write("services: {web: {image: 'app:1', volumes: ['./site:/site:ro']}}")
    for content in ("one", "two"):
        (shop.folder / "site").write_text(content)
        shop.run("compose up -d --wait")
    shop.run("compose rollback")
    (shop.folder / "site").write_text("one")
    assert "rollback" not in shop.run("compose restart").err
    (shop.folder / "site").write_text("two")
    assert "that a rollback has brought back" in shop.run("compose restart").err
    (shop.folder / "site").write_text("three")
    assert "rollback" not in shop.run("compose restart").err


def test_a_migration_is_not_tried_again_once_the_old_program_is_back(site):
    policy = "deploy: {restart_policy: {condition: on-failure, delay: 15s}}"
    text = FILE.replace('image: "app:2"', f'image: "app:2", {policy}')
    site.write(text.replace("worker: {", "worker: {labels: {v: '1'}, "))
    command = site.up(2, "--wait-timeout=8")
    site.end_migration(1)
    assert site.status_of(command) == 9
    site.until_runs(web=1)
    site.cluster.sleep(15)
    assert site.running() == ["web", "worker"]
    assert "shop_migrate" in site.run("status", 9).out
    command = site.up(2)
    site.until_runs(migrate=2)
    assert "web" not in site.running()
    site.end_migration()
    assert site.status_of(command) == 0, command.err


@pytest.mark.parametrize("verb", ["restart", "start"])
def test_starting_the_old_version_does_not_rerun_the_failed_migration(site, monkeypatch, verb):
    monkeypatch.setattr("swarmlet.state.plans.KEPT", 1)
    if verb == "start":
        site.run("compose stop")
    command = site.migrating(2)
    site.end_migration(1)
    assert site.status_of(command) == 9
    site.run("compose restart worker")
    site.take_events()
    assert "shop_migrate is left out" in site.run(f"compose {verb}").err
    assert "migrate" not in site.take_starts()
    assert site.versions()["web"] == 1


def test_an_up_that_recreates_nothing_does_not_complete_a_failed_deployment(site):
    command = site.migrating(2)
    site.end_migration(1)
    assert site.status_of(command) == 9
    site.until_runs(web=1)
    site.take_events()
    for _ in range(2):
        told = site.run("compose up -d --no-recreate", env={"V": "2"}).err
        assert "shop_migrate is left out" in told
    assert "migrate" not in site.take_starts()
    assert "but not shop_web" in site.run("status", 9).out


def test_a_restart_runs_a_job_that_a_failed_deployment_has_not_changed(site):
    site.write(FILE.replace("app:2", "missing:1"))
    assert site.status_of(site.up(2)) == 9
    site.write(FILE)
    site.cluster.start("compose", "restart")
    site.until_runs(migrate=1)


def test_nothing_stops_for_a_migration_if_another_dependency_cannot_start(site):
    text = FILE.replace("depends_on: {", "depends_on: {cache: {condition: service_started}, ")
    site.write(text.replace("  worker:", "  cache: {image: 'unstartable:1'}\n  worker:"))
    assert site.status_of(site.up(2)) == 9
    assert {"stop web", "start migrate"}.isdisjoint(site.take_events())


def test_a_second_rollback_does_not_return_to_an_unfinished_deployment(site):
    site.migrating(2)
    rollback = site.cluster.start("compose", "rollback")
    site.until_runs(worker=1)
    site.end_migration()
    assert site.status_of(rollback) == 0, rollback.err
    site.cluster.run("compose", "rollback")
    assert site.versions() == {"web": 1, "worker": 1}


@pytest.mark.parametrize("exit_code", [0, 1], ids=["mended", "failed again"])
def test_a_rollback_skips_a_version_that_succeeded_between_two_tries_of_a_release(site, exit_code):
    command = site.migrating(2)
    site.end_migration(1)
    assert site.status_of(command) == 9
    site.run("compose up -d --wait --scale worker=2 worker", env={"V": "2"})
    command = site.up(2)
    site.end_migration(exit_code)
    assert site.status_of(command) == 9 * exit_code
    assert ("rollback --to 1 " in command.err) == bool(exit_code)
    site.run("compose rollback")
    assert site.versions() == {"web": 1, "worker": 1}


def test_a_rollback_skips_the_version_made_by_compose_run_during_a_failed_update(site, monkeypatch):
    monkeypatch.setattr("swarmlet.cli.task.one_off.attend", mock.Mock(return_value=0))
    site.write(FILE.replace("    configs:", "    image: unstartable:1\n    configs:"))
    command = site.up(2)
    site.end_migration()
    assert site.status_of(command) == 9
    one_off = site.cluster.start("compose", "run", "web", "sh", env={"V": "2"})
    site.end_migration()
    assert site.status_of(one_off) == 0, one_off.err
    site.cluster.until(lambda: site.service("worker")["UpdateStatus"]["State"] == "completed")
    site.write(FILE)
    command = site.up(3)
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    site.run("compose rollback")
    assert site.versions() == {"web": 1, "worker": 1}


def test_a_rollback_keeps_a_release_that_followed_a_failure_of_only_a_migration(site):
    command = site.up(2, "web")
    site.end_migration(1)
    assert site.status_of(command) == 9
    site.run("compose up -d --wait worker", env={"V": "3"})
    command = site.up(2, "web")
    site.end_migration()
    assert site.status_of(command) == 0, command.err
    site.run("compose rollback")
    assert site.versions() == {"web": 1, "worker": 3}


def test_a_rollback_returns_to_the_successful_retry_of_a_failed_deployment(site):
    for version, exit_code in ((2, 1), (2, 0), (3, 0)):
        command = site.up(version)
        site.end_migration(exit_code)
        assert site.status_of(command) == 9 * exit_code
    site.run("compose rollback")
    assert site.versions() == {"web": 2, "worker": 2}


def test_a_service_with_several_replicas_keeps_serving_during_a_migration(site):
    command = site.migrating(2, env={"REPLICAS": "2"})
    assert site.versions()["web"] == 1
    assert "serves with its old version during shop_migrate: it has several" in command.err


def test_an_unchanged_migration_that_runs_again_stops_no_service(site):
    site.migrating(1)
    assert site.take_events() == ["start migrate"]


# --- order and brevity ---


@pytest.mark.usefixtures("running")
def test_stop_start_and_restart_follow_depends_on_without_the_files_or_the_command(shop):
    shop.engine.shutdown_seconds = (2, 2)
    for verb in ("stop", "start", "restart"):
        shop.run(f"{verb} --detach shop")
        shop.cluster.until(lambda: not shop.cluster.world.view.plans["shop"][-1].is_open)
    assert shop.take_events() == [
        *("stop web", "stop db", "start db", "start web"),
        *("stop db", "start db", "stop web", "start web"),
    ]


@pytest.mark.usefixtures("running")
def test_an_up_that_changes_nothing_prints_at_most_three_lines(compose):
    lines = compose("up -d").err.splitlines()
    assert lines[-1] == "shop: 2 services unchanged"
    assert len(lines) <= 3


@pytest.mark.parametrize("image", ["unstartable:1", "missing:1"])
def test_a_container_that_can_never_start_fails_the_command_before_its_timeout(
    compose, shop, image
):
    shop.write({"services": {"web": {"image": image, "restart": "always"}}})
    assert "within" not in error_of(compose("up -d --wait-timeout 30", 9))


def test_a_start_goes_on_without_a_dependency_that_keeps_crashing(compose, shop):
    shop.write("""
        services:
          db: {image: "app:2", restart: always, healthcheck: {test: check, interval: 2s}}
          web: {image: "app:1", restart: always, depends_on: {db: {condition: service_healthy}}}
    """)
    compose("up -d")
    shop.run("stop shop")
    shop.engine.programs["app:2"] = "crashes"
    shop.run("start --detach shop")
    shop.cluster.until(lambda: "web" in shop.running())


def test_the_audit_log_names_each_plan_and_what_it_asks_of_each_service(site):
    site.run("stop shop")
    site.cluster.sleep(1)
    lines = site.run("audit --format {{.Action}}:{{.Object}}").out.split()
    assert {
        "stack.deploy:shop",
        "service.create:shop_web",
        "stack.stop:shop",
        "service.stop:shop_web",
    } <= set(lines)
