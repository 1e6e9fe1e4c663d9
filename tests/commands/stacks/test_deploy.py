"""stack deploy, ls, ps, services and rm."""

import json
import re
from base64 import b64encode

import pytest

from tests.commands.stacks.shop import DEPLOY, Shop, error_of
from tests.sim.cluster.laptop.blocking import wait

SHOP = """
services:
  web: {image: "app:1", deploy: {replicas: 2}}
  db: {image: "serves:1"}
"""
NEWER = SHOP.replace("app:1", "app:2")


def test_deploy_creates_and_waits(shop):
    result = shop.deploy(SHOP)
    assert result.out == ""
    lines = result.err.splitlines()
    assert lines[:3] == [
        "network shop_default  created",
        "service shop_web  created",
        "service shop_db  created",
    ]
    assert {"service shop_web: 2/2  running", "service shop_db: 1/1  running"} <= set(lines)
    assert lines[-4:-1] == [
        "checking for 5 s that the tasks keep running",
        "service shop_web: 2/2 converged",
        "service shop_db: 1/1 converged",
    ]
    assert re.fullmatch(r"shop: 2 services converged in \d+ s", lines[-1])
    assert shop.running() == ["db", "web", "web"]
    assert shop.spec("web")["Labels"] == {
        "com.docker.stack.namespace": "shop",
        "com.docker.stack.image": "app:1",
    }


#: The second replica of web has no place, as long as there is only one node.
CROWDED = """
services:
  web:
    image: app:1
    deploy:
      replicas: 2
      placement: {max_replicas_per_node: 1}
      update_config: {failure_action: rollback, parallelism: 0}
  db: {image: "serves:1", %s}
"""


@pytest.fixture
def crowded(shop, rare_polls):
    shop.deploy(CROWDED.replace("replicas: 2", "replicas: 1") % "")
    shop.run("service scale -d shop_web=2")


@pytest.mark.usefixtures("crowded")
@pytest.mark.parametrize("depends", ["", "depends_on: {web: {condition: service_healthy}}"])
@pytest.mark.parametrize("image", ["app:1", "app:2"], ids=["unchanged", "updated"])
@pytest.mark.parametrize(("options", "status"), [((), 0), (("--timeout=40s",), 9)])
def test_deploy_waits_for_an_unschedulable_replica_only_with_an_explicit_timeout(
    shop, depends, image, options, status
):
    result = shop.deploy(CROWDED.replace("app:1", image) % depends, *options, status=status)
    assert re.search(r"shop_web\.\d: no suitable node", result.err)
    assert ("shop_db depends on it and was not changed" in result.err) == bool(depends and status)
    assert shop.running_images("web") == [image]


@pytest.mark.usefixtures("crowded")
def test_an_explicit_timeout_waits_for_all_replicas_even_if_it_equals_the_default(shop):
    assert "no suitable node" in shop.deploy(CROWDED % "", "--timeout=10m", status=9).err


@pytest.mark.usefixtures("crowded")
def test_a_timeout_waits_for_all_replicas_of_a_service_that_was_once_rolled_back(shop):
    shop.run("service update --no-resolve-image --image crashes:1 shop_web", 9)
    assert shop.service("web")["UpdateStatus"]["State"] == "rollback_completed"
    result = shop.deploy(CROWDED % "", "--timeout=20s", status=9)
    assert "shop_web did not converge within 20 s: 1 of 2 tasks run" in result.err


@pytest.mark.parametrize("manager_warns", [True, False])
@pytest.mark.parametrize("options", [("-d",), ("--dry-run",)])
def test_deploy_says_once_that_a_mount_changes_to_another_volume(shop, options, manager_warns):
    text = "services: {db: {image: 'app:1', volumes: ['data:/data']}}\nvolumes: {data: {%s}}"
    shop.deploy(text % "name: app_data")
    if not manager_warns:
        shop.refuse_plans()
        route = f"POST /services/{shop.service('db')['ID']}/update"
        shop.cluster.script(route, (200, {"Warnings": None}))
    line = (
        "service shop_db: /data changes from volume app_data to volume shop_data; "
        "the data is not copied: if you still need it, mount it again"
    )
    told = shop.deploy(text % "", *options).err.splitlines()
    assert [each for each in told if "app_data" in each] == [line]


