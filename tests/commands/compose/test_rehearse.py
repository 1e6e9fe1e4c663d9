"""``compose up --rehearse`` tries a deployment on a copy, and leaves nothing of it."""

import json
from unittest import mock
from urllib.parse import quote

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.routes import one_offs
from swarmlet.control.forwarding import find_record
from swarmlet.errors import NotAllowed
from swarmlet.features.volumes.node import verification
from swarmlet.features.volumes.node.shells import Shell
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.capabilities import STACK_REHEARSALS
from swarmlet.model.objects import Node
from swarmlet.model.pressure import Supply
from swarmlet.model.stack_rehearsals import KEPT_FOR, RehearsalPhase
from swarmlet.node.metrics import cluster_metrics

from tests.commands.compose.rehearsed import COPY, FILE, Rehearsed
from tests.commands.outages import take_down
from tests.commands.stacks.shop import error_of
from tests.commands.test_pressure import limit
from tests.sim.cluster import supplies
from tests.sim.cluster.engine import joined_container, read_writes
from tests.sim.cluster.laptop.blocking import wait

DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))


@pytest.fixture
def site(cluster):
    return Rehearsed(cluster)


def test_a_rehearsal_that_passes_runs_the_plan_in_order_and_leaves_nothing(site):
    with site.untouched():
        result = site.rehearse(V="2")
    assert site.take_starts() == ["rehearsal_db", "rehearsal_migrate", "rehearsal_web"]
    assert "service shop_migrate  completed in 1.0 s" in result.err
    assert "shop: the rehearsal has passed" in result.err
    assert site.leftovers() == []


def test_a_failed_migration_ends_it_with_its_log_and_the_status_9(site):
    site.engine.logs.greetings["crashes:1"] = "duplicate key\n"
    with site.untouched():
        result = site.rehearse(status=9, MIGRATION="crashes:1")
    assert "  | duplicate key" in result.err
    assert "the rehearsal has failed: shop_migrate" in error_of(result)
    assert "rehearsal_web" not in site.take_starts()
    assert site.leftovers() == []


def test_the_copy_has_productions_writes_and_then_its_own(site):
    site.cluster.sleep(5)
    before = read_writes(site.engine.folder("shop_data"))
    site.rehearse("--keep")
    [name] = (name for name in site.engine.volumes if COPY in name)
    copied = read_writes(site.engine.folder(name))
    assert before
    assert copied[: len(before)] == before
    # Only the volumes of a group are backed up, or copied to other nodes.
    assert site.cluster.world.view.volumes.get(name) is None
    assert copied[-1] not in read_writes(site.engine.folder("shop_data"))


def test_a_databases_new_image_gets_the_files_after_the_present_one_has_stopped(site):
    site.write(FILE.replace("writes:1", "writes:2"))
    assert "shop_db  first runs its present image" in site.rehearse().err
    db = "rehearsal_db"
    assert site.take_events()[:4] == [
        f"start {db}",
        f"stop {db}",
        f"start {db}",
        "start rehearsal_migrate",
    ]
    assert site.leftovers() == []


def test_a_present_image_that_fails_on_the_copy_does_not_fail_its_fix(site):
    site.write(FILE.replace("writes:1", "writes:2"))
    site.engine.programs["writes:1"] = "crashes"
    site.rehearse()


def test_no_message_is_sent_about_a_copy(site):
    site.run("notify add --name ops http://192.0.2.99/hook")
    site.rehearse("--keep", status=9, WEB="crashes:1")
    site.cluster.sleep(900)
    view = site.cluster.world.view
    assert COPY not in repr([*view.reported_problems.values(), *view.outbox.values()])
    samples = repr([*cluster_metrics(view)])
    assert ("shop_web" in samples, COPY in samples) == (True, False)


