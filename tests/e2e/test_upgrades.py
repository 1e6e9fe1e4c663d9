"""Clusters that mix an earlier release with the current code, upgraded under load."""

import base64
import json
import platform
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from swarmlet import __version__
from swarmlet.agent.volumes.ledger import VolumeLedger
from swarmlet.model.constraints import normalize_architecture
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT

from tests.e2e import database, postgres
from tests.e2e.chaos import audit
from tests.e2e.chaos.writer import Writer
from tests.e2e.cluster import FOREVER, IMAGE, Cluster, diagnosed, eventually
from tests.e2e.visitor import Visitors
from tests.e2e.volumes import test_postgres
from tests.fakes.images import image_blobs, oci_archive, tar_of
from tests.needs import Marks
from tests.releases import FORMATS, RELEASES, TODAY, unpacked

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

#: Runs a program with the PYTHONPATH that is stored in a file named after the host.
LAUNCH = 'PYTHONPATH="$(cat "$0/$(hostname)")" exec "$@"'

#: Serves the secret that it was given.
SERVER = ("sh", "-c", "exec httpd -f -p 80 -h /run/secrets")

#: Injects a bug that drops a service's label once. A manager is repaired only once.
DEFECT = """
from pathlib import Path
from msgspec.structs import replace
from swarmlet.state.store import Store

put_service = Store.put_service

def forgetful(store, service):
    defect = Path(__file__).with_name("defect")
    if "a" in service.spec.labels and defect.exists():
        defect.unlink()
        service = replace(service, spec=replace(service.spec, labels={}))
    put_service(store, service)

Store.put_service = forgetful
"""

#: So many configs of so many bytes make managers take a snapshot.
CONFIGS, CONFIG_BYTES = 22, 400_000

ARCHITECTURE = normalize_architecture(platform.machine())

HOSTS = ("m1", "m2", "m3", "w1")

#: The format that managed volumes and the image store came with.
HAS_VOLUMES_AND_IMAGES = 6


class Mixed(NamedTuple):
    """A cluster whose hosts run different releases."""

    cluster: Cluster
    #: The release's code, and a folder of files that select each host's code.
    released: Path
    chosen: Path
    #: A backup made by the release, and its passphrase file.
    backup: Path
    words: Path
    #: The newest format of the release's log.
    format: int

    def choose(self, host: str, *code: Path) -> None:
        """Select the code that a host runs from its next start on."""
        (self.chosen / host).write_text(":".join(map(str, code)))

    def install(self, host: str, *code: Path) -> None:
        """Replace the code of a host and restart its daemon, as an upgrade does."""
        self.choose(host, *code)
        self.cluster.bounce_daemon(host)
        if host in self.cluster.managers:
            self.cluster.wait_leader(host)
        others = [manager for manager in self.cluster.managers if manager != host]
        self.cluster.wait_all_ready(at=others[-1] if host == "m1" and others else "m1")

    def upgrade(self, *hosts: str) -> None:
        """Install today's code on those of the hosts that run the release."""
        for host in hosts:
            if not (self.chosen / host).read_text().endswith(str(TODAY)):
                self.install(host, TODAY)

    def swarmlet(self, host: str, *words: str) -> str:
        """Run the command line of the release."""
        # Without -P the working directory, which has today's code, would come first.
        python = ("env", f"PYTHONPATH={self.released}", sys.executable, "-P")
        argv = [*python, "-m", "swarmlet", *words]
        return self.cluster.playground.run(host, *argv).stdout


def upgraded_from(oldest_format: int):
    """Run a test on the releases from a format on. The newest comes first in all lists."""
    commits = [commit for commit in reversed(RELEASES) if FORMATS[commit] >= oldest_format]
    return pytest.mark.parametrize("mixed", commits, indirect=True, ids=lambda commit: commit[:7])


each_release, last_release = upgraded_from(0), upgraded_from(FORMATS[RELEASES[-1]])


