"""``system support-bundle`` contains the diagnostics, and no secrets."""

import json
import tarfile

import pytest
from swarmlet.errors import EngineError

from tests.sim.cluster.users import service_spec

PEM = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEplanted\n-----END EC PRIVATE KEY-----"

DRIVER = {"DriverConfig": {"Name": "local", "Options": {"o": "planted-option"}}}

#: A container spec with a confidential value, beginning with "planted", in every possible place.
CONTAINER = {
    "Env": ["DB_PASSWORD=planted env", "URL=postgres://joe:planted-url@db/x"],
    "Args": ["--password=planted-arg"],
    "Command": ["sh", "-c", "mysql -pplanted-command"],
    "Labels": {"auth": "planted-label"},
    "Healthcheck": {"Test": ["CMD", "curl", "planted-health"]},
    "Mounts": [{"Type": "volume", "Target": "/data", "VolumeOptions": DRIVER}],
}


def quoting(text: str) -> str:
    """Return an engine error that quotes a text."""
    return f'exec: "{text}": executable file not found in $PATH'


def refuse_container():
    raise EngineError(quoting("--password=planted-arg and planted env"), status=400)


@pytest.fixture
def secrets(cluster, tmp_path):
    """Put secrets wherever one can be, and return the parts by which they are known."""
    machine = cluster.machines["n1"]
    engine = machine.engine
    key = cluster.ok("update", "--autolock").out.strip()
    tokens = list(cluster.get("/swarm")["JoinTokens"].values())
    engine.settings = {
        "HttpProxy": "http://joe:planted-proxy@proxy",
        "Labels": ["a=planted-engine"],
    }
    local = engine._create("local", {"Image": "serves:1", "HostConfig": {}})["Id"]
    engine.containers[local]["Config"]["Env"] = ["OLD=planted-local"]
    engine.on_create = refuse_container
    driver = {"LogDriver": {"Name": "splunk", "Options": {"token": "planted-log"}}}
    cluster.create(service_spec("web", "serves:1", 0, container=CONTAINER, template=driver))
    cluster.ok("service", "scale", "-d", "web=1")
    cluster.sleep(3)
    machine.host.kernel_error = f"planted-local has no peer {'k' * 43}="
    (tmp_path / "log").write_text(
        f"ready\njoined with {tokens[0]}\nunlocked by {key}\n{PEM}\n{quoting('planted-local')}"
    )
    parts = [part for token in tokens for part in token.split("-")[2:]]
    return ["planted", *parts, key[9:], "k" * 43, "MHcCAQEE"]


@pytest.fixture
def collect(cli, tmp_path):
    """Create a support bundle, and return its files by name."""

    def files() -> dict[str, str]:
        file = tmp_path / "b.tar.gz"
        assert cli("system", "support-bundle", "--log", "log", file)[:2] == (0, f"{file}\n")
        assert file.stat().st_mode & 0o777 == 0o600
        with tarfile.open(file) as archive:
            return {m.name.split("/")[1]: archive.extractfile(m).read().decode() for m in archive}

    return files


def test_bundle_keeps_errors_names_and_the_log_but_no_secret(secrets, collect):
    """Secrets are removed from every field, and from errors that quote them."""
    files = collect()
    assert [(name, secret) for name in files for secret in secrets if secret in files[name]] == []
    assert "Nothing is missing." in files["README.txt"]
    assert "executable file not found" in files["tasks.json"]
    assert "executable file not found" in files["raft-and-events.json"]
    assert "has no peer" in files["network-plan.txt"]
    assert "has no peer" in files["findings.txt"]
    [service] = json.loads(files["services.json"])
    assert service["Spec"]["Name"] == service["PreviousSpec"]["Name"] == "web"
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["DB_PASSWORD", "URL"]
    assert files["log.txt"].startswith("ready\n")
    assert {"version.json", "info.json", "nodes.json", "metrics.txt", "settings.json"} <= set(files)


def test_bundle_lists_the_parts_that_it_could_not_collect(cluster, collect, tmp_path):
    """A bundle is made when things are broken: the log may be all there is."""
    cluster.machines["n1"].power_off()
    (tmp_path / "log").write_text("the last words")
    assert set(collect()) == {"README.txt", "settings.json", "log.txt"}
    result = cluster.ok("system", "support-bundle", "--log", "log", "b.tar.gz")
    assert "missing in the bundle: services.json" in result.err


def test_bundle_skips_malformed_responses(cluster, secrets, collect):
    """They may come from a daemon that is stopping, or from another version."""
    cluster.script("GET /swarmlet/board", (200, None))
    cluster.script("GET /swarmlet/network/plan", (200, {"planted": "planted"}))
    cluster.script("GET /networks", (503, {"message": "no answer from planted-local"}))
    files = collect()
    assert not {"raft-and-events.json", "network-plan.txt"} & set(files)
    assert "missing: raft-and-events.json" in files["README.txt"]
    assert "planted" not in files["README.txt"]


def test_bundle_reports_a_journal_without_lines_of_the_daemon(cli, tmp_path):
    """A daemon outside systemd logs elsewhere, and an empty log.txt would hide that."""
    journalctl = tmp_path / "journalctl"
    journalctl.write_text('#!/bin/sh\ncase "$*" in *-q*) ;; *) echo "-- No entries --" ;; esac\n')
    journalctl.chmod(0o755)
    result = cli("system", "support-bundle", "b.tar.gz", env={"PATH": str(tmp_path)})
    assert "log.txt: the journal has no lines of swarmletd" in result.err