def test_deploy_reports_that_a_canary_release_awaits_promotion(shop):
    steps = "replicas: 2, labels: {swarmlet.update.steps: '50%:manual,100%'}"
    shop.deploy(SHOP.replace("replicas: 2", steps))
    assert shop.deploy(NEWER.replace("replicas: 2", steps)).err.splitlines()[-3:] == [
        "to go on with the release: swarmlet service promote shop_web",
        "service shop_db: 1/1 converged",
        "shop: waits for the promotion of shop_web",
    ]
    assert set(shop.running_images("web")) == {"app:1", "app:2"}


def test_deploying_the_same_again_changes_nothing_and_waits_for_nothing(shop):
    shop.deploy(SHOP)
    shop.cluster.sleep(10)
    with shop.unchanged(but_history=True):
        result = shop.run("stack deploy -c compose.yml shop")
    assert result.err.count("unchanged") == 2
    assert "converged in 0 s" in result.err


@pytest.mark.parametrize(
    ("rerun", "effect", "runs"), [("always", "would run again", 2), ("on-change", "unchanged", 1)]
)
def test_job_reruns_at_each_deployment_unless_rerun_is_on_change(shop, rerun, effect, runs):
    settings = {"mode": "replicated-job", "x-swarmlet": {"job": {"rerun": rerun}}}
    file = {"services": {"job": {"image": "completes:1", "deploy": settings}}}
    shop.deploy(file)
    assert shop.deploy(file, "--dry-run").out == f"service shop_job  {effect}\n"
    shop.deploy(file)
    assert shop.take_starts() == ["job"] * runs


def test_unchanged_deploy_still_checks_that_just_started_tasks_keep_running(shop):
    """An interrupted deployment is often repeated at once."""
    shop.deploy(SHOP, "-d")
    shop.cluster.until(lambda: len(shop.running()) == 3)
    shop.cluster.sleep(1)
    assert "keep running" in shop.deploy(SHOP).err


def test_earlier_rollback_does_not_fail_an_unchanged_deployment(shop):
    shop.deploy(SHOP)
    update = "service update --no-resolve-image --update-failure-action rollback"
    shop.run(f"{update} --image crashes:1 shop_db", 9)
    assert shop.service("db")["UpdateStatus"]["State"] == "rollback_completed"
    assert shop.deploy(SHOP).err.count("unchanged") == 2


def test_deploy_resumes_a_paused_update(shop):
    """Users fix the cause, and deploy the same file again."""
    shop.deploy(SHOP)
    shop.engine.images.remove("app:2")
    shop.deploy(NEWER, status=9)
    assert shop.service("web")["UpdateStatus"]["State"] == "paused"
    shop.engine.images.add("app:2")
    shop.deploy(NEWER)
    assert shop.running_images("web") == ["app:2", "app:2"]
    assert "PreviousSpec" not in shop.service("db")


def test_deploying_a_change_updates_that_service_only(shop):
    shop.deploy(SHOP)
    shop.take_events()
    shop.deploy(NEWER)
    assert shop.take_starts() == ["web", "web"]
    assert shop.running_images("web") == ["app:2", "app:2"]
    assert "PreviousSpec" not in shop.service("db")


def test_an_update_keeps_the_stored_login_of_its_service(shop):
    registry = shop.cluster.world.registry
    registry.logins["reg.test"] = ("ann", "sesame")
    for tag in "12":
        registry.push(f"reg.test/app:{tag}")
    login = b64encode(b"ann:sesame").decode()
    (shop.folder / "config.json").write_text(json.dumps({"auths": {"reg.test": {"auth": login}}}))
    shop.cluster.env["DOCKER_CONFIG"] = str(shop.folder)
    shop.deploy("services: {web: {image: 'reg.test/app:1'}}", "--with-registry-auth")
    shop.cluster.env.clear()
    shop.deploy("services: {web: {image: 'reg.test/app:2'}}")
    assert shop.running_images("web") == ["reg.test/app:2"]


