import pytest

URL = "https://hooks.example.com/s3cret"
RECEIVER = {
    "Name": "json", "Form": "json", "Address": "https://hooks.example.com/…", "ClusterName": "prod",
    "Waiting": 2, "Dropped": 0, "Error": "HTTP 404", "FailingSince": "2020-01-01T00:00:00Z",
}  # fmt: skip
SILENCE = {"Scope": "node", "Name": "w1", "Until": "2030-01-01T02:00:00.5Z"}
STATUS = {"Receivers": [RECEIVER], "Silences": [SILENCE], "HeartbeatObstacle": ""}


@pytest.fixture
def bodies(api):
    sent = []
    api.on("GET /swarmlet/notifications", STATUS)
    api.on("POST /swarmlet/receivers/create", lambda r: sent.append(r.body) or RECEIVER)
    api.on("POST /swarmlet/silences/create", lambda r: sent.append(r.body) or SILENCE)
    return sent


def test_add_takes_the_url_from_an_argument_a_file_or_stdin(cli, bodies, tmp_path):
    (tmp_path / "url").write_text(f"{URL}\n")
    results = [
        cli("notify", "add", URL),
        cli("notify", "add", "--file", str(tmp_path / "url"), "--form", "ntfy"),
        cli("notify", "add", "--heartbeat", stdin=f"{URL}\n"),
    ]
    assert [(body["URL"], body["Form"]) for body in bodies] == [
        (URL, form) for form in ("", "ntfy", "heartbeat")
    ]
    assert {(result.status, result.out) for result in results} == {(0, "json\n")}
    assert ["plain JSON" in result.err for result in results] == [True, False, False]


def test_add_leads_to_a_heartbeat_until_there_is_one(api, cli, bodies):
    assert "swarmlet notify add --heartbeat" in cli("notify", "add", URL).err
    api.on("GET /swarmlet/notifications", {"Receivers": [RECEIVER | {"Form": "heartbeat"}]})
    assert "--heartbeat" not in cli("notify", "add", URL).err


@pytest.mark.parametrize(
    "words",
    [
        ("add", "hooks.example.com/s3cret"),
        ("add", URL, "--heartbeat", "--form", "slack"),
        ("add", URL, "--file", "url"),
        ("rm", URL),
        ("test", URL),
        ("silence", "--for", "soon"),
        ("silence", "--node", "a", "--stack", "b"),
    ],
)
def test_a_mistake_sends_nothing_and_does_not_repeat_the_url(cli, bodies, words):
    result = cli("notify", *words)
    assert (result.status, bodies, "s3cret" in result.err) == (2, [], False)


def test_ls_shows_failures_and_silences(cli, bodies):
    result = cli("notify", "ls")
    assert "failing for " in result.out
    assert "years: HTTP 404" in result.out
    assert result.err == "node w1 is silenced until 2030-01-01 02:00:00 UTC\n"


def test_a_refused_test_fails_with_the_answer(cli, api, bodies):
    api.on("POST /swarmlet/receivers/json/test", {"OK": False, "Answer": "HTTP 403: no"})
    result = cli("notify", "test")
    assert result.status
    assert "json has not accepted the test: HTTP 403: no" in result.err


def test_an_empty_name_does_not_silence_the_whole_cluster(cli, bodies):
    cli("notify", "silence", "--stack", "", "--for", "2s")
    assert bodies == [{"Scope": "stack", "Name": "", "Duration": 2_000_000_000}]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_the_file_of_a_url_may_have_a_byte_order_mark(cli, bodies, tmp_path, encoding):
    (tmp_path / "url").write_bytes(f"\ufeff{URL} \r\n\r\n".encode(encoding))
    cli("notify", "add", "--file", str(tmp_path / "url"))
    assert [body["URL"] for body in bodies] == [URL]
