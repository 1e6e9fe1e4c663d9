"""A service with Compose's meaning keeps its container and its host name as Compose would."""

import pytest
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.features.problems import loose_journals
from swarmlet.model import capabilities
from swarmlet.model.objects import Node
from swarmlet.state.store import StoreView

from tests.commands.outages import restart_daemon, take_down
from tests.fakes.fake_engine import Refusal
from tests.sim.cluster.keeper import BACKUPS
from tests.sim.cluster.laptop.blocking import wait

WEB = {"image": "app:latest", "restart": "always"}


def write(shop, others=None, **keys):
    shop.write({"services": {"web": WEB | keys, **(others or {})}, "volumes": {"data": {}}})


def running(shop, name="web"):
    """The running container of a service, once it has exactly one."""
    shop.cluster.until(lambda: len(shop.containers(name)) == 1)
    return shop.containers(name)[0]


def crash(shop, name="web"):
    container = running(shop, name)
    for machine in shop.cluster.machines.values():
        if container["Id"] in machine.engine.containers:
            machine.engine.end(container["Id"], 1)


def node_of(shop, container):
    machines = shop.cluster.machines.items()
    return next(name for name, each in machines if container["Id"] in each.engine.containers)


def states(shop, name="web"):
    tasks = shop.cluster.world.view.tasks_of_service(shop.service(name)["ID"])
    return [task.status.state.api_name for task in sorted(tasks, key=lambda t: t.created_at)]


def reboot(shop):
    machine = shop.cluster.machines["n1"]
    shop.cluster.sleep(5)  # until the node has saved its tasks
    machine.power_off()
    machine.power_on()
    shop.cluster.until(lambda: machine.is_up)
    shop.cluster.sleep(10)


@pytest.mark.parametrize("history", [5, 0])
def test_the_container_lasts_until_it_is_recreated_or_redefined(shop, compose, history):
    shop.run(f"update --task-history-limit {history}")
    write(shop)
    compose("up -d")
    first = running(shop)["Id"]
    for step in (
        lambda: crash(shop),
        lambda: compose("restart"),
        lambda: shop.run("restart shop_web"),
        lambda: (compose("stop"), shop.cluster.sleep(120), compose("start")),
        lambda: reboot(shop),
        lambda: (compose("stop"), reboot(shop), compose("up -d")),
    ):
        before = running(shop)["State"]["Pid"]
        step()
        assert running(shop)["Id"] == first
        assert running(shop)["State"]["Pid"] != before
        shop.cluster.sleep(10)
    compose("up -d --force-recreate")
    second = running(shop)["Id"]
    assert second != first
    compose("up -d")
    compose("restart")
    assert running(shop)["Id"] == second
    write(shop, environment={"COLOUR": "blue"})
    compose("up -d")
    assert running(shop)["Id"] not in {first, second}


@pytest.mark.parametrize("lines", [["up -d"], ["start"], ["stop", "start"]])
def test_a_service_that_has_failed_for_good_starts_again_in_its_container(shop, compose, lines):
    write(shop, restart="no")
    compose("up -d")
    first = running(shop)["Id"]
    crash(shop)
    shop.cluster.sleep(30)
    for line in lines:
        compose(line)
    assert running(shop)["Id"] == first


def test_a_forced_update_gives_a_new_container_with_any_client(shop, compose):
    def force_as_docker_does():
        service = shop.service("web")
        service["Spec"]["TaskTemplate"]["ForceUpdate"] += 1
        path = f"/services/{service['ID']}/update?version={service['Version']['Index']}"
        shop.cluster.post(path, service["Spec"])
        shop.cluster.sleep(30)

    write(shop)
    compose("up -d")
    for force in (lambda: shop.run("service update --force shop_web"), force_as_docker_does):
        compose("restart")
        before = running(shop)["Id"]
        force()
        assert running(shop)["Id"] != before


def add_anonymous_file(shop):
    """Give the container a file in an anonymous volume, of which its node has not yet told."""
    volume = "a" * 64
    shop.engine.create_volume(volume, {})
    (shop.engine.folder(volume) / "rows").write_text("1")
    running(shop)["Mounts"].append({"Name": volume, "Destination": "/db", "RW": True})


@pytest.fixture
def unreported_volumes(monkeypatch):
    parse = convert.parse_container
    monkeypatch.setattr(convert, "parse_container", lambda c: parse(c | {"Mounts": None}))


