"""``upgrade`` by ssh, on hosts with systemd."""

import io
import os
import subprocess
import tarfile
from importlib import metadata
from pathlib import Path

import pytest
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import PythonPlatform
from swarmlet.security import backups

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.laptop import PATIENT
from tests.e2e.visitor import Visitors
from tests.releases import RELEASES, unpacked

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

#: Installs the files on stdin as the script of 0.2.0 does: a checkout with .venv, and the unit.
INSTALL_RELEASE = """
set -e; mkdir /opt/swarmlet; cd /opt/swarmlet; tar x
/usr/bin/python3 -m venv --without-pip .venv
printf '%s\\n' $PWD $PWD/libraries >$(echo .venv/lib/*/site-packages)/checkout.pth
printf '#!%s\\nfrom swarmlet.__main__ import main\\nmain()\\n' $PWD/.venv/bin/python \
  >.venv/bin/swarmlet
chmod +x .venv/bin/swarmlet; .venv/bin/swarmlet install
"""

SERVER = ("sh", "-c", "echo page >/index.html; exec httpd -f -p 80 -h /")


def _release_archive(folder: Path) -> bytes:
    """Pack 0.2.0 with today's libraries, for the system's Python."""
    ask = ["/usr/bin/python3", "-c", "import sysconfig; print(sysconfig.get_python_version())"]
    version = subprocess.check_output(ask, text=True).strip()
    platform = PythonPlatform(version, os.uname().machine, os.confstr("CS_GNU_LIBC_VERSION"))
    libraries = folder / "libraries"
    with tarfile.open(fileobj=io.BytesIO(bundle.pack(platform))) as packed:
        packed.extraction_filter = lambda entry, _: entry
        packed.extractall(libraries, (e for e in packed if not e.name.startswith("swarmlet/")))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(unpacked(RELEASES[1], folder) / "swarmlet", "swarmlet")
        tar.add(libraries, "libraries")
        only_for_releases = bundle.Requirement("structlog", metadata.version("structlog"), "")
        for name, path in bundle.installed_files(only_for_releases, platform).items():
            tar.add(path, f"libraries/{name}")
    return archive.getvalue()


def test_upgrade_from_0_2_stops_at_a_failure_and_loses_no_request(make_laptop, tmp_path):
    archive = _release_archive(tmp_path)
    laptop = make_laptop(3)
    playground, cluster = laptop.playground, Cluster(laptop.playground)
    for host in "abc":
        argv, environ = playground.command_on(host, ["sh", "-c", INSTALL_RELEASE])
        subprocess.run(argv, env=environ, input=archive, capture_output=True, check=True)
    laptop.shell("a", "swarmlet init --autolock")
    for host in "bc":
        token = cluster.token("manager", "a")
        laptop.shell(host, f"swarmlet join --token {token} {cluster.address('a')}")
    laptop.run("context", "create", "old", "ssh://root@a")
    laptop.run("context", "use", "old")
    laptop.run(*PATIENT)
    options = ("--name=web", "--mode=global", "--publish=8080:80", "--stop-signal=KILL")
    laptop.run("service", "create", "-d", "--no-resolve-image", *options, "busybox:lab", *SERVER)
    cluster.wait_running("web", 3, "a")
    entries = [f"{cluster.address(host)}:8080" for host in "abc"]
    for host in "abc":
        # Twice the number of tasks: each node must reach all of them.
        fetch = (
            f"for n in 1 2 3 4 5 6; do busybox wget -qO- {cluster.address(host)}:8080 || exit; done"
        )
        eventually(
            lambda: not playground.run("a", "sh", "-c", fetch, check=False).returncode,  # noqa: B023
            "the service answers",
        )
    listing = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -aq)"
    containers = laptop.on_all(listing)
    versions = "swarmlet version | grep -o 'Server: swarmlet [0-9.]*'"

    with Visitors([], *entries) as visitors:
        # The first node in the order cannot write its unit.
        first = min(set("abc") - {cluster.leader("a")})
        unit = "/etc/systemd/system/swarmletd.service"
        laptop.shell(first, f"mount --bind -o ro {unit} {unit}")
        assert "The upgrade stopped at" in laptop.run("upgrade", fails=True)
        assert laptop.shell(first, versions) == "Server: swarmlet 0.2.0\n"
        laptop.shell(first, f"umount {unit}")
        assert "3 nodes run swarmlet" in laptop.run("upgrade")

    assert visitors.answered
    assert visitors.failures == []
    assert laptop.on_all(listing) == containers
    assert "0.2.0" not in "".join(laptop.on_all(versions))
    unit = "systemctl cat swarmletd; systemctl show -p NeedDaemonReload swarmletd"
    template = (Path(bundle.__file__).parents[1] / "swarmletd.service").read_text()
    for installed in laptop.on_all(unit):
        assert template.partition("@SWARMLET@")[2] in installed
        assert "NeedDaemonReload=no" in installed
    assert "Unreachable" not in laptop.run("node", "ls")
    passphrase = (tmp_path / "swarmlet/backup-passphrase").read_text().strip()
    backup = min((tmp_path / "swarmlet/backups").iterdir())
    assert backups.open_state(backup.read_bytes(), passphrase)
