"""The commands for logs with an older manager, which has only Docker's routes; times; escapes."""

import datetime as dt
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from unittest import mock

import pytest
from swarmlet.cli.common.log_lines import LogPart, TaskLogLine
from swarmlet.cli.common.times import to_unix_time
from swarmlet.cli.errors import BadValue
from swarmlet.cli.logs import LogPrinter
from swarmlet.model.api.merged_logs import TaskOfLog
from swarmlet.model.json_types import Json
from swarmlet.runtime import console
from swarmlet.runtime.console import sanitize_line
from swarmlet.runtime.plain_text import shown_text

from tests.fakes import swarm
from tests.fakes.api_server import Pieces, Request


@pytest.fixture(autouse=True)
def older_manager(api):
    api.refuse("GET /swarmlet/logs", 404, "page not found")


def _line(task: Json, time: str, text: str, stream: int = 1) -> bytes:
    """A log frame as the API sends it with details and timestamps."""
    of = {"node.id": task["NodeID"], "service.id": task["ServiceID"], "task.id": task["ID"]}
    details = ",".join(f"com.docker.swarm.{name}={value}" for name, value in of.items())
    payload = f"2026-01-31T12:00:{time}Z {details} {text}\n".encode()
    return struct.pack(">BxxxI", stream, len(payload)) + payload


@pytest.fixture
def shop(api):
    """Serve two services of a stack, each with one task and a short log."""
    members = [swarm.service("shop_web"), swarm.service("shop_db")]
    api.on("GET /services", members)
    tasks = [swarm.task(member, 1) for member in members]
    for member, task in zip(members, tasks, strict=True):
        api.on(f"GET /services/{member['Spec']['Name']}", member)
        api.on(f"GET /tasks/{task['ID']}", task)
    web, db = tasks
    whole = _line(web, "01.5", "first") + _line(web, "04", "oops", stream=2)
    api.on(f"GET /services/{members[0]['ID']}/logs", Pieces([whole[:50], whole[50:]]))
    api.on(f"GET /services/{members[1]['ID']}/logs", Pieces([_line(db, "02", "second")]))
    return tasks


def test_missing_log_lines_do_not_fail_the_command_unless_the_manager_marks_a_failure(api, cli):
    update = b'{"Missing": [{"Message": "lines were rotated away", "Failed": false}]}\n'
    api.on("GET /swarmlet/logs", Pieces([update[:20], update[20:]]))
    result = cli("stack", "logs", "shop")
    assert (result.status, result.out, "rotated away" in result.err) == (0, "", True)


def test_a_search_is_refused_if_the_manager_is_older(cli, shop):
    result = cli("service", "logs", "--grep", "first", "shop_web")
    assert (result.out, "--grep needs swarmlet 0.3.0" in result.err) == ("", True)


def test_an_older_manager_can_be_asked_for_all_last_lines_but_not_for_a_number(cli, shop):
    assert cli("service", "logs", "--raw", "--last=all", "shop_web") == (0, "first\n", "oops\n")
    assert "--last needs swarmlet 0.3.0" in cli("service", "logs", "--last=1", "shop_web").err


def test_raw_logs_have_no_prefix(cli, shop):
    assert cli("service", "logs", "--raw", "shop_web") == (0, "first\n", "oops\n")


def test_lines_carry_the_names_of_their_tasks(cli, shop):
    result = cli("service", "logs", "shop_web")
    assert result == (0, "shop_web.1@wrk-1 | first\n", "shop_web.1@wrk-1 | oops\n")


def test_the_last_lines_of_a_stack_are_in_order(api, cli, shop):
    web, db = shop
    path = f"/services/{web['ServiceID']}/logs"
    both = _line(web, "01", "first") + _line(web, "03", "third")
    api.on(f"GET {path}", Pieces([both]))
    result = cli("stack", "logs", "--tail", "5", "-t", "shop")
    assert [line.split(" | ")[1] for line in result.out.splitlines()] == [
        "2026-01-31T12:00:01Z first",
        "2026-01-31T12:00:02Z second",
        "2026-01-31T12:00:03Z third",
    ]
    [request] = api.sent(f"GET {path}")
    assert (request.query["tail"], request.query["follow"]) == ("5", "0")
    del db


