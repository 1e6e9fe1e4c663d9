"""Records the files that the last release stores: ``sudo python -m tests.golden.stored_files``.

The release's daemons and its command line fill a playground with objects of every kind. The record
has both state directories, a volume's stamp, a backup, the place of the cluster's backups with a
database's log, the note beside that database's copy, a Compose project with its marks, and what the
release's API said about them. All keys in it were made for this record.
"""

import base64
import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from functools import partial
from pathlib import Path

import trustme
from swarmlet.agent.volumes import stamps
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.runtime.clock import wall_clock
from swarmlet.state.snapshot import read_backup

from tests.e2e import postgres, registry
from tests.e2e.cluster import FOREVER, IMAGE, Cluster, diagnosed, eventually
from tests.fakes.images import image_blobs, oci_archive, tar_of
from tests.releases import RELEASES, unpacked, version_of

PASSPHRASE = "correct horse"
SECRET = "sesame"
#: Nothing listens at this address of the playground's hosts, so orders and messages fail.
NOWHERE = "https://127.0.0.1:9/"
#: The lines that a removed task has printed.
LINES = ("first line", "second line")
#: The content of the file ``note`` in the volume ``notes``, which is saved with the cluster.
NOTE = "buy milk"

#: The requests whose answers follow from the replicated state alone.
STATE_PATHS = (
    *("/swarm", "/services", "/tasks", "/secrets", "/configs", "/networks/shop_default"),
    *("/swarmlet/certificates", "/swarmlet/certificates/root", "/swarmlet/clients"),
    *("/swarmlet/grants", "/swarmlet/images", "/swarmlet/jobs", "/swarmlet/notifications"),
    *("/swarmlet/services/shop_web/history", "/swarmlet/stacks/shop/deployments"),
    *("/swarmlet/web-sessions", "/swarmlet/cluster-backups"),
)

STACK = """
services:
  web:
    image: busybox:lab
    command: [httpd, -f, -p, "80"]
    stop_signal: SIGKILL
    ports: ["8080:80"]
    secrets: [word]
    configs: [page]
    labels: {swarmlet.ready.command: "true"}
    deploy:
      labels:
        swarmlet.http.hosts: shop.test
        swarmlet.http.port: "80"
        swarmlet.http.tls: internal
        swarmlet.http.password: secret:staff
        swarmlet.http.log: "true"
        swarmlet.http.hsts: "true"
        version: "%d"
  helper:
    image: busybox:lab
    command: [sleep, 1d]
    stop_signal: SIGKILL
    network_mode: service:web
secrets:
  word: {file: ./word}
configs:
  page: {content: hello}
"""

PROJECT = """
name: diary
services:
  app:
    image: busybox:lab
    command: [sleep, 1d]
    stop_signal: SIGKILL
    volumes: ["./data:/data", "./sent:/sent"]
"""


def record_of(version: str) -> Path:
    return Path(__file__).with_name(f"stored-{version}.tar.xz")


def run_client(code: Path, cluster: Cluster, *words: str, stdin: str = "") -> str:
    socket = cluster.playground.layout.host("m1").socket
    argv = [sys.executable, "-P", "-m", "swarmlet", "-H", f"unix://{socket}", *words]
    environ = os.environ | {"PYTHONPATH": str(code), "HOME": str(code.parent)}
    return subprocess.check_output(argv, env=environ, input=stdin, text=True, cwd=code.parent)


def create(swarmlet, name: str, *words: str, command: tuple[str, ...] = FOREVER) -> None:
    options = ("-d", "--no-resolve-image", "--name", name, *words)
    swarmlet("service", "create", *options, IMAGE, *command)


def fill_services(swarmlet, folder: Path) -> None:
    swarmlet("update", "--down-after=120s", "--remote-access", f"--acme-directory={NOWHERE}")
    dns = "RFC2136_NAMESERVER=127.0.0.1:9\n"
    swarmlet("secret", "create", "dns", stdin=dns)
    swarmlet("update", "--acme-dns=example.org=rfc2136:dns", "--http-proxy-protocol=192.0.2.0/24")
    swarmlet("secret", "create", "staff", stdin="ann:a long password of hers\n")
    (folder / "word").write_text(SECRET)
    for version in (1, 2):
        (folder / "shop.yml").write_text(STACK % version)
        swarmlet("stack", "deploy", "--resolve-image=never", "-c", "shop.yml", "shop")

    pem = trustme.CA().issue_cert("own.test").private_key_and_cert_chain_pem.bytes()
    swarmlet("secret", "create", "site", stdin=pem.decode())
    for name, tls in (("own.test", "secret:site"), ("ordered.example.com", "auto")):
        route = (f"--http-hosts={name}", "--http-port=80", f"--http-tls={tls}")
        create(swarmlet, name.partition(".")[0], "--replicas=0", *route)
    create(swarmlet, "tidy", "--mode=replicated-job", "--schedule=0 4 1 1 *", command=("true",))
    swarmlet("job", "run", "tidy")