@pytest.mark.usefixtures("unreported_volumes")
@pytest.mark.parametrize("cause", ["older manager", "older node", "task's ID"])
def test_anonymous_files_block_the_restart_and_start_of_a_container_that_is_not_kept(
    shop, compose, monkeypatch, cause
):
    write(shop, environment={"TASK": "{{.Task.ID}}" if cause == "task's ID" else ""})
    compose("up -d")
    add_anonymous_file(shop)
    kept = capabilities.KEPT_CONTAINERS
    supports = StoreView.supports
    if cause == "older manager":
        monkeypatch.setattr(StoreView, "supports", lambda v, c: c is not kept and supports(v, c))
    elif cause == "older node":
        monkeypatch.setattr(Node, "lacks", lambda _, what: what is kept)
    assert "has files at /db" in compose("restart", 1).err
    compose("stop")
    assert "has files at /db" in compose("start", 1).err


@pytest.mark.usefixtures("unreported_volumes")
def test_anonymous_files_outlast_stop_and_start_but_neither_start_first_nor_a_change(shop, compose):
    deploy = {"update_config": {"order": "start-first"}}
    write(shop, deploy=deploy)
    compose("up -d")
    add_anonymous_file(shop)
    first = running(shop)["Id"]
    assert "has files at /db" in compose("restart", 1).err
    for line in ("start", "up -d"):
        compose("stop")
        compose(line)
        assert running(shop)["Id"] == first
    compose("stop")
    write(shop, deploy=deploy, environment={"COLOUR": "blue"})
    refusal = compose("up -d", 1).err
    assert "has files at /db" in refusal
    assert "swarmlet compose -p shop rm --stop web" in refusal
    shop.run("service update --env-add COLOUR=red shop_web")
    assert "has files at /db" in compose("start", 1).err


def test_each_crash_is_a_failed_task_that_counts_and_has_its_own_lines(shop, compose):
    write(shop, restart="on-failure:2")
    compose("up -d")
    for number in range(3):
        shop.engine.logs.write(running(shop), f"run {number}\n")
        crash(shop)
    shop.cluster.sleep(60)
    assert states(shop) == ["failed"] * 3
    assert len(shop.engine.containers) == 1
    lines = compose("logs --no-log-prefix").out.splitlines()
    assert lines == ["started", "run 0", "started", "run 1", "started", "run 2"]


def test_a_new_daemon_does_not_take_the_last_exit_for_that_of_a_waiting_task(shop, compose):
    write(shop, deploy={"restart_policy": {"delay": "60s"}})
    compose("up -d")
    first = running(shop)["Id"]
    crash(shop)
    shop.cluster.sleep(10)
    restart_daemon(shop.cluster)
    shop.cluster.sleep(70)
    assert states(shop) == ["failed", "running"]
    restart_daemon(shop.cluster)
    shop.cluster.sleep(30)
    assert states(shop) == ["failed", "running"]
    assert running(shop)["Id"] == first


def test_the_container_has_the_name_and_the_address_of_its_present_task(shop, compose):
    write(shop)
    compose("up -d")
    compose("restart")
    [task] = shop.cluster.world.view.active_tasks(shop.service("web")["ID"])
    container = running(shop)
    [endpoint] = container["NetworkSettings"]["Networks"].values()
    assert container["Name"] == f"/{task.name}"
    assert endpoint["IPAMConfig"]["IPv4Address"] == task.attachments[0].address
    assert shop.cluster.world.view.task_by_container(container["Id"]) == task


def test_a_container_that_was_removed_is_made_anew(shop, compose):
    write(shop)
    compose("up -d")
    first = running(shop)["Id"]
    compose("stop")
    shop.cluster.post("/containers/prune")
    compose("start")
    assert running(shop)["Id"] != first


def test_a_sidecar_keeps_its_container_as_long_as_its_main_service_does(shop, compose):
    write(shop, {"side": WEB | {"network_mode": "service:web"}})
    compose("up -d")
    first = running(shop, "side")["Id"]
    compose("restart")
    for name in ("web", "side"):
        crash(shop, name)
        shop.cluster.sleep(30)
    assert running(shop, "side")["Id"] == first
    compose("up -d --force-recreate --no-deps web")
    assert running(shop, "side")["Id"] != first


