"""``swarmlet backup``: its files and options, and managers of 0.5, which take single requests."""

import base64
from types import SimpleNamespace

import pytest

PATH = "/swarmlet/cluster-backups"
PLACE = "s3:https://s3.example.com/prod"


def volume(name, **fields):
    known = {"Repository": f"{PLACE}/volumes", "BackedUpAt": "2020-01-01T00:00:00Z"}
    return {"Names": [name], **known, "HasPlace": True, "Status": "", "IsBusy": False} | fields


@pytest.fixture
def cluster(api):
    """A manager of 0.5."""
    state = {
        "Repository": f"{PLACE}/cluster", "BackedUpAt": "2020-01-01T00:00:00Z", "NextAt": "",
        "ID": "5e1f", "Images": 1, "Answered": 1, "Error": "", "Problems": [],
    }  # fmt: skip
    volumes = [volume("data"), volume("cache", HasPlace=False, BackedUpAt="", Status="opted out")]
    overview = {"Place": PLACE, "Schedule": "@daily", "Keep": "7", "State": state}
    overview |= {"Volumes": volumes, "LeftOut": []}
    result = {"State": "done", "Message": "backed up as 4f2a91c7"}
    cluster = SimpleNamespace(overview=overview, result=result, sent=[])
    enabled = {"Place": PLACE, "Password": "generated", "IsNew": True, "Warnings": []}
    enabled["PrivateCA"] = False
    api.on(f"GET {PATH}", lambda _: overview)
    api.on(f"POST {PATH}/enable", lambda request: cluster.sent.append(request.body) or enabled)
    api.on("GET /info", {})
    api.on(f"POST {PATH}/now", {"Number": 1})
    api.on("POST /swarmlet/volumes/data/backup", {"ID": "r1"})
    api.on("GET /swarmlet/volumes/data/requests/r1", lambda _: result)
    return cluster


@pytest.mark.parametrize(
    ("line", "sent"),
    [
        (b'\xef\xbb\xbfexport RESTIC_PASSWORD="x y"\r\n', b"RESTIC_PASSWORD=x y\n"),
        (b"  RESTIC_PASSWORD='a$b\"' # mine", b'# exact values\nRESTIC_PASSWORD=a$b"\n'),
        ("RESTIC_PASSWORD = x # mine\r\n".encode("utf-16"), b"RESTIC_PASSWORD=x\n"),
        (b"export RESTIC_PASSWORD=it's", b"RESTIC_PASSWORD=it's\n"),
        (b'RESTIC_PASSWORD="$s3cret"', None),
        (b"RESTIC_PASSWORD='s3cret", None),
    ],
)
def test_backup_enable_reads_the_env_file_as_a_shell_would(cli, cluster, tmp_path, line, sent):
    (tmp_path / "backup.env").write_bytes(line)
    result = cli("backup", "enable", "--env-file", str(tmp_path / "backup.env"), PLACE)
    assert [base64.b64decode(body["Secret"]) for body in cluster.sent] == ([sent] if sent else [])
    assert (result.status, "s3cret" in result.err) == (0 if sent else 2, False)


def test_enable_refuses_a_buckets_web_address_and_suggests_the_s3_form(cli, cluster):
    result = cli("backup", "enable", "https://prod.fra1.digitaloceanspaces.com")
    assert "s3:https://fra1.digitaloceanspaces.com/prod" in result.err
    assert (result.status, cluster.sent) == (2, [])


def test_backup_now_waits_for_an_earlier_request_and_then_makes_its_own(cli, api, cluster):
    def overview(_request):
        cluster.overview["Volumes"][0]["IsBusy"] = cli.now - began < 60
        return cluster.overview

    began, asked_at = cli.now, []
    api.on(f"GET {PATH}", overview)
    api.on("POST /swarmlet/volumes/data/backup", lambda _: asked_at.append(cli.now) or {"ID": "r1"})
    assert cli("backup", "now").status == 0
    assert [at - began >= 60 for at in asked_at] == [True]


def test_backup_now_reports_a_finished_volume_while_an_earlier_one_still_runs(cli, api, cluster):
    cluster.overview["Volumes"].insert(0, volume("big"))
    api.on("POST /swarmlet/volumes/big/backup", {"ID": "r0"})
    api.on("GET /swarmlet/volumes/big/requests/r0", {"State": "running"})
    result = cli("backup", "now", "--timeout", "5s")
    assert (result.status, "volume data: backed up" in result.err) == (9, True)


@pytest.mark.parametrize(
    "words",
    [
        ("backups",),
        ("/b.tar",),
        ("s3:https://key:s3cret@host/b",),
        ("--schedule", "nightly", PLACE),
        ("--keep", "a lot", PLACE),
        ("--timeout", "soon", PLACE),
        ("--env-file", "missing.env", PLACE),
    ],
)
def test_backup_enable_with_invalid_arguments_sends_no_request(cli, cluster, words):
    result = cli("backup", "enable", *words)
    assert (result.status, cluster.sent, "s3cret" in result.err) == (2, [], False)


def test_backup_now_fails_if_one_volume_fails_and_names_the_data_that_is_not_backed_up(
    cli, cluster
):
    cluster.result |= {"State": "failed", "Message": "restic ended with status 1"}
    cluster.overview["LeftOut"] = ["not backed up: /srv of web"]
    result = cli("backup", "now")
    assert result.status == 1
    for text in (
        "state and 1 stored image: backed up",
        "status 1",
        "/srv of web",
        "of volume data",
    ):
        assert text in result.err


def test_enable_itself_requests_the_first_backups(cli, cluster):
    assert "volume data: backed up as 4f2a91c7" in cli("backup", "enable", PLACE).err
