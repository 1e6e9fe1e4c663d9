"""``swarmlet backup``: what it sends, what it tells a user to keep, and when it says "done"."""

import base64
from types import SimpleNamespace

import pytest

PATH = "/swarmlet/cluster-backups"
PLACE = "s3:https://s3.example.com/prod"
CA = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


def volume(name, **fields):
    known = {"Repository": f"{PLACE}/volumes", "BackedUpAt": "2020-01-01T00:00:00Z"}
    return {"Names": [name], **known, "HasPlace": True, "Status": "", "IsBusy": False} | fields


@pytest.fixture
def cluster(api):
    state = {
        "Repository": f"{PLACE}/cluster", "BackedUpAt": "2020-01-01T00:00:00Z", "NextAt": "",
        "Images": 1, "Answered": 1, "Error": "", "Problems": [],
    }  # fmt: skip
    volumes = [volume("data"), volume("cache", HasPlace=False, BackedUpAt="", Status="opted out")]
    overview = {"Place": PLACE, "Schedule": "@daily", "Keep": "7", "State": state}
    overview |= {"Volumes": volumes, "LeftOut": []}
    result = {"State": "done", "Message": "backed up as 4f2a91c7"}
    cluster = SimpleNamespace(overview=overview, state=state, result=result, sent=[])
    enabled = {"Place": PLACE, "Password": "generated", "IsNew": True, "Warnings": []}
    enabled["PrivateCA"] = True
    cluster.enabled = enabled
    api.on(f"GET {PATH}", lambda _: overview)
    api.on(f"POST {PATH}/enable", lambda request: cluster.sent.append(request.body) or enabled)
    api.on("GET /info", {})
    api.on(f"POST {PATH}/now", {"Number": 1})
    api.on("POST /swarmlet/volumes/data/backup", {"ID": "r1"})
    api.on("GET /swarmlet/volumes/data/requests/r1", lambda _: result)
    return cluster


def test_enable_sends_the_file_with_its_ca_and_prints_only_the_password_as_data(
    cli, cluster, tmp_path
):
    (tmp_path / "backup.env").write_bytes(b"AWS_ACCESS_KEY_ID=a\r\nRESTIC_CACERT=ca.pem")
    (tmp_path / "ca.pem").write_bytes(CA)
    result = cli("backup", "enable", "--env-file", str(tmp_path / "backup.env"), PLACE)
    assert (result.status, result.out) == (0, "RESTIC_PASSWORD=generated\n")
    assert base64.b64decode(cluster.sent[0]["Secret"]) == b"AWS_ACCESS_KEY_ID=a\n" + CA
    assert "- the certificate of the S3 server's CA" in result.err
    assert f"setup --restore {PLACE}" in result.err
    assert "volume data: backed up as 4f2a91c7" in result.err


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
def test_a_file_for_a_shell_gives_the_values_that_restic_gets(cli, cluster, tmp_path, line, sent):
    (tmp_path / "backup.env").write_bytes(line)
    result = cli("backup", "enable", "--env-file", str(tmp_path / "backup.env"), PLACE)
    assert [base64.b64decode(body["Secret"]) for body in cluster.sent] == ([sent] if sent else [])
    assert (result.status, "s3cret" in result.err) == (0 if sent else 2, False)


def test_enable_sends_what_only_a_look_at_the_place_can_decide(cli, cluster, tmp_path):
    (tmp_path / "backup.env").write_text("export RESTIC_PASSWORD=s3$cret # mine")
    cli("backup", "enable", "--env-file", str(tmp_path / "backup.env"), PLACE)
    (body,) = cluster.sent
    assert base64.b64decode(body["Secret"]).endswith(b"=s3$cret\n")
    assert base64.b64decode(body["EarlierSecret"]).endswith(b"=s3$cret # mine\n")
    assert "backup.env: line 1" in body["Doubt"]


def test_enable_names_the_right_form_of_a_copied_address_and_sends_nothing(cli, cluster):
    result = cli("backup", "enable", "https://prod.fra1.digitaloceanspaces.com")
    assert "s3:https://fra1.digitaloceanspaces.com/prod" in result.err
    assert (result.status, cluster.sent) == (2, [])


def test_now_waits_for_an_earlier_request_and_then_makes_its_own(cli, api, cluster):
    def overview(_request):
        cluster.overview["Volumes"][0]["IsBusy"] = cli.now - began < 60
        return cluster.overview

    began, asked_at = cli.now, []
    api.on(f"GET {PATH}", overview)
    api.on("POST /swarmlet/volumes/data/backup", lambda _: asked_at.append(cli.now) or {"ID": "r1"})
    assert cli("backup", "now").status == 0
    assert [at - began >= 60 for at in asked_at] == [True]


def test_now_reports_a_volume_while_an_earlier_one_waits(cli, api, cluster):
    cluster.overview["Volumes"].insert(0, volume("big"))
    api.on("POST /swarmlet/volumes/big/backup", {"ID": "r0"})
    api.on("GET /swarmlet/volumes/big/requests/r0", {"State": "running"})
    result = cli("backup", "now", "--timeout", "5s")
    assert (result.status, "volume data: backed up" in result.err) == (9, True)