@pytest.mark.parametrize(
    "keys",
    [
        {"deploy": {"update_config": {"order": "start-first"}}},
        {"environment": {"TASK": "{{.Task.ID}}"}},
    ],
)
def test_a_task_that_cannot_use_the_old_container_gets_a_new_one(shop, compose, keys):
    write(shop, **keys)
    compose("up -d")
    first = running(shop)["Id"]
    compose("restart")
    assert running(shop)["Id"] != first


def test_a_stack_with_the_meaning_of_swarm_gets_new_containers_and_names(shop):
    shop.deploy({"services": {"web": {"image": "app:latest"}}})
    first = running(shop)["Id"]
    crash(shop)
    assert running(shop)["Id"] != first
    assert running(shop)["Config"]["Hostname"] == ""


def test_no_container_is_kept_while_an_older_manager_could_lead(shop, compose, monkeypatch):
    write(shop)
    compose("up -d")
    first = running(shop)["Id"]
    supports = StoreView.supports
    monkeypatch.setattr(
        StoreView,
        "supports",
        lambda view, what: what is not capabilities.KEPT_CONTAINERS and supports(view, what),
    )
    crash(shop)
    assert running(shop)["Id"] != first


def test_restored_data_does_not_meet_what_was_left_in_the_container(shop, compose):
    wait(shop.cluster.world.keeper.create_password)
    write(shop, volumes=["data:/data"], deploy={"labels": BACKUPS})
    compose("up -d")
    first = running(shop)
    (shop.engine.folder("shop_data") / "rows").write_text("1")
    shop.run("volume backup shop_data")
    compose("restart")
    assert running(shop)["Id"] == first["Id"]
    shop.run("volume restore -y shop_data")
    assert running(shop)["Id"] != first["Id"]
    assert running(shop)["Config"]["Hostname"] == first["Config"]["Hostname"]


def test_a_kept_container_does_not_start_on_a_volume_that_was_made_anew(shop, compose):
    wait(shop.cluster.world.keeper.create_password)
    write(shop, volumes=["data:/data"], deploy={"labels": BACKUPS})
    compose("up -d")
    shop.run("volume backup shop_data")
    compose("stop")
    (shop.engine.folder("shop_data").parent / "swarmlet-stamp").unlink()
    assert "was removed and made anew" in compose("start", 9).err
    assert shop.running() == []


def test_the_host_name_of_a_container_from_before_the_upgrade_lasts(shop, compose):
    # It has the name that its engine has chosen, as every task of an older release.
    shop.deploy({"services": {"web": {"image": "app:latest"}}})
    first = running(shop)["Id"]
    shop.run("service update --label-add swarmlet.as-compose=true shop_web")
    assert running(shop)["Id"] == first
    for colour in ("red", "blue"):
        shop.run(f"service update --env-add COLOUR={colour} shop_web")
        assert running(shop)["Config"]["Hostname"] == first[:12]