def fill_logs(cluster: Cluster, swarmlet) -> None:
    on_worker = "--constraint=node.role==worker"
    printer = ("sh", "-c", f"printf '%s\\n' {' '.join(map(repr, LINES))}; exec sleep 1d")
    create(swarmlet, "talker", on_worker, "--stop-signal=KILL", command=printer)
    eventually(lambda: LINES[-1] in swarmlet("service", "logs", "talker"), "the task prints")
    swarmlet("service", "rm", "talker")
    logs = cluster.playground.layout.host("w1").state_dir / "logs"
    eventually(lambda: any(logs.glob("*.log")), "its log is archived")

    visit = ("curl", "-sk", "--noproxy", "*", "--resolve", "shop.test:443:127.0.0.1")

    def is_request_logged() -> bool:
        cluster.playground.run("w1", *visit, "https://shop.test/", check=False)
        return " 401 " in swarmlet("route", "logs", "shop.test")

    eventually(is_request_logged, "a request without a password is logged")


def fill_volumes_and_images(cluster: Cluster, swarmlet, folder: Path) -> None:
    swarmlet("secret", "create", "backup", stdin="RESTIC_PASSWORD=one\n")
    cluster.engine("w1", "volume", "create", "data")
    backups = (f"--backup-to={folder / 'backups'}", "--backup-secret=backup")
    create(swarmlet, "db", "--mount=src=data,dst=/data", "--volume-copies=2", *backups)
    cluster.wait_running("db", 1)
    swarmlet("volume", "backup", "data")
    eventually(lambda: "newest copy" in swarmlet("volume", "inspect", "data"), "it has a copy")

    (folder / "image.tar").write_bytes(oci_archive(*image_blobs(tar_of({"word": b"pushed"}))))
    swarmlet("image", "push", "--input=image.tar", "kept:1")


def fill_pulled_images(cluster: Cluster, swarmlet, folder: Path) -> None:
    """Have the worker pull from the store and from a registry.

    The images have no program, so that the record stays small. Their tasks fail once.
    """
    once = ("-d", "--restart-condition=none", "--constraint=node.role==worker")
    pulled = cluster.playground.layout.host("w1").state_dir / "pulled-images.json"
    (folder / "layer.tar").write_bytes(tar_of({"word": b"pulled"}))
    with registry.running(cluster.playground.record.gateway, folder) as public:
        image = f"{public.address}/public:1"
        cluster.engine("m1", "import", str(folder / "layer.tar"), image)
        cluster.engine("m1", "push", image)
        swarmlet("service", "create", *once, "--name=public", "--no-resolve-image", image, "none")
        eventually(pulled.exists, "the registry's image is pulled")
        swarmlet("service", "create", *once, "--name=kept", "kept:1", "none")
        eventually(lambda: len(json.loads(pulled.read_text())["images"]) == 2, "both are pulled")


def fill_project(swarmlet, folder: Path) -> None:
    """Deploy a project with an empty data folder, and one whose files are sent."""
    (folder / "diary/sent").mkdir(parents=True)
    (folder / "diary/sent/page").write_text("dear diary")
    (folder / "diary/compose.yml").write_text(PROJECT)
    swarmlet("compose", "-f", "diary/compose.yml", "up", "-d")


def fill_database(cluster: Cluster, swarmlet, folder: Path) -> None:
    """Run PostgreSQL on the worker, with a copy that receives its log."""
    postgres.import_image(cluster, folder)
    options = (f"--mount=src=rows,dst={postgres.DATA}",)
    options += ("--volume-database=postgres", "--volume-copies=2", "--stop-signal=SIGINT")
    options += ("--health-cmd=pg_isready", "--health-interval=1s", "--health-start-period=5m")
    cluster.engine("w1", "volume", "create", "rows")
    swarmlet("service", "create", "-d", "--no-resolve-image", "--name=pg", *options, postgres.IMAGE)
    why = partial(swarmlet, "service", "why", "pg")
    eventually(lambda: "commits wait for the copy" in why(), "it has a copy", within=180, seen=why)


def fill_database_log(cluster: Cluster, swarmlet) -> None:
    listing = partial(cluster.client("m1", timeout=180).get, "/swarmlet/volumes/rows/backups")
    eventually(lambda: listing()["Spans"], "the log is saved", within=180)
    swarmlet("exec", "pg", "psql", "-c", "create table t ()")
    swarmlet("volume", "verify", "rows")  # it has the last commits saved


def fill_cluster_backups(cluster: Cluster, swarmlet, folder: Path) -> None:
    """Save the state, the stored images and a volume that has no settings."""
    create(swarmlet, "resting", "--stop-signal=KILL")
    swarmlet("stop", "resting")
    writer = ("sh", "-c", f"printf '{NOTE}' >/notes/note; echo written; exec sleep 1d")
    create(swarmlet, "notes", "--mount=src=notes,dst=/notes", command=writer)
    cluster.wait_running("notes", 1)
    eventually(lambda: "written" in swarmlet("service", "logs", "notes"), "the note is written")
    (folder / "backup.env").write_text(f"RESTIC_PASSWORD={PASSPHRASE}\n")
    terms = ("--env-file=backup.env", "--schedule=0 5 1 1 *", "--keep=3,7d")
    swarmlet("backup", "enable", *terms, str(folder / "place"))