def test_enable_takes_no_keys_from_the_environment(cli, cluster, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "for something else")
    cli("backup", "enable", PLACE)
    assert cluster.sent[0]["Secret"] == ""


@pytest.mark.parametrize("backed_up_at", ["2020-01-01T00:00:00Z", ""])
def test_a_new_schedule_pauses_no_tasks_unless_a_first_backup_is_missing(
    cli, cluster, backed_up_at
):
    cluster.enabled["IsNew"] = False
    cluster.overview["Volumes"][0]["BackedUpAt"] = backed_up_at
    result = cli("backup", "enable", "--schedule", "@hourly", PLACE)
    assert (result.status, "backed up as" in result.err) == (0, not backed_up_at)


def test_the_password_is_printed_although_the_first_backup_fails(cli, cluster):
    cluster.state["Error"] = "access denied"
    result = cli("-q", "backup", "enable", PLACE)
    assert (result.status, result.out) == (1, "RESTIC_PASSWORD=generated\n")
    assert "access denied" in result.err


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
def test_a_mistake_sends_nothing(cli, cluster, words):
    result = cli("backup", "enable", *words)
    assert (result.status, cluster.sent, "s3cret" in result.err) == (2, [], False)


def test_now_fails_if_one_volume_does_and_names_what_no_backup_has(cli, cluster):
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


def test_backup_now_times_out_if_only_an_earlier_backup_exists(cli, cluster):
    cluster.state["Answered"] = 0
    assert cli("backup", "now", "--timeout", "1s").status == 9


@pytest.mark.usefixtures("cluster")
def test_ls_has_a_line_for_the_state_and_for_each_volume(cli):
    lines = [line.split() for line in cli("backup", "ls").out.splitlines()[1:]]
    assert [line[:2] for line in lines] == [
        ["cluster", "state"], ["volume", "data"], ["volume", "cache"],
    ]  # fmt: skip
    assert lines[2][2:5] == ["never", "opted", "out"]


@pytest.mark.usefixtures("cluster")
def test_disable_asks_first(cli):
    assert cli("backup", "disable").status == 7


@pytest.fixture
def newer(api, cluster):
    """Managers that carry out a backup of everything by themselves."""
    last = {"Message": "backed up as 4f2a91c7", "Failed": False, "Index": 7}
    cluster.volume = volume("data", IsAwaited=False, Last=last)
    cluster.repository = {"Repository": PLACE, "IsAwaited": False}
    cluster.repository |= {"Obstacle": "", "Problem": "", "Advice": "wait"}
    cluster.overview |= {"TakesFullBackups": True, "Volumes": [cluster.volume]}
    cluster.overview["Repositories"] = [cluster.repository]
    api.on(f"POST {PATH}/now", {"Number": 1, "Index": 7})
    api.on("POST /swarmlet/volumes/data/backup", lambda _: pytest.fail("that is the leader's"))
    api.on(f"POST {PATH}/check", lambda request: cluster.sent.append(request.body) or {})
    return cluster


@pytest.mark.parametrize(
    ("last", "status", "words"),
    [
        ({}, 0, "volume data: backed up as 4f2a91c7"),
        ({"Failed": True, "Message": "the store refuses"}, 1, "volume data: the store refuses"),
        ({"Index": 6}, 1, "volume data: its backup was cancelled"),
    ],
)
def test_now_takes_only_a_backup_that_began_after_it_for_a_success(cli, newer, last, status, words):
    newer.volume["Last"] |= last
    result = cli("backup", "now")
    assert (result.status, words in result.err) == (status, True)


@pytest.mark.parametrize(
    ("fields", "status", "words"),
    [
        ({}, 0, "no file is missing"),
        ({"Problem": "backups are damaged"}, 1, "backups are damaged; wait"),
        ({"IsAwaited": True, "Obstacle": "no node is up"}, 1, "not checked, because no node is up"),
    ],
)
def test_check_succeeds_only_if_each_repository_has_passed(cli, newer, fields, status, words):
    newer.repository |= fields
    result = cli("backup", "check")
    assert (result.status, words in result.err) == (status, True)


def test_damaged_backups_are_forgotten_only_with_consent(cli, newer):
    newer.repository["Problem"] = "backups are damaged"
    assert cli("backup", "check", "--forget-damaged").status != 0
    assert newer.sent == []
    cli("backup", "check", "--forget-damaged", "--yes")
    assert newer.sent == [{"ForgetDamaged": True}]


def test_enable_goes_on_if_an_interrupted_one_has_ended_meanwhile(api, cli, cluster):
    off = {"Place": "", "Volumes": [], "LeftOut": []}
    api.on(f"GET {PATH}", lambda _: cluster.overview if cluster.sent else off)
    cluster.enabled["IsNew"] = False
    cluster.state["BackedUpAt"] = ""
    result = cli("backup", "enable", PLACE)
    assert (result.status, "state and 1 stored image: backed up" in result.err) == (0, True)