def test_deploy_updates_a_service_that_was_written_while_it_waited_for_a_dependency(shop):
    shop.deploy("services: {web: {image: 'app:1'}}")
    command = shop.start_deploying("""
        services:
          job: {image: "serves:1", deploy: {mode: replicated-job}}
          web: {image: "app:2", depends_on: {job: {condition: service_completed_successfully}}}
    """)
    [job] = shop.cluster.until(lambda: shop.containers("job"))
    shop.run("service update -d --label-add by=hand shop_web")
    shop.engine.end(job["Id"], 0)
    assert shop.cluster.finish(command).status == 0, command.err
    assert shop.running_images("web") == ["app:2"]


WITH_OLD = SHOP + "  old: {image: 'app:1'}"


def test_services_removed_from_the_stack_file_are_listed_or_pruned(shop):
    shop.deploy(WITH_OLD)
    assert "shop_old  is not in the file" in shop.deploy(SHOP).err
    assert "old" in shop.services()
    shop.deploy(SHOP, "--prune")
    assert shop.services() == ["db", "web"]


def test_a_service_that_somebody_else_has_just_removed_counts_as_pruned(shop):
    shop.deploy(WITH_OLD)
    shop.write(SHOP)
    command = shop.hold_before_its_first_change(*DEPLOY, "--prune", "shop")
    shop.run("service rm shop_old")
    command.resume()
    assert shop.cluster.finish(command).status == 0, command.err
    assert shop.services() == ["db", "web"]


def test_with_older_managers_pruning_a_service_that_was_just_removed_is_no_error(shop):
    def remove_first(request):
        shop.cluster.delete(request.path)

    shop.refuse_plans()
    shop.deploy(WITH_OLD)
    route = f"DELETE /services/{shop.service('old')['ID']}"
    shop.cluster.script(route, remove_first)
    shop.deploy(SHOP, "--prune", "-d")
    assert (shop.services(), len(shop.cluster.sent(route))) == (["db", "web"], 1)


def publishing(**ports):
    services = {name: {"image": "app:1", "ports": [f"{port}:80"]} for name, port in ports.items()}
    return {"services": services}


def test_port_of_another_stack_is_refused_before_anything_is_created(shop):
    shop.run("service create -d --name other_web -p 80:80 app:1")
    with shop.unchanged():
        result = shop.deploy(publishing(api=81, web=80), status=8)
    assert "port 80/tcp of shop_web is taken by other_web" in result.err


def test_with_older_managers_deploy_repeats_an_update_after_a_version_conflict(shop):
    def scale_first(request):
        shop.cluster.script(route, None)
        scaled = shop.spec("web") | {"Mode": {"Replicated": {"Replicas": 2}}}
        version = shop.service("web")["Version"]["Index"]
        shop.cluster.post(f"{request.path}?version={version}", scaled)

    shop.refuse_plans()
    shop.deploy("services: {web: {image: 'app:1'}}")
    route = f"POST /services/{shop.service('web')['ID']}/update"
    shop.cluster.script(route, scale_first)
    shop.deploy("services: {web: {image: 'app:2'}}", "-d")
    assert (shop.images(), len(shop.cluster.sent(route))) == ({"web": "app:2"}, 2)


def test_a_port_moves_from_one_service_to_another_whatever_their_order_in_the_file(shop):
    shop.deploy(publishing(old=80, web=443))
    moved = publishing(proxy=443, web=80)
    result = shop.deploy(moved, status=8)
    assert "port 80/tcp of shop_web is taken by shop_old, which --prune would remove" in result.err
    shop.deploy(moved, "--prune")
    ports = {name: shop.service(name)["Endpoint"]["Ports"][0] for name in shop.services()}
    assert {name: port["PublishedPort"] for name, port in ports.items()} == {
        "proxy": 443,
        "web": 80,
    }


def test_invalid_stack_file_lists_all_problems_and_deploys_nothing(shop):
    text = "services:\n  web:\n    image: x\n    depend_on: [a]\n    uts: host\n"
    with shop.unchanged():
        result = shop.run("stack deploy -c - shop", 8, stdin=text)
    assert result.err.splitlines() == [
        "stdin:4:5: services.web.depend_on: unknown key; did you mean depends_on?",
        "    4 |     depend_on: [a]",
        "      |     ^^^^^^^^^",
        "stdin:5:5: services.web.uts: not supported: services have no such setting",
        "    5 |     uts: host",
        "      |     ^^^",
        "error: 2 problems, nothing was deployed.",
        "  fix:  correct the file; the lines above say where",
        "  code: invalid   exit status 8",
    ]