def start_release(make_playground, commit: str, folder: Path, hosts: tuple[str, ...]) -> Mixed:
    released = unpacked(commit, folder)
    argv = ("sh", "-c", LAUNCH, str(folder), sys.executable, "-m", "swarmlet", "daemon")
    for host in hosts:
        (folder / host).write_text(str(released))
    managers = sum(host.startswith("m") for host in hosts)
    options = PlaygroundOptions(daemon=argv)
    playground = make_playground(managers=managers, workers=len(hosts) - managers, options=options)
    backup, words = folder / "all.swarm", folder / "words"
    return Mixed(Cluster(playground), released, folder, backup, words, FORMATS[commit])


@pytest.fixture(scope="module")
def mixed(make_shared_playground, tmp_path_factory, request):
    """A cluster that runs an earlier release, with stored objects of every kind."""
    folder = tmp_path_factory.mktemp("releases")
    running = start_release(make_shared_playground, request.param, folder, HOSTS)
    playground = running.cluster.playground
    with diagnosed(playground):
        fill(running)
        # On a busy machine, a daemon's restart can take more than the 15 s that a leader waits.
        running.swarmlet("m1", "update", "--down-after=2m")
        yield running
    playground.kill(*(host.name for host in playground.status() if host.daemon_pid))


def fill(mixed: Mixed) -> None:
    """Create objects of every kind under the release, and take a backup."""
    cluster = mixed.cluster
    cluster.docker("m1", "secret", "create", "index.html", "-", stdin="sesame")
    cluster.docker("m1", "network", "create", "-d", "overlay", "back")
    options = ("--secret=index.html", "--network=back", "--publish=8080:80", "--stop-signal=KILL")
    cluster.create("web", "--replicas=4", *options, command=SERVER)
    cluster.create("steady", "--constraint=node.hostname==w1", "--network=back")
    if mixed.format >= HAS_VOLUMES_AND_IMAGES:
        fill_volumes_and_images(mixed)
    for number in range(CONFIGS):
        data = base64.b64encode(bytes(CONFIG_BYTES)).decode()
        cluster.client("m1").post("/configs/create", {"Name": f"c{number}", "Data": data})
    for host in cluster.managers:
        place = cluster.playground.layout.host(host).state_dir / "raft"
        first = place / f"snapshot-{1:016d}"
        eventually(lambda: not first.exists(), f"{host} took a snapshot")  # noqa: B023
    cluster.wait_running("web", 4)
    cluster.wait_running("steady", 1)
    mixed.words.write_text("correct horse\n")
    words = ("--passphrase-file", str(mixed.words), str(mixed.backup))
    mixed.swarmlet("m1", "system", "backup", *words)


def fill_volumes_and_images(mixed: Mixed) -> None:
    """Have a release store an image that no engine has, and move a volume from m3 to w1."""
    cluster, archive = mixed.cluster, mixed.chosen / "image.tar"
    layer = tar_of({"bin/busybox": Path("/bin/busybox").read_bytes(), "word": b"pushed"})
    archive.write_bytes(oci_archive(*image_blobs(layer, architecture=ARCHITECTURE)))
    mixed.swarmlet("m1", "image", "push", "--input", str(archive), "kept:1")

    cluster.engine("m3", "run", "--rm", "-v", "data:/data", IMAGE, "sh", "-c", "echo rows >/data/f")
    options = ("--mount=src=data,dst=/data", "--label=swarmlet.volumes.policy=stay")
    cluster.create("db", *options, "--stop-signal=KILL")
    cluster.wait_running("db", 1)
    mixed.swarmlet("m1", "volume", "move", "data", "w1")
    assert read_in_task(cluster, "w1", "db", "/data/f") == "rows\n"
    shutil.copy(cluster.playground.layout.host("w1").state_dir / "volumes.json", mixed.chosen)


def read_in_task(cluster: Cluster, host: str, service: str, path: str) -> str:
    [container] = eventually(lambda: cluster.containers_on(host, service), f"{service} on {host}")
    return cluster.engine(host, "exec", container["Id"], "/bin/busybox", "cat", path).stdout