@pytest.mark.parametrize("is_deployed", [False, True])
def test_the_projects_own_files_reach_the_copy_and_leave_no_record(site, is_deployed):
    (site.folder / "site.conf").write_text("first")
    (site.folder / "uploads").mkdir()
    mounts = 'volumes: ["./site.conf:/site.conf:ro", "./uploads:/uploads"]'
    site.write(FILE.replace("configs: [site]", mounts))
    if is_deployed:
        site.run("compose up --wait")
    (site.folder / "site.conf").write_text("second")
    here = set(site.folder.rglob("*"))
    with site.untouched():
        result = site.rehearse()
    assert ("copying shop_data, shop_uploads" in result.err) == is_deployed, result.err
    assert "the node's" not in result.err
    assert (site.leftovers(), set(site.folder.rglob("*"))) == ([], here)


@pytest.mark.parametrize(
    "way_in", ['ports: ["8080:80"]', "deploy: {x-swarmlet: {http: {hosts: a.test, port: 80}}}"]
)
def test_a_version_that_does_not_listen_where_production_needs_it_fails(site, way_in):
    site.write(FILE.replace('ports: ["8080:80"]', way_in))
    site.rehearse(WEB="app:2")
    assert "80" in error_of(site.rehearse("--wait-timeout=30", status=9, WEB="deaf:1"))


def test_the_copys_tasks_are_only_in_internal_networks_of_its_own(site):
    site.rehearse("--keep")
    view = site.cluster.world.view
    tasks = (task for task in view.tasks() if task.service_name.startswith(COPY))
    [network] = {view.network(each.network_id).id for task in tasks for each in task.attachments}
    assert find_record(view, network).internal
    assert all(service.spec.name.startswith(COPY) for service in view.services_in(network))


def test_a_failed_verify_command_fails_it(site):
    site.write(FILE.replace("#VERIFY", "deploy: {x-swarmlet: {backup: {verify-command: check}}}"))
    assert "shop_db  passed its verify-command" in site.rehearse().err
    site.engine.exit_code = 1
    assert "shop_db: its verification has failed" in error_of(site.rehearse(status=9))


def test_a_verify_commands_earlier_part_that_fails_is_mentioned(site, monkeypatch):
    async def choose_shell(*_):
        return Shell(is_watching=True)

    monkeypatch.setattr(verification, "choose_shell", choose_shell)
    site.write(FILE.replace("#VERIFY", "deploy: {x-swarmlet: {backup: {verify-command: a;b}}}"))
    site.engine.exit_code = 113
    assert "warning: the verify-command of shop_db: a part before its last" in site.rehearse().err


def test_a_sleeping_services_verify_command_runs(site):
    own = "scale: {min: 0, idle: 1m}, backup: {verify-command: x}"
    more = f"volumes: [up:/up]\n    deploy: {{x-swarmlet: {{{own}}}}}"
    site.write(FILE.replace("configs: [site]", more).replace("data: {}", "data: {}, up: {}"))
    site.run("compose up --wait")
    site.run("service scale shop_web=0")
    site.cluster.until(lambda: not site.containers("web"))
    assert "shop_web  passed its verify-command" in site.rehearse().err


def test_a_verify_command_that_no_task_can_run_is_named(site):
    deploy = "deploy: {replicas: 0, x-swarmlet: {backup: {verify-command: x}}}"
    site.write(FILE.replace("#VERIFY", deploy))
    assert "left out: shop_db: its verify-command" in site.rehearse().err


def test_a_jobs_anonymous_volume_is_copied(site):
    site.write(FILE.replace("depends_on: [db]", "depends_on: [db]\n    volumes: [/state]"))
    site.run("compose up --wait")
    [name] = (name for name in site.engine.volumes if "migrate" in name)
    (site.engine.folder(name) / "applied").write_text("1")
    assert f"copying shop_data, {name}" in site.rehearse().err


