"""``system support-bundle`` contains the diagnostics, and no secrets."""

import json
import tarfile

import pytest
from swarmlet.cli.system.support_bundle import HIDDEN, Redactor, private_values, redact

from tests.fakes import swarm
from tests.fakes.api_server import Pieces

TOKEN = "SWMTKN-1-49nj1cmql0jkz5s954yi3oex3nedyz0fb0xx14ie39trti4wxv-8vxv8rssmk743ojnwacrr2e7c"
KEY = "SWMKEY-1-" + "k" * 43
PEM = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEplanted\n-----END EC PRIVATE KEY-----"

#: A container spec with a confidential value, beginning with "planted", in every possible place.
CONTAINER = {
    "Image": "app:1",
    "Env": ["DB_PASSWORD=planted env", "URL=postgres://joe:planted-url@db/x"],
    "Args": ["--password=planted-arg"],
    "Command": ["sh", "-c", "mysql -pplanted-command"],
    "Labels": {"auth": "planted-label"},
    "Healthcheck": {"Test": ["CMD", "curl", "planted-health"]},
    "Mounts": [{"VolumeOptions": {"DriverConfig": {"Options": {"o": "planted-option"}}}}],
    "SomethingNew": {"Deep": "planted-new"},
}


def quoting(text: str) -> str:
    """Return an engine error that quotes a text."""
    return f'exec: "{text}": executable file not found in $PATH'


@pytest.fixture
def planted(api):
    """A cluster with secrets wherever one can be."""
    service = swarm.service("web")
    service["Spec"]["TaskTemplate"]["ContainerSpec"] = CONTAINER
    service["Spec"]["TaskTemplate"]["LogDriver"] = {"Options": {"token": "planted-log"}}
    service["PreviousSpec"] = service["Spec"]
    task = {"ID": "t1", "Status": {"State": "rejected", "Err": quoting("--password=planted-arg")}}
    container = {"Config": {"Env": ["OLD=planted-local"], "Cmd": ["x"]}}
    proxy = {"HttpProxy": "http://joe:planted-proxy@proxy", "Labels": ["a=planted-engine"]}
    event = {"at": 1, "kind": "task", "name": "web.1", "text": quoting("planted env"), "bad": True}
    tokens = {"JoinTokens": {"Worker": TOKEN, "Manager": TOKEN}, "ID": "cluster0"}
    check = {"Peers": [], "Failure": "", "Problems": []}
    api.on("GET /services", [service])
    api.on("GET /tasks", [task])
    api.on("GET /info", swarm.info("mgr-1") | proxy)
    api.on("GET /version", {"Version": "29.0.1"})
    api.on("GET /swarm", tokens)
    api.on("GET /containers/json", [{"Id": "c1"}])
    api.on("GET /containers/c1/json", container)
    api.on("GET /swarmlet/board", Pieces([json.dumps({"events": [event]}).encode() + b"\n"]))
    api.on("GET /swarmlet/metrics", Pieces([b"swarmlet_up 1\n"]))
    api.on("GET /swarmlet/network/plan", {"Failure": "", "Text": f"peer {'k' * 43}= at 10.0.0.2"})
    api.refuse("GET /swarmlet/network/check", 503, f"no answer from planted-local {check}")
    return api


@pytest.fixture
def collect(cli, tmp_path):
    """Create a support bundle, and return its files by name."""
    log = tmp_path / "log"
    log.write_text(
        f"ready\njoined with {TOKEN}\nunlocked by {KEY}\n{PEM}\n{quoting('planted-local')}"
    )

    def files() -> dict[str, str]:
        file = tmp_path / "b.tar.gz"
        result = cli("system", "support-bundle", "--log", str(log), str(file))
        assert (result.status, result.out) == (0, f"{file}\n")
        assert file.stat().st_mode & 0o777 == 0o600
        with tarfile.open(file) as archive:
            read = {m.name.rpartition("/")[2]: archive.extractfile(m) for m in archive}
            return {name: member.read().decode() for name, member in read.items() if member}

    return files


def test_bundle_contains_no_secret(planted, collect):
    """Secrets are removed from every field, and from errors that quote them."""
    text = "\n".join(collect().values())
    for secret in ("planted", TOKEN[9:], TOKEN[-25:], "k" * 43, "MHcCAQEE"):
        assert secret not in text


