"""A backup that was made without a pause is marked, and starts no database unasked."""

import re
import shlex
from pathlib import Path

import pytest
from swarmlet.cli.app import App
from swarmlet.features.volumes.routes import operations

from tests.commands.outages import take_down
from tests.sim.cluster.archivist import PLACE
from tests.sim.cluster.restic import Restic

pytestmark = pytest.mark.usefixtures("rare_polls")

DUMP = 'mariadb-dump -uroot -p"$$PW" --single-transaction shop >/srv/dump.sql'
LOAD = """swarmlet exec -i shop_db sh -c 'mariadb -uroot -p"$PW" shop' < ./dump.sql"""
ONLY_DUMP = "made without a pause: trust only its dump"
RESTORE = ("volume", "restore", "-y")


class Shop:
    """A stack whose service ``db`` is backed up without a pause, and writes meanwhile."""

    def __init__(self, cluster, logins):
        self.cluster = cluster
        self.logins = logins
        #: The volumes in which a file changes while restic reads them.
        self.busy = ["shop_data"]
        self.lost = set()

    def open(self, command=DUMP, volumes="data:/srv"):
        names = ", ".join(f"{mount.partition(':')[0]}: " for mount in volumes.split(", "))
        backup = f"pause: false, command: '{command}'" if command else "pause: false"
        Path("shop.yml").write_text(f"""
services:
  db:
    image: serves:1
    volumes: [{", ".join(map(repr, volumes.split(", ")))}]
    deploy: {{x-swarmlet: {{volumes: {{policy: move}}, backup: {{{backup}}}}}}}
  web: {{image: "serves:1", depends_on: [db]}}
  other: {{image: "serves:1"}}
volumes: {{{names}}}
""")
        self.cluster.ok("stack", "deploy", "-c", "shop.yml", "shop")
        (self.folder() / "dump.sql").write_text("rows")
        (self.folder() / "table").write_text("")
        self.cluster.ok("backup", "enable", PLACE, "--env-file", "backup.env")

    def folder(self, volume="shop_data"):
        engines = (m.engine for m in self.cluster.machines.values() if m.name not in self.lost)
        return next(engine.folder(volume) for engine in engines if volume in engine.volumes)

    def files(self, volume="shop_data"):
        return {path.name for path in self.folder(volume).iterdir()} - {"writes"}

    def note(self):
        return self.cluster.ok("volume", "backups", "shop_data", "--format", "{{.Note}}").out

    def refusal(self, *options):
        result = self.cluster.run(*RESTORE, *options, "shop_data")
        assert result.status == 1, result.err
        assert "was made without a pause: its files were read while they changed" in result.err
        return result.err

    def follow(self, text, purpose, on="n1"):
        """Run the steps that a text gives for a purpose, except the load. Returns all."""
        steps = re.search(rf"{purpose}[^:]*: ([^;\n]+)", text)[1].split(" && ")
        for step in steps:
            if not step.startswith("swarmlet exec"):
                self.cluster.ok(*shlex.split(step)[1:], on=on)
        return steps

    def lose(self, name):
        self.cluster.machines[name].power_off()
        self.lost.add(name)
        self.busy = []

    def running(self, on):
        engine = self.cluster.machines[on].engine
        return {name for name in ("db", "web", "other") if engine.running(f"shop_{name}")}


@pytest.fixture
def make_shop(make_logins, tmp_path, monkeypatch):
    keys = "RESTIC_PASSWORD=words\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n"
    (tmp_path / "backup.env").write_text(keys)
    monkeypatch.setattr(App, "use_only", lambda *_: None)  # ssh is not simulated
    save = Restic._backup

    def make(**options):
        shop = Shop(*make_logins(**options))

        async def save_and_write(restic, call):
            for name in shop.busy if restic is shop.cluster.world.volumes.restic else ():
                with (shop.folder(name) / "table").open("a") as table:
                    table.write("row")
            return await save(restic, call)

        monkeypatch.setattr(Restic, "_backup", save_and_write)
        return shop

    return make