def test_a_stack_that_does_not_converge_names_the_task(shop):
    text = SHOP.replace('"serves:1"', '"crashes:1", deploy: {restart_policy: {delay: 1m}}')
    result = shop.deploy(text, "--timeout=5s", status=9)
    assert "error: shop_db did not converge within 5 s: 0 of 1 tasks run" in result.err
    assert re.search(r"why:  shop_db\.1 on n1: .*exit.*1", result.err)


def test_even_a_detached_deployment_starts_a_service_after_its_dependency(shop):
    registry = shop.cluster.world.registry
    registry.push("reg.test/db:1")
    registry.delays["reg.test"] = 3
    text = """
        services:
          web: {image: "app:1", depends_on: [db]}
          db: {image: "reg.test/db:1", healthcheck: {test: check}}
    """
    said = shop.deploy(text, "-d").err
    assert said.index("shop_db: 0/1  1 preparing") < said.index("shop_web  created")
    assert said.endswith("follow it with: swarmlet stack ps shop\n")
    shop.cluster.until(lambda: shop.running() == ["db", "web"])
    assert shop.service("db")["CreatedAt"] < shop.service("web")["CreatedAt"]


BROKEN_DB = """
services:
  web: {image: "app:2", depends_on: {db: {condition: service_healthy}}}
  db: {image: "crashes:1", healthcheck: {test: check}, deploy: {restart_policy: {condition: none}}}
"""


def log_lines(result):
    return [line[4:] for line in result.err.splitlines() if line.startswith("  | ")]


def test_failure_that_the_cluster_saw_first_shows_the_log_of_its_task_once(shop):
    shop.deploy(SHOP)
    command = shop.start_deploying(SHOP.replace("serves:1", "serves:2"), "--atomic", "--quiet")
    shop.cluster.until(lambda: shop.running_images("db") == ["serves:2"])
    command.suspend()
    [db] = shop.containers("db")
    shop.engine.logs.write(db, "no space left\n")
    shop.engine.end(db["Id"], 1)
    shop.cluster.until(lambda: shop.running_images("db") == ["serves:1"])
    command.resume()
    result = shop.cluster.finish(command)
    assert result.status == 9
    assert log_lines(result) == ["started", "no space left"]
    assert error_of(result).startswith("error: shop_db")


@pytest.mark.parametrize("options", [(), ("--quiet",)])
def test_failed_dependency_shows_its_log_and_leaves_dependents_unchanged(shop, options):
    shop.deploy("services: {web: {image: 'app:1'}}")
    result = shop.deploy(BROKEN_DB, *options, status=9)
    assert log_lines(result) == ["started"]
    assert "shop_web depends on it and was not changed" in result.err
    assert shop.images()["web"] == "app:1"


def test_a_dry_run_says_what_would_be_done_and_does_nothing(shop):
    shop.deploy("services: {web: {image: 'app:1'}, old: {image: 'app:1'}}")
    text = "services: {web: {image: 'app:2'}, new: {image: a, networks: [n]}}\nnetworks: {n: }"
    with shop.unchanged():
        assert shop.deploy(text, "--prune", "--dry-run").out.splitlines() == [
            "network shop_n  would be created",
            "service shop_web  would be updated, its tasks would be replaced",
            "service shop_new  would be created",
            "service shop_old  would be removed",
        ]
        assert shop.deploy(text, "--prune", "--diff").out.splitlines()[2:8] == [
            "  Labels.com.docker.stack.image",
            '    - "app:1"',
            '    + "app:2"',
            "  TaskTemplate.ContainerSpec.Image",
            '    - "app:1"',
            '    + "app:2"',
        ]