class TestAfterThePlan:
    #: Nothing waits for the migration, so it is no job.
    UNAWAITED = FILE.replace("{migrate: {condition: service_completed_successfully}}", "[db]")

    @pytest.fixture
    def unawaited(self, site):
        site.run("compose down")
        site.write(self.UNAWAITED)
        site.run("compose up --wait")
        site.engine.works_longer = {"crashes": 40, "completes": 40}
        return site

    def test_a_migration_that_is_no_job_is_followed_to_its_end(self, unawaited):
        result = unawaited.rehearse(status=9, MIGRATION="crashes:1")
        assert "waiting for shop_migrate: it must run to its end" in result.err
        assert "shop_migrate: non-zero exit (1)" in error_of(result)
        assert "shop_migrate  completed in 41." in unawaited.rehearse().err

    def test_the_timeout_ends_that_wait(self, unawaited):
        result = unawaited.rehearse("--wait-timeout=20", status=9)
        assert "as it has in production, after 20s" in error_of(result)

    def test_a_server_is_not_waited_for(self, unawaited):
        unawaited.write(self.UNAWAITED.replace("depends_on: [db]", "restart: always", 1))
        unawaited.rehearse(MIGRATION="app:2")
        unawaited.write(self.UNAWAITED.replace("restart: always", "restart: no"))
        unawaited.run("compose up --wait")
        unawaited.run("compose stop")
        assert "waiting for shop_web" not in unawaited.rehearse().err

    def test_a_new_migration_that_nothing_waits_for_is_watched(self, site):
        site.engine.works_longer = {"crashes": 40}
        new = '  fix: {<<: *app, image: "${FIX}", depends_on: [db]}\nconfigs: {site'
        site.write(FILE.replace("configs: {site", new))
        assert "shop_fix: non-zero exit (1)" in error_of(site.rehearse(status=9, FIX="crashes:1"))
        site.rehearse(FIX="completes:1")

    def test_only_a_service_without_a_port_or_a_check_must_run_for_its_first_minute(self, site):
        text = FILE.replace('expose: ["80"]', "")
        site.write(text.replace("#VERIFY", "deploy: {x-swarmlet: {backup: {verify-command: x}}}"))
        said = site.rehearse("--wait-timeout=30").err
        assert "waiting for shop_db: it has no port or health check" in said
        assert "waiting for shop_web" not in said
        site.write(text.replace("#VERIFY", "healthcheck: {test: [CMD, x], interval: 1s}"))
        assert "waiting for" not in site.rehearse().err

    def test_a_slow_crash_loop_fails_and_a_single_crash_passes(self, site):
        site.engine.works_longer = {"crashes": 20, "completes": 25}
        site.engine.programs["writes:1"] = "crashes"
        assert "shop_db: non-zero exit (1)" in error_of(site.rehearse(status=9))
        del site.engine.programs["writes:1"]
        command = site.start()
        site.cluster.until(lambda: site.containers("rehearsal_migrate"))
        [database] = site.containers("rehearsal_db")
        site.engine.end(database["Id"], 1)
        result = site.cluster.finish(command)
        assert (result.status, "waiting for shop_db: it has crashed" in result.err) == (0, True)

    def test_the_timeout_ends_a_verify_command(self, site, monkeypatch):
        async def take_long(*_):
            await trio.sleep(3000)

        monkeypatch.setattr(verification.VerificationRunner, "check", take_long)
        site.write(FILE.replace("#VERIFY", "deploy: {x-swarmlet: {backup: {verify-command: x}}}"))
        result = site.rehearse("--wait-timeout=30", status=9)
        assert "shop_db: its verify-command has not ended, after 30s" in error_of(result)


def test_a_kept_copy_is_reached_raises_no_alarm_and_goes_after_its_time(site):
    quiet = site.cluster.run("status", "--format=json")
    result = site.rehearse("--keep", status=9, WEB="crashes:1")
    assert "the copy stays for 60 min" in result.err
    assert "started" in site.run(f"compose -p {COPY} logs db").out
    assert "no such label" not in site.run(f"service why {COPY}_db").out
    site.cluster.sleep(300)
    status = site.cluster.run("status", "--format=json")
    assert status.status == quiet.status
    assert COPY not in str(site.cluster.get("/swarmlet/problems"))
    assert COPY not in str(site.cluster.get("/swarmlet/risks"))
    assert "keeps a copy of shop" in error_of(site.rehearse(status=1))
    site.cluster.machines["n1"].clock_error += KEPT_FOR
    site.cluster.until(lambda: not site.leftovers())


