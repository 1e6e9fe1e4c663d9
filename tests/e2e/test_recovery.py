"""All machines and the laptop are lost. A bucket and its password bring everything back."""

import shutil
import subprocess
from pathlib import Path

import pytest
from scripts.practice_hosts import images
from swarmlet.errors import FailedPrecondition

from tests.e2e import s3
from tests.e2e.cluster import eventually
from tests.e2e.laptop import PATIENT, Laptop

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

STACK_FILE = Path(__file__).parents[2] / "examples/guestbook/compose.yml"
DOMAIN = "guestbook.test"
PASSWORD = "a password with spaces"

#: The database may run only where a label says so, and one more service has no backup.
OVERRIDE = f"""
services:
  db:
    deploy:
      placement: {{constraints: [node.labels.disk==fast]}}
      x-swarmlet: {{volumes: {{copies: 1}}}}
  notes:
    image: {images.POSTGRES}
    command: [sh, -c, "while sleep 1; do :; done"]
    init: true
    volumes: ["notes:/notes"]
    deploy: {{x-swarmlet: {{backup: {{to: none}}}}}}
volumes:
  notes:
"""


@pytest.fixture
def old_laptop(make_laptop):
    if not (s3.has_server() and all(map(shutil.which, ("restic", "haproxy", "curl")))):
        pytest.skip("needs rclone 1.65, restic, haproxy and curl")
    try:
        images.require_programs()
    except FailedPrecondition:
        pytest.skip("needs PostgreSQL and psycopg2")
    return make_laptop(3)


def test_a_bucket_and_a_password_bring_a_lost_cluster_back(old_laptop, tmp_path_factory):
    playground = old_laptop.playground
    storage = tmp_path_factory.mktemp("storage")
    old_home = Path(old_laptop.environ["XDG_CONFIG_HOME"])
    with s3.serving(playground, storage, "old-key") as bucket:
        root = _deploy_and_back_up(old_laptop, bucket, old_home)
    playground.kill("a")
    shutil.rmtree(old_home)

    home = tmp_path_factory.mktemp("laptop")
    laptop = Laptop(playground, home)
    (home / "root.pem").write_text(root)  # as the visitors' browsers have it
    # The bucket has another address and other keys now.
    with s3.serving(playground, storage, "new-key") as bucket:
        command = ("setup", "--restore", bucket.place, "--skip-traffic-check", "root@b", "root@c")
        laptop.environ |= bucket.variables("a wrong password")
        assert "nothing was restored" in laptop.run(*command, fails=True)
        laptop.environ |= bucket.variables(PASSWORD)
        with laptop.start(*command) as process:
            seen = _read_until(process, "restored the cluster's state")
            process.kill()
        assert "volume guestbook_data" in seen
        assert "has not come back" in laptop.run("-H", "ssh://b", "status", fails=True)

        left = laptop.run(*command, fails=True)
        assert "swarmlet node update --label-add disk=fast NODE (it was on a)" in left
        assert "service guestbook_notes stays stopped" in left
        assert f"point the DNS records of {DOMAIN} at the new machines: b, c" in left
        assert laptop.shell("b", "docker volume ls -q") == laptop.shell("c", "docker volume ls -q")
        assert laptop.shell("b", "docker volume ls -q") == "", "nothing has started empty"

        laptop.run("node", "update", "--label-add=disk=fast", "c")
        laptop.run("volume", "rm", "-f", "--yes", "guestbook_notes")
        laptop.run("start", "--force", "guestbook_notes")
        assert "is back, and its services run" in laptop.run(*command)
        for host in "bc":
            assert "before the fire" in _visit(laptop, host, home / "root.pem")
        eventually(lambda: "1/2" not in laptop.run("image", "ls"), "the images have their copies")
        # The web tasks have crashed without their database, which stays listed for a while.
        eventually(lambda: "No problems" in _status(laptop), "no problem is left")
        assert "ci" in laptop.run("client", "ls", "-q").split()

        # The next loss would find this cluster's backups.
        laptop.run("backup", "now")


def _deploy_and_back_up(laptop: Laptop, bucket: s3.Bucket, home: Path) -> str:
    """Run the guestbook on the host ``a`` with one entry, and return its root certificate."""
    playground = laptop.playground
    for image in (images.python_image, images.postgres_image):
        (home / "image.tar").write_bytes(image())
        playground.load_image(home / "image.tar", ["a"])
    laptop.environ |= {"DOMAIN": DOMAIN, "DOCKER_HOST": "ssh://root@a"}
    laptop.run("setup", "--skip-traffic-check", "--name=prod", "root@a")
    laptop.run(*PATIENT)
    laptop.run("node", "update", "--label-add=disk=fast", "a")
    laptop.run("image", "push", images.POSTGRES)
    (home / "password").write_text("only the cluster knows it")
    laptop.run("secret", "create", "guestbook_db_password", str(home / "password"))
    laptop.run("client", "create", "ci", "--role=viewer", "--credential", "--remote-access")
    (home / "override.yml").write_text(OVERRIDE)
    files = ("-c", str(STACK_FILE), "-c", str(home / "override.yml"))
    laptop.run("stack", "deploy", "--build", *files, "guestbook")
    root = laptop.run("certificate", "root")
    (home / "root.pem").write_text(root)
    eventually(lambda: _visit(laptop, "a", home / "root.pem", "before the fire"), "it is signed")
    env_file = bucket.env_file(home / "backup.env", PASSWORD)
    laptop.run("backup", "enable", "--env-file", env_file, bucket.place)
    return root


def _visit(laptop: Laptop, host: str, root: Path, entry: str = "") -> str:
    """The guestbook's page through a host, after an optional new entry; "" without an answer."""
    address = laptop.playground.host(host).address
    command = ["curl", "-fsL", "--max-time", "20", "--noproxy", "*", "--cacert", str(root)]
    command += ["--resolve", f"{DOMAIN}:443:{address}", f"https://{DOMAIN}"]
    command += ["--data", f"text={entry}"] if entry else []
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def _status(laptop: Laptop) -> str:
    with laptop.start("status") as process:
        return process.communicate()[0]


def _read_until(process: subprocess.Popen[str], text: str) -> str:
    seen = ""
    for line in process.stdout:
        seen += line
        if text in line:
            return seen
    raise AssertionError(seen)