def test_forbidden_privileges_are_dropped_with_a_warning(shop):
    """Docker Swarm ignores them too."""
    text = "services: {web: {image: 'app:1', privileged: true, shm_size: 64m}}"
    assert "service shop_web runs without privileged" in shop.deploy(text).err
    [web] = shop.containers()
    assert web["HostConfig"]["ShmSize"] == 64 << 20
    assert not web["HostConfig"].get("Privileged")
    assert "swarmlet.privileged" not in shop.container("web")["Labels"]


@pytest.mark.parametrize(
    ("status", "ports", "labels"),
    [
        (None, "'[::1]:80:80'", {"address": "::1"}),
        (404, "'[2a00::1]:80:80'", {"ipv6": "false"}),
        (404, "'[::1]:80:80'", {"address": "::1"}),  # which it refuses
        (501, "'[::1]:80:80', '0.0.0.0:80:80'", {"ipv6": "false"}),
        (501, "'[::1]:80:80', '127.0.0.1:80:80'", {"address": "127.0.0.1"}),
    ],
)
def test_older_managers_get_no_ipv6_address(shop, status, ports, labels):
    if status:
        refusal = (status, {"message": "page not found" if status == 404 else "older"})
        shop.cluster.script("GET /swarmlet/stacks/shop/deployments", refusal)
    result = shop.deploy(f"services: {{web: {{image: 'app:1', ports: [{ports}]}}}}", "-d")
    shop.cluster.until(shop.services)
    own = {k.split(".")[-1]: v for k, v in shop.spec("web")["Labels"].items() if "publish" in k}
    assert own == labels
    assert ("then deploy again" in result.err) is (labels != {"address": "::1"})


def test_stack_ls_services_and_ps_list_the_stack(shop):
    def names(line):
        return [row.split()[1] for row in shop.run(line).out.splitlines()]

    shop.deploy(SHOP)
    assert shop.run("stack ls").out.splitlines() == ["NAME   SERVICES", "shop   2"]
    assert names("stack services shop") == ["NAME", "shop_db", "shop_web"]
    assert names("stack ps shop") == ["NAME", "shop_db.1", "shop_web.1", "shop_web.2"]


def test_an_unknown_stack_is_exit_status_3(shop):
    for verb in ("ps", "services", "rm"):
        assert "there is no stack nope" in shop.run(f"stack {verb} nope", 3).err


def test_stack_rm_needs_yes_on_a_pipe(shop):
    shop.deploy(SHOP)
    with shop.unchanged():
        assert "add --yes" in shop.run("stack rm shop", 7).err


def test_rm_waits_until_the_last_container_stopped(shop):
    shop.deploy(SHOP.replace('"serves:1"', '"serves:1", volumes: ["d:/d"]') + "volumes: {d: }")
    shop.engine.shutdown_seconds = (5, 5)
    result = shop.run("stack rm --yes shop")
    assert result.out == "shop\n"
    lines = result.err.splitlines()
    assert lines[:2] == ["Removing service shop_db", "Removing service shop_web"]
    assert lines[-2:] == ["stack shop: 1 task still stopping", "Removing network shop_default"]
    assert shop.running() == []


def test_rm_does_not_wait_for_a_node_that_is_down(make_cluster):
    shop = Shop(make_cluster(workers=1))
    placed = {"placement": {"constraints": ["node.role==worker"]}}
    shop.deploy({"services": {"web": {"image": "app:1", "deploy": placed}}})
    shop.cluster.machines["n2"].stand_still()
    shop.cluster.until(shop.cluster.world.view.down_nodes)
    shop.run("stack rm --yes --timeout=5s shop")
    assert (shop.services(), shop.running()) == ([], ["web"])


NETWORKS = """
services:
  web: {image: "app:1", networks: [front, theirs]}
networks:
  front: {internal: true}
  theirs: {external: true}
"""


def test_networks_come_before_services_and_are_named_by_identifier(shop):
    theirs = shop.run("network create theirs").out.strip()
    text = NETWORKS.replace("internal: true", "internal: true, driver_opts: {rain: 'yes'}")
    warning, *lines = shop.deploy(text, "--no-as-compose").err.splitlines()
    assert warning == "warning: Options.rain has no effect in swarmlet"
    assert lines[:2] == ["network shop_front  created", "service shop_web  created"]
    front = shop.cluster.get("/networks/shop_front")
    assert front["Internal"]
    assert shop.spec("web")["TaskTemplate"]["Networks"] == [
        {"Target": front["Id"], "Aliases": ["web"]},
        {"Target": theirs, "Aliases": ["web"]},
    ]