def test_replace_removes_a_kept_copy_first(site):
    site.rehearse("--keep")
    site.rehearse("--replace", V="2")
    assert site.leftovers() == []


def test_nobody_can_change_a_copy_or_pass_for_one(site):
    site.rehearse("--keep")
    for line in (f"service update --publish-add 80:80 {COPY}_web", f"compose -p {COPY} up -d"):
        with site.unchanged():
            assert "is a rehearsal" in site.run(line, 1).err
    forged = "service create --label swarmlet.copy-of=shop serves:1"
    assert "only a rehearsal sets it" in site.run(forged, 8).err


def test_a_real_stack_with_the_copys_name_is_never_taken_for_one(site):
    site.run(f"compose -p {COPY} up -d db")
    with site.unchanged():
        assert f"needs the name {COPY}" in site.rehearse(status=1).err


def test_down_on_the_copy_offers_no_data_that_goes_with_it(site):
    site.write(FILE.replace('"data:/data"', '"./data:/data"'))
    site.run("compose up --wait")
    site.rehearse("--keep")
    assert "mounted folders" not in site.run(f"compose -p {COPY} down").err


def test_down_on_the_copy_spares_production(site):
    site.write(FILE.replace("data: {}", "data: {name: shop_data}"))
    with site.untouched():
        site.rehearse("--keep")
        site.run(f"compose -p {COPY} down -v --yes")
        site.cluster.until(lambda: not site.leftovers())


def test_production_is_deployed_and_removed_beside_a_kept_copy(site):
    site.rehearse("--keep", V="2")
    site.run("compose up -d", env={"V": "2"})
    site.run("stack rm --yes --volumes shop")
    site.cluster.until(lambda: not site.leftovers())
    assert (site.services(), site.names("configs"), site.engine.volumes) == ([], [], {})


def test_the_first_deployment_of_a_project_can_be_rehearsed(site):
    site.run("stack rm --yes --volumes shop")
    with site.untouched():
        assert "volume shop_data: it starts empty" in site.rehearse().err
    assert site.leftovers() == []


def test_what_would_refuse_the_deployment_refuses_its_rehearsal(site):
    site.run("service create -d --name other --publish 9090:80 serves:1")
    site.write(FILE.replace("8080:80", "9090:80"))
    assert "9090" in site.rehearse(status=8).err


def test_named_services_bring_what_they_depend_on_and_no_job_that_would_not_run(site):
    site.rehearse("--no-deps", "migrate")
    assert site.take_starts() == ["rehearsal_db", "rehearsal_migrate"]
    assert "shop_db: the whole service" not in site.rehearse("db").err
    assert site.take_starts() == ["rehearsal_db"]


def test_ctrl_c_ends_it(site):
    command = site.start(MIGRATION="app:2")
    site.cluster.until(lambda: site.containers("rehearsal_migrate"))
    command.interrupt()
    assert site.cluster.finish(command).status == 130
    site.cluster.until(lambda: not site.leftovers())


def test_a_second_rehearsal_waits_for_the_first(site):
    first = site.start()
    site.cluster.until(lambda: site.phase() is RehearsalPhase.DEPLOYING)
    assert "waiting for the end of the rehearsal" in site.rehearse(V="2").err
    assert site.cluster.finish(first).status == 0
    assert site.leftovers() == []


def test_a_copy_goes_when_its_node_runs_short_and_none_begins_there(site):
    site.rehearse("--keep")
    own = supplies.of(site.cluster.machines["n1"])
    own.sizes[Supply.MEMORY] = 1000 << 20
    own.outside[Supply.MEMORY] = 950 << 20
    site.cluster.until(lambda: not site.leftovers())
    assert "is short of memory" in site.rehearse(status=1).err
    assert site.running() == ["db", "web"]