def test_several_services_are_followed_at_once(api, cli, shop):
    """The first log answers only after the second has sent a line, so both must be open."""
    web, db = shop
    spoken = threading.Event()

    def answer(request: Request) -> Json:

        def chunks() -> Iterator[bytes]:
            yield _line(db, "02", "now")
            spoken.set()

        return Pieces(chunks())

    def after(request: Request) -> Json:
        assert spoken.wait(20)
        return Pieces([_line(web, "03", "then")])

    api.on(f"GET /services/{web['ServiceID']}/logs", after)
    api.on(f"GET /services/{db['ServiceID']}/logs", answer)
    result = cli("service", "logs", "-f", "shop_web", "shop_db")
    assert {line.split(" | ")[1] for line in result.out.splitlines()} == {"now", "then"}


def test_log_of_a_single_task_has_no_prefix(api, cli, shop):
    """The task may have ended; its newest attempt is chosen."""
    web = shop[0]
    owner = swarm.service("shop_web")
    old = swarm.task(owner, 1, "failed", age=90, number=1)
    new = swarm.task(owner, 1, "failed", age=5, number=2)
    api.on("GET /tasks", [old, new])
    api.on(f"GET /tasks/{new['ID']}/logs", Pieces([_line(new, "01", '{"a": 1}')]))
    assert cli("task", "logs", "shop_web.1") == (0, '{"a": 1}\n', "")
    del web


def test_incomplete_log_fails_with_the_reason(api, cli, shop):
    path = f"/services/{shop[0]['ServiceID']}/logs"
    text = b"Error grabbing logs: ... for the following reasons: node w2: it is down\n"
    api.on(f"GET {path}", Pieces([struct.pack(">BxxxI", 3, len(text)) + text]))
    result = cli("service", "logs", "shop_web")
    assert result.status == 1
    assert "why:  node w2: it is down" in result.err


def test_interrupted_log_stream_is_an_error(api, cli, shop):
    path = f"/services/{shop[0]['ServiceID']}/logs"
    api.on(f"GET {path}", Pieces([_line(shop[0], "01", "half")], cut=True))
    result = cli("service", "logs", "shop_web")
    assert result.status == 6
    assert "half" in result.out
    assert "the connection ended in the middle of an answer" in result.err
    assert "cannot reach" not in result.err, "a manager that was demoted runs as before"


@pytest.mark.parametrize("follow", [(), ("-f", "shop_db")])
def test_logs_exit_quietly_when_the_pipe_closes(api, tmp_path, shop, follow):
    """As with ``| head -1``."""
    path = f"/services/{shop[0]['ServiceID']}/logs"
    api.on(f"GET {path}", Pieces([_line(shop[0], "01", "x" * 900) * 10] * 100))
    argv = [sys.executable, "-m", "swarmlet", "-H", f"unix://{tmp_path}/api.sock"]
    with subprocess.Popen(
        [*argv, "service", "logs", "shop_web", *follow],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as process:  # fmt: skip
        assert process.stdout
        assert process.stderr
        assert b"shop_" in process.stdout.readline()
        process.stdout.close()
        stderr = process.stderr.read()
    assert (process.returncode, stderr) == (0, b"")


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("\x1b[?1h\x1b=\x1b[1;31mERROR\x1b(B\x1b[m: no\r\n", "ERROR: no"),
        ("10%\r50%\r\x1b[Kdone\r\x1b[K\n", "done"),
        ("\x1b]8;;http://a\x1b\\link\x1b]8;;\x07\ta\x00b\u202e\x1b", "link\ta b  "),
    ],
)
def test_a_log_line_is_shown_without_escape_sequences_and_overwritten_text(line, shown):
    assert shown_text(line) == shown