def test_deploy_names_all_missing_external_objects(shop):
    text = NETWORKS.replace("theirs]", "theirs], secrets: [key], configs: [page]")
    text += "secrets: {key: {external: true}}\nconfigs: {page: {external: true}}\n"
    with shop.unchanged():
        one = shop.deploy(NETWORKS, status=3).err
        three = shop.deploy(text, status=3).err
    assert "network theirs does not exist, nothing was deployed" in one
    assert "network theirs, secret key, config page do not exist, nothing was" in three
    assert "swarmlet network create theirs, swarmlet secret create key FILE" in three


def test_existing_network_with_other_settings_is_kept_with_a_warning(shop):
    text = NETWORKS.replace("theirs", "back").replace("external", "attachable")
    shop.deploy(text.replace("internal: true", ""))
    result = shop.deploy(text)
    assert "warning: network shop_front keeps its settings" in result.err
    assert "shop_back" not in result.err
    assert not shop.cluster.get("/networks/shop_front")["Internal"]


def test_a_second_rm_removes_the_network_that_was_in_use_at_the_first(shop):
    shop.deploy(SHOP)
    shop.run("service create -d --name other --network shop_default app:1")
    assert "in use by service other" in shop.run("stack rm --yes --detach shop", 1).err
    assert shop.services() == ["other"]
    shop.run("stack history shop", 3)
    shop.run("service rm other")
    assert shop.run("stack rm --yes shop").err == "Removing network shop_default\n"
    assert "shop_default" not in shop.names("networks")


NEVER_REACHED = """
services:
  web:
    image: app:1
    deploy: {restart_policy: {max_attempts: 3, delay: 2s, window: 5s}}
"""


def test_a_restart_limit_that_is_never_reached_is_warned_of_once(shop):
    """The warning has its position in the file, and the daemon's copy is skipped."""
    said = shop.deploy(NEVER_REACHED).err
    [warning] = (line for line in said.splitlines() if "warning" in line)
    assert warning.startswith(
        "warning: compose.yml:5:67: services.web.deploy.restart_policy.window: "
        "the limit of 3 restarts is never reached: "
    )
    assert shop.run("stack validate compose.yml").err.startswith(warning)


@pytest.mark.parametrize("sends_only_texts", [False, True])
def test_deploy_prints_the_restart_limit_warning_and_another_warning_once_each(
    shop, sends_only_texts
):
    def answer_as_0_4(request):
        answer = shop.cluster.post("/services/create", request.body)
        return 201, {"ID": answer["ID"], "Warnings": answer["Warnings"]}

    if sends_only_texts:
        shop.refuse_plans()
        shop.cluster.script("POST /services/create", answer_as_0_4)
    text = NEVER_REACHED.replace("deploy: {", "deploy: {update_config: {order: start-first}, ")
    text += "    ports: [{target: 80, published: 8080, mode: host}]"
    said = shop.deploy(text, "-d").err
    assert said.count("is never reached") == 1
    assert said.count("warning: UpdateConfig.Order: start-first needs a node") == 1


SCHEDULED = """
services:
  web: {image: a}
  db: {image: a, volumes: ["rows:/d"], deploy: {x-swarmlet: {backup: {schedule: "@daily"}}}}
volumes: {rows: {}}
"""


def test_a_backup_schedule_without_a_repository_is_refused_before_any_service_is_changed(
    make_cluster,
):
    shop = Shop(make_cluster(uses="backups"))
    with shop.unchanged():
        refused = shop.deploy(SCHEDULED, status=8)
    assert "shop_db: label swarmlet.backup.schedule needs swarmlet.backup.to" in refused.err
    checked = shop.run("stack validate compose.yml")
    assert "needs swarmlet.backup.to, unless the cluster's backups are on" in checked.err
    wait(shop.cluster.world.archivist.enable)
    assert "needs" not in shop.deploy(SCHEDULED, "--dry-run").err
