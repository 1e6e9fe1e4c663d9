"""The commands and options of ``compose`` that applications' own scripts use."""

import io
import json
import tarfile

import pytest
from swarmlet import __version__
from swarmlet.cli.stand_in import AS_DOCKER
from swarmlet.cli.task import cp, one_off
from swarmlet.model.one_offs import LentPath


def test_compose_without_arguments_succeeds_since_scripts_detect_it_that_way(compose):
    assert "Usage:" in compose("").out


def test_composes_version_and_exit_status_are_imitated_only_under_as_docker(compose, shop):
    assert compose("version --short").out == f"{__version__}\n"
    shop.cluster.env[AS_DOCKER] = "1"
    assert compose("version --short").out.startswith("2.")
    compose("ps nope", 1)


def test_ps_top_ls_and_volumes_print_what_compose_would_for_a_running_or_stopped_project(
    compose, shop
):
    shop.write("services: {web: {image: 'db:17', ports: ['8080:80'], volumes: [./data:/data]}}")
    compose("up --detach=true --menu=false --pull if_not_present")
    row = json.loads(compose("ps --format json", env={AS_DOCKER: "1"}).out)
    assert (row["Name"], row["Ports"], row["ExitCode"]) == ("shop-web-1", "0.0.0.0:8080->80/tcp", 0)
    assert compose("port web 80").out == "0.0.0.0:8080\n"
    compose("port --protocol udp web 80", 3)
    assert compose("images").out.splitlines()[1].split()[:3] == ["shop-web-1", "db", "17"]
    assert json.loads(compose("ls --filter name=^sh --format=json").out) == [
        {"Name": "shop", "Status": "running(1)", "ConfigFiles": "compose.yml"}
    ]
    assert "web" in compose("top").out  # although this engine lists no processes
    compose("kill")
    assert compose("top").out + compose("ls -q").out == ""
    assert "exited(1)" in compose("ls -a").out
    compose("down")
    assert compose("volumes -q").out.startswith("shop_data-")


def test_outside_as_docker_the_commands_keep_the_output_and_behaviour_of_release_0_5(
    compose, shop, monkeypatch
):
    web = {"image": "db:17", "ports": ["8080:80"], "command": "echo $$A", "scale": 2}
    shop.write(json.dumps({"services": {"web": web}}))
    shown = json.loads(compose("config --format json").out)
    assert shown == {"name": "shop", "services": {"web": web | {"command": "echo $A"}}}
    assert compose("config").out.startswith('name: "shop"')
    compose("up -d")
    assert compose("ps").out.split()[:6] == ["NAME", "IMAGE", "SERVICE", "NODE", "STATUS", "PORTS"]
    assert '"ExitCode": "0"' in compose("ps --format json").out
    assert compose("ps --format {{.Name}}").out.split() == ["shop_web.1", "shop_web.2"]

    for container in shop.containers("web"):
        shop.engine.logs.write(container, "ready\n")
    assert "shop_web.1@n1" in compose("logs").out
    assert "web-1  |" in compose("logs", env={AS_DOCKER: "1"}).out

    copies = []
    monkeypatch.setattr(cp, "copy_between", lambda _app, _source, to, _how: copies.append(to))
    compose("cp a web:/a")
    compose("cp a web:/b", env={AS_DOCKER: "1"})
    assert copies == ["shop_web:/a", "shop_web.1:/b", "shop_web.2:/b"]


def test_under_as_docker_started_and_stopped_containers_are_reported_as_compose_does(compose, shop):
    def progress(line):
        return [text.strip() for text in compose(line).err.splitlines() if "Container" in text]

    assert progress("up -d db") == []
    shop.cluster.env[AS_DOCKER] = "1"
    assert progress("up -d") == ["Container shop-web-1 Started"]
    assert progress("up -d") == []
    assert progress("stop web") == ["Container shop-web-1 Stopped"]
    assert progress("start") == ["Container shop-web-1 Started"]
    shop.file.unlink()
    assert progress("-p shop restart db") == ["Container shop-db-1 Started"]


def test_a_script_cannot_start_two_services_with_one_container_name(compose, shop):
    service = {"image": "db:17", "container_name": "db"}
    shop.write({"services": {"old": service, "new": service}})
    assert '"db" is already in use' in compose("up -d", 1, env={AS_DOCKER: "1"}).err
    assert shop.services() == []
    compose("up -d new", env={AS_DOCKER: "1"})
    compose("up -d")  # as in 0.5


@pytest.mark.usefixtures("running")
def test_ps_of_a_script_has_the_format_that_dockers_client_is_set_to(compose, shop, tmp_path):
    (tmp_path / "config.json").write_text('{"psFormat": "table {{.Name}}"}')
    shop.cluster.env["DOCKER_CONFIG"] = str(tmp_path)
    assert "IMAGE" in compose("ps").out
    shop.cluster.env[AS_DOCKER] = "1"
    assert compose("ps").out.split() == ["NAME", "shop-db-1", "shop-web-1"]
    assert "IMAGE" in compose("ps --format table").out
    (tmp_path / "config.json").write_text("{")
    assert "IMAGE" in compose("ps").out