@each_release
def test_hosts_are_upgraded_in_any_order_and_downgraded_under_load(mixed):
    """Upgrading the last manager raises the log format, if there is a newer one.

    Only the last release is installed again, because each restart takes seconds. The test of
    random faults goes back to all releases.
    """
    cluster, is_last = mixed.cluster, mixed.format == FORMATS[RELEASES[-1]]
    before = cluster.started("web")
    places = [f"{cluster.address(host)}:8080" for host in HOSTS]
    cluster.wait_serving("web", *HOSTS)
    writer = Writer(cluster, 1, replicas=2)
    with writer, Visitors([], *places) as visitors:
        mixed.install("m2", TODAY)
        # Leaders of the release take one another's restart for a loss, and replace its tasks.
        cluster.swarmlet("m2", "node", "lead", "m2")
        if is_last:
            for code in (TODAY, mixed.released):
                mixed.install("w1", code)
                mixed.install("m1", code)
        assert __version__ not in mixed.swarmlet("m1", "version")  # neither client nor daemon
        assert "c0" in mixed.swarmlet("m2", "config", "ls")
        for host in ("m3", "m1"):
            mixed.install(host, TODAY)
        if mixed.format < FORMAT:
            eventually(
                lambda: any(f"format={FORMAT}" in cluster.log(host) for host in cluster.managers),
                "the managers write the new format",
            )
        if is_last:
            mixed.install("m2", TODAY)  # the leader restarts
        acknowledged = writer.acknowledged
        eventually(lambda: writer.acknowledged > acknowledged, "the client still writes")
    assert visitors.failures == []
    eventually(lambda: cluster.started("web") == before, "the same containers run as before")
    for host in cluster.managers:
        assert writer.wrong(cluster.client(host).get("/services")) == {}
    for path in ("/services", "/tasks", "/nodes", "/networks", "/configs", "/secrets"):
        eventually(partial(audit.agree, cluster, path), f"managers agree on {path}")


@last_release
def test_a_manager_whose_state_diverged_resyncs_from_the_others(mixed, tmp_path):
    """A temporary bug corrupts its state. The other managers detect the difference."""
    cluster = mixed.cluster
    mixed.upgrade("m1", "m2")
    (tmp_path / "sitecustomize.py").write_text(DEFECT)
    (tmp_path / "defect").touch()
    mixed.install("m3", tmp_path, TODAY)
    cluster.docker("m1", "service", "update", "-d", "--label-add=a=b", "steady")
    eventually(lambda: not (tmp_path / "defect").exists(), "m3 has lost the label")
    eventually(lambda: "manager-resyncing" in cluster.log("m3"), "m3 is told that it differs")
    eventually(lambda: audit.agree(cluster, "/services"), "m3 has the state of the others")
    assert any("manager-state-differs" in cluster.log(host) for host in cluster.managers)
    cluster.wait_voters("m1", "m2", "m3")


@each_release
def test_an_upgraded_node_restarts_the_tasks_that_the_old_version_stored(mixed):
    """The node boots after a power cut, and cannot reach any manager."""
    cluster, playground = mixed.cluster, mixed.cluster.playground
    [before] = cluster.containers_on("w1", "steady")
    playground.kill("w1")
    mixed.choose("w1", TODAY)
    playground.partition(["w1"], cluster.managers)
    playground.start("w1")
    [after] = eventually(lambda: cluster.containers_on("w1", "steady"), "the task runs again")
    assert after["Id"] == before["Id"]
    playground.heal()
    cluster.wait_all_ready()
    cluster.wait_running("steady", 1)


@upgraded_from(HAS_VOLUMES_AND_IMAGES)
def test_an_image_pushed_before_an_upgrade_can_be_pulled_after_it(mixed):
    mixed.upgrade(*HOSTS)
    cluster = mixed.cluster
    options = ("--name=pulled", "--constraint=node.hostname==w1", "--stop-signal=KILL")
    cluster.swarmlet("m1", "service", "create", "-d", *options, "kept:1", "/bin/busybox", *FOREVER)
    assert read_in_task(cluster, "w1", "pulled", "/word") == "pushed"
    cluster.remove("pulled")