@pytest.fixture
def shop(make_shop):
    return make_shop()


def test_whatever_says_that_a_volume_is_backed_up_shows_the_mark(shop):
    shop.open()
    assert ONLY_DUMP in shop.note()
    for line in ("volume backup shop_data", "backup ls", "volume ls", "service why shop_db"):
        result = shop.cluster.ok(*line.split())
        assert ONLY_DUMP in result.out + result.err, line

    shop.cluster.ok("volume", "backup", "--pause", "shop_data")
    assert shop.note().splitlines() == [ONLY_DUMP, ONLY_DUMP, ""]
    assert "without a pause" not in shop.cluster.ok("volume", "ls").err
    first, _, paused = shop.cluster.ok("volume", "backups", "-q", "shop_data").out.split()
    assert f"the last backup with whole files is {paused}" in shop.refusal("--backup", first)
    assert "without a pause" not in shop.cluster.ok(*RESTORE, "shop_data").err


def test_no_form_of_a_restore_gives_a_service_the_files_that_changed(shop):
    shop.open()
    shop.cluster.ok("service", "create", "--name=staging", "--mount=src=trial,dst=/srv", "serves:1")
    mount = "--mount=src=unborn,dst=/srv"
    shop.cluster.ok("service", "create", "--name=idle", "--replicas=0", mount, "serves:1")
    ident = shop.cluster.ok("volume", "backups", "-q", "shop_data").out.strip()
    tasks = shop.cluster.ok("service", "ps", "-q", "shop_db", "staging").out
    for options in ("", f"--backup {ident}", "--backup today", "--into new", "--as unborn"):
        shop.refusal(*options.split())
    assert "--from /dev/null trial && swarmlet exec -i staging" in shop.refusal("--into", "trial")
    assert shop.cluster.ok("service", "ps", "-q", "shop_db", "staging").out == tasks
    assert set(shop.cluster.ok("volume", "ls", "-q").out.split()) == {"shop_data", "trial"}


def test_the_node_refuses_too_if_the_manager_could_not_list_the_backups_in_time(shop, monkeypatch):
    shop.open()
    monkeypatch.setattr(operations, "_PREVIEW_TIMEOUT", 0)
    assert "repeat the command for the steps" in shop.refusal()
    assert shop.cluster.ok("volume", "ls", "-q").out.split() == ["shop_data"]
    assert shop.cluster.get("/swarmlet/problems") == []


def test_the_steps_fetch_the_dump_and_start_the_service_empty_and_keep_its_data(shop, tmp_path):
    shop.open()
    *_, stop, _, load, start = shop.follow(shop.refusal(), "to load the dump")
    assert (stop, load, start) == ("swarmlet stop shop_web", LOAD, "swarmlet start shop_web")
    assert ((tmp_path / "dump.sql").read_text(), shop.files()) == ("rows", set())
    _, aside = shop.cluster.ok("volume", "ls", "-q").out.split()
    assert shop.files(aside) == {"dump.sql", "table"}


def test_the_files_can_be_had_anyway(shop):
    shop.open()
    (shop.folder() / "dump.sql").unlink()
    shop.follow(shop.refusal(), "to take the files anyway")
    assert shop.files() == {"dump.sql", "table"}


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("/bin/dump-it", "to find the file DUMP: swarmlet cp"),
        ("dump >/srv/$$(date).sql", "to find the file DUMP: swarmlet cp"),
        ('dump /srv/table >"/srv/a/b.sql" 2>/dev/null', "shop_data:/a/b.sql ./b.sql"),
        ("mariadb-dump -uroot -psesame shop >/srv/dump.sql", "sh -c CLIENT < ./dump.sql"),
    ],
)
def test_the_steps_say_what_the_command_does_not_tell_and_show_no_password(shop, command, words):
    shop.open(command)
    refusal = shop.refusal()
    assert (words in refusal, "sesame" in refusal) == (True, False), refusal