def fill_access_and_problems(cluster: Cluster, swarmlet) -> None:
    rights = ("--role=deployer", "--stack=shop", "--deploy-only")
    swarmlet("client", "create", "ci", *rights, "--credential")
    swarmlet("client", "renew", "ci", "--credential")
    swarmlet("grant", "add", "shop", "--host=shop.test")
    swarmlet("notify", "add", stdin=NOWHERE)
    create(swarmlet, "homeless", "--constraint=node.labels.place==none")
    members = ("--replicas=2", "--min-available=1", "--expose=80", "--stop-signal=KILL")
    in_shop = "--label=com.docker.stack.namespace=shop"  # which has a deployer, so it is confined
    create(swarmlet, "shop_member", in_shop, *members, command=("httpd", "-f", "-p", "80"))
    cluster.wait_running("shop_member", 2)
    eventually(partial(is_problem_reported, cluster), "a problem is stored", within=600)
    swarmlet("notify", "silence", "--for=720h")
    swarmlet("join-token", "worker")


def is_problem_reported(cluster: Cluster) -> bool:
    state = cluster.client("m1").get("/swarmlet/backup")["State"]
    return bool(read_backup(base64.b64decode(state)).reported_problems)


def back_up(cluster: Cluster, swarmlet, folder: Path) -> dict | None:
    """Make a backup, and return the API's answers about the same state; None if that changed."""
    client = cluster.client("m1")
    state = client.get("/swarmlet/backup")["State"]
    (folder / "backup").unlink(missing_ok=True)
    swarmlet("system", "backup", "--passphrase-file=passphrase", "backup")
    answers = {path: client.get(path) for path in STATE_PATHS}
    is_steady = client.get("/swarmlet/backup")["State"] == state
    return answers | {"now": wall_clock()} if is_steady else None


def record(folder: Path) -> bytes:
    code = unpacked(RELEASES[-1], folder)
    daemon = ("env", f"PYTHONPATH={code}", sys.executable, "-P", "-m", "swarmlet", "daemon")
    options, archive = PlaygroundOptions(daemon=daemon), io.BytesIO()
    (folder / "passphrase").write_text(PASSPHRASE)
    with (
        Playground.up("stored-files", managers=1, workers=1, options=options) as playground,
        diagnosed(playground),
        tarfile.open(fileobj=archive, mode="w:xz") as tar,
    ):
        cluster = Cluster(playground)
        swarmlet = partial(run_client, code, cluster)
        assert swarmlet("version").count(version_of(RELEASES[-1])) == 2, "client and daemon"
        fill_services(swarmlet, folder)
        fill_logs(cluster, swarmlet)
        fill_volumes_and_images(cluster, swarmlet, folder)
        fill_pulled_images(cluster, swarmlet, folder)
        fill_access_and_problems(cluster, swarmlet)
        fill_project(swarmlet, folder)
        fill_database(cluster, swarmlet, folder)
        fill_cluster_backups(cluster, swarmlet, folder)
        fill_database_log(cluster, swarmlet)
        swarmlet("web")  # last, since its link expires after a minute
        answers = eventually(partial(back_up, cluster, swarmlet, folder), "the state is steady")
        (folder / "answers.json").write_text(json.dumps(answers))
        volume = cluster.engine("w1", "volume", "inspect", "--format={{.Mountpoint}}", "data")
        tar.add(Path(volume.stdout.strip()).with_name(stamps.FILE), f"volume/{stamps.FILE}")
        engine_folder = cluster.engine("m1", "info", "--format={{.DockerRootDir}}").stdout.strip()
        playground.stop_daemon(*cluster.hosts)
        source = max(Path(engine_folder).glob("swarmlet-snapshots/rows/*/database.json"))
        tar.add(source, f"copy/{source.name}")
        for host in cluster.hosts:
            tar.add(playground.layout.host(host).state_dir, host, filter=without_code)
        for name in ("backup", "place", "diary", "answers.json"):
            tar.add(folder / name, name, filter=without_large_files)
    return archive.getvalue()


def without_code(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if Path(member.name).name == "sources" else member


def without_large_files(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out the content of the database's files: 13 MB that encryption keeps from shrinking.

    Their lists and tags stay. tests/e2e/test_released_backups.py restores the content.
    """
    is_large = member.name.startswith("place/volumes/") and member.size > 200_000
    return None if is_large else member


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        data = record(Path(temporary))
    with record_of(version_of(RELEASES[-1])).open("xb") as file:  # a record never changes
        file.write(data)