def test_a_terminal_gets_names_colours_and_the_end_of_a_progress_bar(monkeypatch):
    app = mock.Mock(colorize=lambda text, *_, **__: text)
    task = TaskOfLog("t", "web.1", node="n")
    text = b"\x1b=10%\r\x1b[32mdone\n"
    for is_terminal, shown in ((True, b"\x1b[32mdone"), (False, text)):
        monkeypatch.setattr(console, "is_terminal", mock.Mock(return_value=is_terminal))
        part = LogPart([task], [TaskLogLine(1, b"", "t", "", text)], [])
        LogPrinter(app, timestamps=False, show_names=True).show_all(iter([part]))
        app.out_lines.assert_called_with([b"web.1@n | " + shown], err=False)


@pytest.fixture
def new_york():
    with mock.patch.dict("os.environ", TZ="America/New_York"):
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("new_york")
def test_until_with_only_a_time_of_day_means_today():
    now = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    assert float(to_unix_time("--until", "20:00", now)) == now.timestamp() + 3600


@pytest.mark.usefixtures("new_york")
@pytest.mark.parametrize("text", ["25:00", "31 Feb 07:47", "07:47 XYZ", "2026-01-01 07:47 CST"])
def test_an_impossible_or_ambiguous_time_is_refused(text):
    with pytest.raises(BadValue):
        to_unix_time("--since", text)


def test_log_lines_lose_escape_sequences_except_colours():
    """Colours are reset at the end of the line."""
    assert sanitize_line(b"\x1b[31mred\x1b]0;title\x07\x1b[2J\ttab\r\n") == (
        b"\x1b[31mred ]0;title  [2J\ttab\x1b[0m\n"
    )
    assert sanitize_line(b"plain \xff\n") == "plain \ufffd\n".encode()


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10m", 1_767_225_000),
        ("1767225000.5", 1_767_225_000.5),
        ("2025-12-31T23:50:00Z", 1_767_225_000),
        ("2026-01-01T00:50:00.123456789+01:00", 1_767_225_000.123456),
        ("2025-12-31 23:50Z", 1_767_225_000),
        ("2025-12-31 23:50:00 UTC", 1_767_225_000),
        ("2025-12-31 23:50 UTC", 1_767_225_000),
        ("2026-01-01 00:50:00 CET", 1_767_225_000),
        ("2026-01-01 02:50:00 +03", 1_767_225_000),
        ("2025-12-31 18:50:00", 1_767_225_000),
        ("2025-12-31 18:50:00 EST", 1_767_225_000),
        ("18:50", 1_767_225_000),
        ("6:50:01", 1_767_225_001 - 12 * 3600),
        ("19:50", 1_767_225_000 - 23 * 3600),
        ("23:50 UTC", 1_767_225_000),
        ("31 Dec 18:50:00", 1_767_225_000),
        ("30 Sept 19:50:00", 1_767_225_000 - 92 * 86_400),
        ("31 Dec 23:50:00 UTC", 1_767_225_000),
        ("10 minutes ago", 1_767_225_000),
        ("About an hour ago", 1_767_222_000),
        ("2d4h ago", 1_767_225_600 - 52 * 3600),
    ],
)
@pytest.mark.usefixtures("new_york")
def test_since_accepts_each_form_that_swarmlet_prints(text, seconds):
    assert float(to_unix_time("--since", text, dt.datetime(2026, 1, 1, tzinfo=dt.UTC))) == seconds


def test_invalid_since_and_tail_are_usage_errors(cli, shop):
    with pytest.raises(BadValue):
        to_unix_time("--since", "yesterday")
    result = cli("service", "logs", "--since", "yesterday", "shop_web")
    assert result.status == 2
    assert "use 10m (ago), 12:30, 2026-01-31" in result.err
    assert cli("service", "logs", "--tail", "-1", "shop_web").status == 2