@upgraded_from(HAS_VOLUMES_AND_IMAGES)
def test_a_volume_moved_before_an_upgrade_keeps_its_data_and_moves_again(mixed):
    mixed.upgrade(*HOSTS)
    cluster, path = mixed.cluster, mixed.chosen / "volumes.json"
    written, ledger = json.loads(path.read_text()), VolumeLedger(path)
    assert "data" in ledger.protected
    assert ledger.attempts == written["attempts"] != {}
    cluster.swarmlet("m1", "volume", "move", "data", "m2")
    assert read_in_task(cluster, "m2", "db", "/data/f") == "rows\n"


@upgraded_from(formats.V0_4)
def test_a_volume_without_settings_is_protected_or_named_as_a_risk_after_an_upgrade(mixed):
    """A cluster from before 0.5 must choose its default policy, which restarts nothing."""
    mixed.upgrade(*HOSTS)
    cluster = mixed.cluster
    cluster.create("notes", "--mount=src=notes,dst=/notes", "--stop-signal=KILL")
    [before] = cluster.wait_running("notes", 1)
    if mixed.format < formats.V0_5:
        assert "empty-volume" in cluster.swarmlet("m1", "status", check=False).stderr
        risks = cluster.swarmlet("m1", "doctor", "--only=risks", "--format=json", check=False)
        assert "notes can start on another" in risks.stdout
        choice = ("m1", "update", "--default-volume-policy", "move")
        eventually(lambda: not cluster.swarmlet(*choice, check=False).returncode, "it may choose")

    eventually(lambda: cluster.get("m1", "/swarmlet/volumes/notes")["Node"], "it has a node")
    assert "empty-volume" not in cluster.swarmlet("m1", "status", check=False).stderr
    assert [task["ID"] for task in cluster.wait_running("notes", 1)] == [before["ID"]]
    cluster.remove("notes")


@each_release
def test_a_backup_from_an_earlier_version_is_restored(mixed):
    cluster = mixed.cluster
    token = cluster.swarmlet("m1", "join-token", "-q", "worker").stdout
    mixed.upgrade("w1")
    cluster.swarmlet("w1", "leave", "--force")
    cluster.playground.kill(*cluster.managers)
    words = ("--passphrase-file", str(mixed.words), str(mixed.backup))
    cluster.swarmlet("w1", "system", "restore", *words)
    assert cluster.swarmlet("w1", "join-token", "-q", "worker").stdout == token
    for task in cluster.wait_running("web", 4, host="w1"):
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        inside = cluster.engine("w1", "exec", container, "cat", "/run/secrets/index.html")
        assert inside.stdout == "sesame"
    assert len(cluster.client("w1").get("/configs")) == CONFIGS
    if mixed.format >= HAS_VOLUMES_AND_IMAGES:
        images = cluster.client("w1").get("/swarmlet/images")
        assert [image["Repository"] for image in images] == ["kept"]
        volumes = cluster.client("w1").get("/swarmlet/volumes")["Volumes"]
        assert "data" in [volume["Name"] for volume in volumes if volume["Role"] == "primary"]


@Marks(database.MARKS)
@pytest.mark.parametrize(
    "commit", [c for c in RELEASES if FORMATS[c] >= formats.V0_6], ids=lambda commit: commit[:7]
)
def test_a_database_commits_during_an_upgrade_and_its_old_copy_takes_over(
    make_playground, commit, tmp_path
):
    mixed = start_release(make_playground, commit, tmp_path, ("m1", "w1", "w2"))
    cluster = mixed.cluster
    with diagnosed(cluster.playground):
        mixed.swarmlet("m1", "update", "--down-after=2m")
        postgres.import_image(cluster, tmp_path)
        db = test_postgres.Postgres(cluster, tmp_path)
        db.create("--volume-copies=2", "--volume-copy-every=1h")
        db.wait_protected()
        container = db.container
        with db.writes():
            for host in (db.other_host, "m1", db.host):
                mixed.install(host, TODAY)
                before = len(db.acknowledged())
                eventually(lambda: len(db.acknowledged()) > before, "commits go on")  # noqa: B023
                db.wait_protected()
            db.wait_running()
            assert db.container == container
            mixed.swarmlet("m1", "update", "--down-after=15s")
            cluster.playground.kill(db.host)
            db.wait_on(db.other_host)
        assert db.acknowledged() <= db.rows()