def test_bundle_keeps_errors_names_and_the_log(planted, collect):
    files = collect()
    assert "executable file not found" in files["tasks.json"]
    assert "executable file not found" in files["raft-and-events.json"]
    [service] = json.loads(files["services.json"])
    assert service["Spec"]["Name"] == "web"
    assert service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == ["DB_PASSWORD", "URL"]
    assert files["log.txt"].startswith("ready\n")
    assert {"version.json", "info.json", "nodes.json", "metrics.txt", "settings.json"} <= set(files)


def test_bundle_lists_the_parts_that_it_could_not_collect(cli, api, tmp_path):
    """A bundle is made when things are broken: the log may be all there is."""
    api.routes.clear()
    log = tmp_path / "log"
    log.write_text("the last words")
    result = cli("system", "support-bundle", "--log", str(log), str(tmp_path / "b.tar.gz"))
    assert result.status == 0
    assert "missing in the bundle: services.json" in result.err
    with tarfile.open(tmp_path / "b.tar.gz") as archive:
        names = {name.rpartition("/")[2] for name in archive.getnames()}
    assert names == {"README.txt", "settings.json", "log.txt"}


def test_bundle_skips_malformed_responses(planted, collect):
    """They may come from a daemon that is stopping, or from another version."""
    planted.on("GET /swarmlet/board", Pieces([]))
    planted.on("GET /swarmlet/network/plan", {"planted": "planted"})
    files = collect()
    assert not {"raft-and-events.json", "network-plan.txt"} & set(files)
    assert "missing: raft-and-events.json" in files["README.txt"]


@pytest.mark.parametrize(
    ("text", "clean"),
    [
        ("login joe password='two words' ok", f"login joe password={HIDDEN} ok"),
        ('{"token": "abc", "x": 1}', f'{{"token": {HIDDEN}, "x": 1}}'),
        ("Authorization: Bearer abcdefgh.ij", f"Authorization: Bearer {HIDDEN}"),
        ("pull https://joe:pw@reg.example/x", f"pull https://{HIDDEN}@reg.example/x"),
        ("password = hunter2", f"password = {HIDDEN}"),
        (f"peer +{'k' * 42}= at 10.0.0.2", f"peer {HIDDEN} at 10.0.0.2"),
        ("secret key already exists", "secret key already exists"),
        ("ct mark 0x10000000 level=info", "ct mark 0x10000000 level=info"),
    ],
)
def test_redaction_hides_secrets_in_text_and_nothing_else(text, clean):
    usual = {"Env": ["LEVEL=info", "N=3"], "Args": ["sleep 1000"]}
    assert Redactor(private_values(usual)).redact_text(text) == clean


def test_private_value_is_redacted_in_every_quoting():
    """Logs are JSON, errors are Python's or the engine's."""
    value = 'größe"of\\it'
    redactor = Redactor(private_values({"Env": [f"WORD={value}"]}))
    for text in (value, repr(value), json.dumps(value), json.dumps(value, ensure_ascii=False)):
        assert redactor.redact_text(f"{text} there") in {
            f"{q}{HIDDEN}{q} there" for q in ("", "'", '"')
        }


def test_unknown_fields_are_redacted():
    """A later version of the API may have secrets where this one knows of none."""
    assert redact({"ID": "x", "New": "y", "News": ["z"], "Flag": True, "None": ""}) == {
        "ID": "x", "New": HIDDEN, "News": HIDDEN, "Flag": True, "None": "",
    }  # fmt: skip


def test_bundle_reports_a_journal_without_lines_of_the_daemon(planted, cli, tmp_path, monkeypatch):
    """A daemon outside systemd logs elsewhere, and an empty log.txt would hide that."""
    journalctl = tmp_path / "journalctl"
    journalctl.write_text('#!/bin/sh\ncase "$*" in *-q*) ;; *) echo "-- No entries --" ;; esac\n')
    journalctl.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    result = cli("system", "support-bundle", str(tmp_path / "b.tar.gz"))
    assert "log.txt: the journal has no lines of swarmletd" in result.err


def test_values_that_overlap_or_contain_each_other_are_hidden_as_a_whole():
    redactor = Redactor(["abcdef", "defghi", "abcd", "bcde", "abcdefghij"])
    assert redactor.redact_text("1 abcdefghi 2 abcdabcd") == "1 (hidden) 2 (hidden)(hidden)"
