"""``notify add``, ``ls``, ``test`` and ``silence``, with a receiver that refuses all requests."""

import re

import pytest
from swarmlet.features.notifications import sender
from swarmlet.model.notifications.records import DeliveryResult
from swarmlet.runtime.clock import SECOND

from tests.commands.zones import time_zone
from tests.sim.cluster.edges import returning
from tests.sim.cluster.users import service_spec

URL = "https://hooks.example.com/s3cret"


@pytest.fixture(autouse=True)
def _receiver(monkeypatch):
    refusal = DeliveryResult(ok=False, answer="HTTP 403: no")
    monkeypatch.setattr(sender, "send_request", returning(refusal))


def receivers(cluster):
    return {str(each.form): each.url for each in cluster.world.view.receivers.ordered().values()}


def test_add_takes_the_url_from_an_argument_a_file_or_stdin(cluster, tmp_path):
    (tmp_path / "url").write_text(f"{URL}2\n")
    results = [
        cluster.ok("notify", "add", f"{URL}1"),
        cluster.ok("notify", "add", "--file", "url", "--form", "ntfy"),
        cluster.ok("notify", "add", "--heartbeat", stdin=f"{URL}3\n"),
    ]
    assert receivers(cluster) == {"json": f"{URL}1", "ntfy": f"{URL}2", "heartbeat": f"{URL}3"}
    assert [result.out for result in results] == ["json\n", "ntfy\n", "heartbeat\n"]
    assert ["plain JSON" in result.err for result in results] == [True, False, False]


def test_notify_add_suggests_a_heartbeat_until_one_is_configured(cluster):
    assert "swarmlet notify add --heartbeat" in cluster.ok("notify", "add", f"{URL}1").err
    cluster.ok("notify", "add", "--heartbeat", f"{URL}2")
    assert "--heartbeat" not in cluster.ok("notify", "add", "--form=ntfy", f"{URL}3").err


def test_ls_and_doctor_show_a_receiver_that_keeps_failing(cli, cluster):
    cluster.ok("notify", "add", URL)
    cluster.post("/services/create", service_spec("web", "crashes:1"))
    cluster.until(lambda: cluster.world.view.receivers.get("json").error, 300)
    cluster.ok("service", "rm", "web")
    cluster.world.time_skipped += 600 * SECOND
    listed = cli("notify", "ls").out
    assert "failing for " in listed
    assert "minutes: HTTP 403: no" in listed
    [problem] = cluster.get("/swarmlet/problems")
    assert problem["Kind"] == "receiver-failing"
    output = cli("doctor", "--only", "notifications").out
    assert f"{problem['Title']}; {problem['Reason']}\n          fix: {problem['Advice']}" in output


@time_zone("UTC")
def test_ls_shows_silences(cli, cluster):
    cluster.ok("notify", "add", URL)
    cluster.ok("notify", "silence", "--node", "n1", "--for", "2h")
    line = r"node n1 is silenced until 2030-01-01 02:00:\d\d UTC\n"
    assert re.fullmatch(line, cli("notify", "ls").err)


def test_a_refused_test_fails_with_the_answer(cli, cluster):
    cluster.ok("notify", "add", URL)
    result = cli("notify", "test")
    assert result.status
    assert "json has not accepted the test: HTTP 403: no" in result.err


def test_an_empty_name_does_not_silence_the_whole_cluster(cli, cluster):
    cluster.ok("notify", "add", URL)
    assert cli("notify", "silence", "--stack", "", "--for", "2h").status
    assert cluster.get("/swarmlet/notifications")["Silences"] == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_the_file_of_a_url_may_have_a_byte_order_mark(cluster, tmp_path, encoding):
    (tmp_path / "url").write_bytes(f"\ufeff{URL} \r\n\r\n".encode(encoding))
    cluster.ok("notify", "add", "--file", "url")
    assert receivers(cluster) == {"json": URL}