def test_create_starts_nothing_and_refuses_a_changed_service(compose, shop):
    compose("create")
    compose("up --no-start")
    assert compose("ps --services --status created").out == "db\nweb\n"
    assert "compose up -d web" in compose("create", 16, env={"COLOUR": "blue"}).err
    assert shop.take_events() == []
    compose("start")
    compose("scale web=2")
    assert shop.take_starts() == ["db", "web", "web"]
    compose("up -d --no-recreate --scale web=3", env={"COLOUR": "blue"})
    assert shop.take_events() == ["start web"]


TESTS = "services: {db: {image: 'db:17', restart: always}, tests: {image: '${KIND}:1'}}"


def test_up_with_an_abort_option_stops_all_services_at_an_exit_and_returns_its_status(
    compose, shop
):
    shop.write(TESTS)
    for option, kind, status in [
        ("--abort-on-container-failure", "crashes", 1),
        ("--exit-code-from tests", "completes", 0),
        ("--exit-code-from db", "completes", 143),
    ]:
        compose(f"up {option}", status, env={"KIND": kind})
        assert shop.running() == []


def test_under_as_docker_up_reports_the_exits_of_containers_on_stdout(compose, shop):
    shop.write("services: {tests: {image: 'completes:1'}}")
    assert "tests-1 exited with code 0" in compose("up").err
    assert "tests-1 exited with code 0" in compose("up", env={AS_DOCKER: "1"}).out


def test_compose_wait_exits_with_the_status_of_the_service(compose, shop):
    shop.write(TESTS)
    shop.cluster.env["KIND"] = "crashes"
    compose("wait tests", 3)
    compose("up -d")
    compose("wait --down-project tests", 1)
    assert shop.services() == []


@pytest.mark.usefixtures("running")
def test_kill_refuses_a_container_that_shares_the_hosts_pid_namespace(compose, shop):
    shop.containers("web")[0]["HostConfig"]["PidMode"] = "host"
    assert "shares its node's processes" in compose("kill -s SIGINT web", 16).err


def test_restart_succeeds_while_only_another_profile_runs(compose, shop):
    compose("up -d --no-deps tools")
    with shop.unchanged():
        compose("restart")


def test_run_needs_only_its_own_services_files_and_finds_those_of_an_included_file(
    compose, shop, one_offs
):
    shop.write("""
        include: [{path: part.yml, env_file: part.env}]
        services: {web: {image: 'db:17', secrets: [key], env_file: generated.env}}
        secrets: {key: {file: generated.key}}
    """)
    part = "{services: {setup: {image: 'db:17', secrets: [own]}}, secrets: {own: {environment: A}}}"
    for name, text in {"part.yml": part, "part.env": "A=1", ".env": "B=2"}.items():
        (shop.folder / name).write_text(text)
    compose("run -e B -e UNSET --env-from-file part.env --rm=true setup go --rm=false", 7)
    [request] = one_offs()
    assert (request.env, request.cmd) == (("A=1", "B=2"), ("go", "--rm=false"))
    assert "generated.env" in compose("run web", 8).err
    (shop.folder / "generated.env").touch()
    assert "generated.key" in compose("run web", 8).err


@pytest.mark.usefixtures("with_data", "running")
def test_run_mounts_the_clusters_volume_and_omits_data_folders_when_it_copies_a_local_folder(
    compose, shop, one_offs
):
    for name in ("library", "from"):
        (shop.folder / name).mkdir()
    assert "leaves out" in compose("run --no-deps -v .:/backup -v data:/backup/from:ro web", 7).err
    [loan] = one_off.attend.call_args.kwargs["loans"]
    with tarfile.open(fileobj=io.BytesIO(b"".join(loan.pack()))) as archive:
        assert archive.getnames() == ["compose.override.yml", "compose.yml"]
    for mount, text in [
        ("./library/2027:/from", "is in the cluster"),
        ("dta:/from", "keeps no volume dta"),
        ("./compose.yml:/data/settings", "inside the mount /data"),
    ]:
        assert text in compose(f"run -v {mount} db", 16).err
    shop.claim_version("0.5.0")
    assert "older release" in compose("run -v ./backup:/backup db", 16).err
    [request] = one_offs()
    assert request.lent_paths == (LentPath("/backup"),)
    [mount] = request.task_template.container.mounts
    assert (mount.source, mount.target, mount.read_only) == ("shop_data", "/backup/from", True)


def test_config_prints_long_forms_that_deploy_as_the_same_project(compose, shop):
    shop.write("""
        services:
          web:
            image: db:17
            environment: [PRICE=$$5]
            ports: ["${PORT:-8080}:80"]
            volumes: [data:/data]
        volumes: {data: }
    """)
    shop.cluster.env[AS_DOCKER] = "1"
    tree = json.loads(compose("config --format json").out)
    assert tree["services"]["web"]["environment"] == {"PRICE": "$$5"}
    assert tree["services"]["web"]["ports"][0]["published"] == "8080"
    assert tree["volumes"] == {"data": {"name": "shop_data"}}
    assert "- ${PORT:-8080}:80" in compose("config --no-interpolate").out
    assert compose("config --variables").out.splitlines()[1].split() == ["PORT", "false", "8080"]
    assert compose("config --hash web").out != compose("config --hash web", env={"PORT": "1"}).out
    compose("up -d")
    shop.write(compose("config").out)
    assert "unchanged" in compose("up -d").err