def test_no_copy_begins_that_would_not_fit_by_the_use_of_its_original(site):
    limit(site.cluster, Supply.MEMORY, 700 << 20, shop_db=lambda _: 400 << 20)
    site.cluster.sleep(30)
    with site.untouched():
        assert "no room for the copy of shop_db" in site.rehearse(status=1).err
    limit(site.cluster, Supply.MEMORY, 2000 << 20)
    site.cluster.sleep(30)
    site.rehearse()


def test_a_copy_makes_room_for_the_tasks_of_any_lost_node(make_cluster):
    site = Rehearsed(make_cluster(workers=1), data_on="n1")
    site.run("node update --availability=pause n2")
    site.rehearse("--keep")
    take_down(site.cluster, "n2")
    site.cluster.until(lambda: not site.leftovers())


def test_a_built_image_is_rehearsed_and_then_deployed(site, builder):
    site.write(FILE.replace('<<: *app\n    image: "${WEB:-app:1}"', "build: ."))
    (site.folder / "Dockerfile").write_text("FROM scratch\n")
    site.rehearse("--build", "--keep")
    site.run("compose up --wait")
    assert site.running_images("web") == site.running_images("rehearsal_web") != ["app:1"]


def test_a_sidecar_runs_beside_the_copy_and_a_scheduled_job_is_left_out(site):
    more = """
  proxy: {<<: *app, image: "app:1", restart: always, network_mode: "service:web"}
  mail: {<<: *app, image: "completes:1", deploy: {x-swarmlet: {schedule: "* * * * *"}}}
configs: {site"""
    site.write(FILE.replace("\nconfigs: {site", more))
    assert "left out: shop_mail: the whole job" in site.rehearse("--keep").err
    [main], [sidecar] = site.containers("rehearsal_web"), site.containers("rehearsal_proxy")
    assert joined_container(sidecar) == main["Id"]
    assert "rehearsal_mail" not in site.services()


def test_a_node_with_an_older_release_rules_a_rehearsal_out(site, monkeypatch):
    monkeypatch.setattr(Node, "lacks", lambda _node, thing: thing is STACK_REHEARSALS)
    assert "cannot rehearse: n1" in site.rehearse(status=1).err


def test_no_rehearsal_passes_on_an_empty_volume_while_the_datas_node_is_away(make_cluster):
    site = Rehearsed(make_cluster(workers=1), data_on="n2")
    take_down(site.cluster, "n2")
    assert "volume shop_data is on node n2" in site.rehearse(status=1).err


@pytest.mark.parametrize("flags", ["--keep", "--rehearse --dry-run", "--rehearse --no-start"])
def test_flags_that_make_no_sense_are_refused(cluster, flags):
    assert cluster.run("compose", "up", *flags.split()).status == 2