def test_the_steps_empty_the_volume_that_changed_and_not_the_one_with_the_dump(shop):
    shop.open(DUMP.replace("/srv", "/dumps"), "data:/srv, dumps:/dumps")
    refusal = shop.refusal()
    assert "shop_dumps:/dump.sql" in refusal
    assert "--from /dev/null shop_data" in refusal
    assert "shop_dumps:/. - | swarmlet volume restore --yes --upload - shop_dumps" in refusal


def test_plain_files_are_restored_after_a_warning(shop):
    shop.open(command="")
    assert shop.note() == "made without a pause\n"
    warning = "made without a pause, so a database may not start on it"
    question = shop.cluster.run("volume", "restore", "shop_data", stdin="n\n", terminal=True)
    assert warning in question.out + question.err
    assert warning in shop.cluster.ok(*RESTORE, "shop_data").err


def test_a_volume_that_holds_only_dumps_is_restored_without_a_word(shop):
    shop.busy = []
    shop.open()
    assert shop.note() == "made without a pause, but no file changed\n"
    result = shop.cluster.ok(*RESTORE, "shop_data")
    assert "pause" not in result.out + result.err


def test_the_backup_of_a_stopped_service_is_not_marked(shop):
    shop.open(command="")
    shop.busy = []
    shop.cluster.ok("stop", "shop")
    shop.cluster.ok("volume", "backup", "shop_data")
    assert shop.note().splitlines() == ["made without a pause", ""]


def test_such_a_backup_can_be_verified_and_restored_beside_the_volume(shop):
    shop.open()
    shop.cluster.ok("volume", "verify", "--command=true", "shop_data")
    assert "only a dump in it" in shop.cluster.ok(*RESTORE, "--as", "beside", "shop_data").err
    assert shop.files("beside") == {"dump.sql", "table"}


def test_after_the_loss_of_its_node_the_status_leads_to_steps_that_name_another(make_shop):
    shop = make_shop(workers=1)
    shop.cluster.ok("node", "update", "--availability=pause", "n1")
    shop.open()
    shop.cluster.ok("node", "update", "--availability=active", "n1")
    take_down(shop.cluster, "n2")
    shop.cluster.until(lambda: "from the dump in the latest" in shop.cluster.run("status").out)
    assert "--node n1 --from /dev/null" in shop.follow(shop.refusal("--node=n1"), "to load")[2]
    assert shop.running("n1") == {"db", "web", "other"}


@pytest.mark.parametrize("rehearsal", [[], ["--rehearse"]])
def test_a_recovery_brings_the_others_back_and_leaves_the_database_with_its_steps(
    make_shop, rehearsal
):
    shop = make_shop(spare=1)
    shop.open()
    shop.lose("n1")
    line = f"setup --skip-traffic-check --name prod --restore {PLACE} --env-file backup.env n2"
    result = shop.logins.run(*line.split(), *rehearsal, on="n2")
    assert (result.status, "NOT restored: backup" in result.err) == (9, True), result.err
    assert (shop.running("n2"), shop.cluster.machines["n2"].engine.volumes) == ({"other"}, {})

    running_at_load = []
    ok = shop.cluster.ok

    def watch(*words, **options):
        running_at_load[:] = shop.running("n2")  # the last step comes right after the load
        return ok(*words, **options)

    shop.cluster.ok = watch
    assert LOAD in shop.follow(result.err, "to load the dump", on="n2")
    assert sorted(running_at_load) == ["db", "other"]
    assert shop.logins.run(*line.split(), *rehearsal, on="n2").status == 0


def test_a_recovery_restores_plain_files_and_says_how_they_were_saved(make_shop):
    shop = make_shop(spare=1)
    shop.open(command="")
    shop.lose("n1")
    line = f"setup --skip-traffic-check --name prod --restore {PLACE} --env-file backup.env n2"
    result = shop.logins.run(*line.split(), on="n2")
    assert (result.status, "made without a pause" in result.err) == (0, True), result.err