@pytest.mark.parametrize(
    ("keys", "name"),
    [
        ({"hostname": "mine"}, "mine"),
        ({"network_mode": "host"}, ""),
        ({"volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}, ""),
    ],
)
def test_a_host_name_that_has_a_meaning_is_left_alone(shop, compose, keys, name):
    write(shop, **keys)
    compose("up -d")
    assert running(shop)["Config"]["Hostname"] == name


def test_each_replica_has_a_host_name_of_its_own_that_outlasts_down(shop, compose):
    def names():
        return sorted(container["Config"]["Hostname"] for container in shop.containers())

    write(shop, deploy={"replicas": 2})
    compose("up -d")
    first = names()
    assert len(set(first)) == 2
    compose("down")
    compose("up -d")
    assert names() == first


class TestSeveralNodes:
    @pytest.fixture
    def cluster(self, make_cluster):
        return make_cluster(workers=2)

    def test_a_restart_stays_on_the_node_of_the_container(self, shop, compose):
        write(shop, {"other": WEB})
        for name in ("n1", "n3"):
            shop.run(f"node update --availability pause {name}")
        compose("up -d")
        first = running(shop)["Id"]
        for name in ("n1", "n3"):
            shop.run(f"node activate {name}")
        crash(shop)
        assert running(shop)["Id"] == first
        compose("restart web")
        assert running(shop)["Id"] == first

    @pytest.mark.parametrize("volumes", [[], ["data:/data"]])
    def test_a_slot_that_returns_has_its_name_but_not_its_old_container(
        self, shop, compose, volumes
    ):
        write(shop, volumes=volumes)
        shop.run("node update --availability pause n1")
        compose("up -d")
        first = running(shop)
        home = node_of(shop, first)
        compose("restart")
        shop.run(f"node drain --wait {home}")
        away = running(shop)
        shop.run(f"node activate {home}")
        shop.run(f"node drain --wait {node_of(shop, away)}")
        back = running(shop)
        assert node_of(shop, back) == home
        assert back["Id"] != first["Id"]
        assert len({each["Config"]["Hostname"] for each in (first, away, back)}) == 1

    def test_the_host_name_outlasts_a_failover(self, shop, compose):
        write(shop)
        shop.run("node update --availability pause n1")
        compose("up -d")
        first = running(shop)
        take_down(shop.cluster, node_of(shop, first))
        assert running(shop)["Config"]["Hostname"] == first["Config"]["Hostname"] != ""


@pytest.mark.parametrize(("code", "is_shown"), [(137, True), (143, False)])
def test_a_program_that_had_to_be_killed_at_its_stop_is_shown_as_such(
    shop, compose, monkeypatch, code, is_shown
):
    write(shop, volumes=["data:/data"], stop_grace_period="2s")
    compose("up -d")
    shop.engine.shutdown_seconds = (2, 2)
    monkeypatch.setattr(shop.engine, "_stopped", lambda each, _: shop.engine.end(each["Id"], code))
    compose("stop")
    assert ("killed after 2 s" in shop.run("service ps shop_web").out) is is_shown


@pytest.mark.parametrize(
    ("mounts", "is_loose"),
    [(["/srv/app.db:/db/app.db"], True), (["/srv/app.db:/db/app.db", "data:/db"], False)],
)
def test_a_journal_in_the_container_is_named_by_up_status_and_drain(
    shop, compose, monkeypatch, mounts, is_loose
):
    monkeypatch.setattr(loose_journals, "has_file", lambda _, path: path == "/db/app.db-wal")
    write(shop, volumes=mounts)
    create = shop.engine._create

    def create_with_file(name, body):
        answer = create(name, body)
        file = {"Name": "", "Destination": "/db/app.db", "RW": True}
        shop.engine.containers[answer["Id"]]["Mounts"].append(file)
        return answer

    monkeypatch.setattr(shop.engine, "_create", create_with_file)
    assert ("its journal /db/app.db-wal" in compose("up -d").err) is is_loose
    assert ("loose-journal" in shop.run("status").err) is is_loose
    assert ("mount that folder" in shop.run("node drain n1").err) is is_loose


class TestAFileThatIsMountedAlone:
    FILE = "./app.db:/db/app.db"

    @pytest.fixture(autouse=True)
    def database(self, shop):
        (shop.folder / "app.db").write_text("first")

    @staticmethod
    def commit(shop, name="web", text="rows"):
        folder = shop.engine.files.folder(running(shop, name)) / "db"
        folder.mkdir(exist_ok=True)
        (folder / "app.db-wal").write_text(text)

    @staticmethod
    def edit(shop):
        (shop.folder / "app.db").write_text("second")

    @staticmethod
    def in_cluster(shop):
        [file] = (shop.engine.root / "volumes").glob("*/_data/app.db")
        return file.read_text()

    def test_is_not_replaced_under_the_journal_in_its_container(self, shop, compose):
        write(shop, volumes=[self.FILE])
        compose("up -d")
        first = running(shop)["Id"]
        self.commit(shop)
        self.edit(shop)
        assert "your version of /db/app.db is not applied" in compose("up -d").err
        assert (self.in_cluster(shop), running(shop)["Id"]) == ("first", first)
        assert "compose run --rm -T web sh -c 'rm -f /db/app.db-wal" in compose("up -d").err

    @pytest.mark.parametrize(
        "line",
        [
            "node drain n1",
            "compose stop",
            "compose down",
            "compose up -d --force-recreate",
            "volume restore VOLUME --from /dev/null",
            "compose fetch ./app.db --to copy.tar",
            "volume backup VOLUME",
            "volume move VOLUME n1",
        ],
    )
    def test_has_its_journal_named_while_its_service_is_stopped(self, shop, compose, line):
        write(shop, volumes=[self.FILE])
        compose("up -d")
        compose("stop")
        assert "loose-journal" not in shop.run("status").err
        compose("start")
        self.commit(shop)
        running(shop)["Mounts"].append({"Name": "", "Destination": "/db/app.db", "RW": True})
        compose("stop")
        assert "loose-journal" in shop.run("status").err
        [volume] = shop.engine.volumes
        warned = shop.cluster.run(*line.replace("VOLUME", volume).split()).err
        assert "its journal /db/app.db-wal" in warned

    @pytest.mark.parametrize("flags", ["", "--with-data"])
    def test_has_its_journal_named_before_a_rollback(self, shop, compose, monkeypatch, flags):
        write(shop, volumes=[self.FILE])
        compose("up -d")
        self.edit(shop)
        compose("up -d")
        monkeypatch.setattr(loose_journals, "has_file", lambda _, path: path == "/db/app.db-wal")
        running(shop)["Mounts"].append({"Name": "", "Destination": "/db/app.db", "RW": True})
        warned = shop.cluster.run("compose", "rollback", "--dry-run", *flags.split()).err
        assert "its journal /db/app.db-wal" in warned

    def test_is_not_rolled_back_under_it(self, shop, compose):
        write(shop, volumes=[self.FILE])
        compose("up -d")
        self.edit(shop)
        compose("up -d")
        self.commit(shop)
        compose("rollback")
        assert self.in_cluster(shop) == "second"

    def test_is_not_replaced_under_a_journal_in_another_volume(self, shop, compose):
        write(shop, volumes=[self.FILE, "data:/db"])
        compose("up -d")
        (shop.engine.folder("shop_data") / "app.db-wal").write_text("rows")
        self.edit(shop)
        assert "is not applied" in compose("up -d --force-recreate").err
        assert self.in_cluster(shop) == "first"

    @pytest.mark.parametrize(("line", "text"), [("stop other", "rows"), ("ps", "")])
    def test_is_not_replaced_under_the_journal_of_another_service(self, shop, compose, line, text):
        write(shop, {"other": WEB | {"volumes": [self.FILE]}}, volumes=[self.FILE])
        compose("up -d")
        self.commit(shop, "other", text)
        compose(line)
        self.edit(shop)
        compose("up -d web")
        assert self.in_cluster(shop) == "first"

    def test_is_not_replaced_while_the_engine_shows_no_files(self, shop, compose, monkeypatch):
        async def shows_nothing(*_):
            return None

        async def written(*_):
            return {"/db/app.db-wal"}

        write(shop, volumes=[self.FILE])
        compose("up -d")
        monkeypatch.setattr(Engine, "file_size", shows_nothing)
        monkeypatch.setattr(Engine, "written", written)
        self.edit(shop)
        compose("up -d")
        assert self.in_cluster(shop) == "first"

    @pytest.mark.parametrize(("text", "line"), [("", "up -d"), ("rows", "up -d --force-recreate")])
    def test_is_replaced_if_no_commit_would_meet_it(self, shop, compose, text, line):
        write(shop, volumes=[self.FILE])
        compose("up -d")
        self.commit(shop, text=text)
        self.edit(shop)
        assert "is not applied" not in compose(line).err
        assert self.in_cluster(shop) == "second"


def test_files_are_copied_into_a_stopped_container_and_out_of_it(shop, compose):
    write(shop)
    compose("up -d")
    folder = shop.engine.files.folder(running(shop))
    (folder / "dump").write_text("rows")
    compose("stop")
    compose("cp web:/dump here")
    compose("cp here web:/again")
    assert (folder / "again").read_text() == "rows"
    shop.run("node update --availability=pause n1")  # its container is not sure to start again
    assert "will start in a new container" in compose("cp here web:/lost", 1).err
    assert not (folder / "lost").exists()


def test_a_stopped_container_that_cannot_be_opened_is_not_said_to_lack_a_file(
    shop, compose, monkeypatch
):
    def lacks_a_mount(*_):
        raise Refusal(404, "Could not find the file in container")

    write(shop)
    compose("up -d")
    first = running(shop)["Id"]
    compose("stop")
    monkeypatch.setattr(shop.engine.files, "answer", lacks_a_mount)
    assert "cannot be opened without the files" in compose("cp web:/dump here", 1).err
    del shop.engine.containers[first]
    assert "has no container any more" in compose("cp web:/dump here", 1).err