class TestDeployer:
    @pytest.fixture
    def site(self, make_cluster, monkeypatch):
        monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)
        cluster = make_cluster(workers=1)
        cluster.ok(
            *["client", "create", "ci", "--role", "deployer", "--stack", "shop", "--out", "certs"]
        )
        cluster.ok(*["grant", "add", "shop", "--port", "8080"])
        return Rehearsed(cluster, caller=DEPLOYER)

    def test_it_rehearses_on_workers_and_reads_the_log_of_a_failure(self, site):
        limited = replace(DEPLOYER, deploy_only=True)
        assert "  | started" in site.rehearse(status=9, caller=limited, WEB="crashes:1").err
        assert site.take_starts() == []  # of the manager
        assert site.leftovers() == []

    def test_only_the_stacks_own_clients_see_the_copy(self, site):
        site.rehearse("--keep", caller=DEPLOYER)
        assert f"{COPY}_db" in site.run("service ls", caller=DEPLOYER).out
        assert "started" in site.run(f"compose -p {COPY} logs db", caller=DEPLOYER).out
        previews = replace(DEPLOYER, name="previews", stacks=("shop-*",))
        assert COPY not in site.run("service ls", caller=previews).out
        site.run("compose up --rehearse --replace", 3, caller=previews)

    def test_it_cannot_rehearse_what_it_may_not_deploy(self, site):
        site.write(FILE.replace("data: {}", "data: {name: other_data}"))
        site.rehearse(status=7, caller=DEPLOYER)

    def test_the_copy_counts_against_its_quota(self, site):
        limits = "deploy: {resources: {limits: {memory: 100M}}}"
        site.write(FILE.replace("pull_policy: never", f"pull_policy: never, {limits}"))
        site.run("compose up -d", caller=DEPLOYER)
        site.run("grant add shop --memory 500M")
        assert "and their copies" in site.rehearse(status=7, caller=DEPLOYER).err
        site.run("grant add shop --memory 1G")
        site.rehearse(caller=DEPLOYER)

    def test_it_runs_no_one_off_in_a_copy(self, site):
        site.rehearse("--keep", caller=DEPLOYER)
        view = site.cluster.world.view
        service = view.service_by_name(f"{COPY}_db")
        [task] = view.active_tasks(service.id)
        with pytest.raises(NotAllowed, match="only an admin"):
            one_offs._require_allowed(mock.Mock(caller=DEPLOYER), service, task, mock.Mock())

    def test_it_gets_no_copy_of_another_stacks_volume_that_has_a_name_of_its_own(self, site):
        engine = site.cluster.machines["n2"].engine
        engine.create_volume("shop_eu_data", {"com.docker.stack.namespace": "shop_eu"})
        (engine.folder("shop_eu_data") / "rows").touch()
        site.write(FILE.replace("data: {}", "data: {name: shop_eu_data}"))
        assert "belongs to another stack" in site.rehearse(status=7, caller=DEPLOYER).err

    def test_only_a_client_that_may_read_data_gets_a_verify_commands_output(self, site):
        engine = site.cluster.machines["n2"].engine
        engine.exit_code, engine.exec_output = 1, b"ann@example.com"
        site.write(FILE.replace("#VERIFY", "deploy: {x-swarmlet: {backup: {verify-command: x}}}"))
        assert "ann@" in site.rehearse(status=9, caller=DEPLOYER).err
        limited = replace(DEPLOYER, deploy_only=True)
        assert "ann@" not in site.rehearse(status=9, caller=limited).err

    def test_it_is_not_sent_to_ask_for_the_copy_as_a_stack(self, site):
        site.rehearse("--keep", caller=DEPLOYER)
        refused = site.run(f"compose -p {COPY} down", 7, caller=DEPLOYER).err
        assert "--stack-add" not in refused
        assert "up --rehearse --replace" in refused

    def test_it_cannot_end_an_admins_rehearsal(self, site):
        site.rehearse("--keep")
        assert "only an admin" in site.rehearse("--replace", status=7, caller=DEPLOYER).err

    def test_it_deploys_and_removes_its_stack_beside_a_kept_copy(self, site):
        site.rehearse("--keep", caller=DEPLOYER, V="2")
        site.run("compose up --wait", caller=DEPLOYER, env={"V": "2"})
        site.run("compose stop", caller=DEPLOYER)
        site.run("compose down", caller=DEPLOYER)
        site.cluster.until(lambda: not site.leftovers())

    def test_it_enters_a_copy_only_if_it_could_enter_the_original(self, site):
        def enter(service):
            [task] = site.cluster.get(f"/tasks?filters={quote(json.dumps({'service': [service]}))}")
            path = f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/exec"
            return wait(site.cluster.machines["n1"].call, "POST", path, {"Cmd": ["id"]}, DEPLOYER)

        text = FILE.replace('"data:/data"', '"data:/data", "foreign:/foreign"')
        site.write(text.replace("data: {}", "data: {}, foreign: {name: other_data}"))
        site.rehearse("--keep")
        assert (enter(f"{COPY}_db").status, enter(f"{COPY}_web").ok) == (403, True)
        [volume] = (name for name in site.cluster.machines["n2"].engine.volumes if "other" in name)
        site.run(f"volume inspect {volume}", 3, caller=DEPLOYER)
