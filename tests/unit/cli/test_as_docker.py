"""The cluster and the exit status of ``swarmlet as-docker``."""

import os
import socket
from contextlib import contextmanager
from unittest import mock

import pytest
from click.testing import CliRunner
from swarmlet.api.handler import error_response
from swarmlet.cli.app import App
from swarmlet.cli.compose import as_docker
from swarmlet.client.duplex import DuplexStream
from swarmlet.client.script_relay import RefusalReader
from swarmlet.errors import DataOutOfReach, FailedPrecondition


def app_of_empty_cluster(**methods):
    client = mock.MagicMock(**methods)
    client.call.return_value = {"Volumes": []}
    client.get.side_effect = lambda path, *_: {} if path == "/info" else []
    return mock.Mock(App, client=client)


def answer_with(error):
    response = error_response(error("the reason"))
    return b"HTTP/1.1 %d \r\n\r\n%s" % (response.status, response.encode_body())


def script_that_ignores_errors(_command, environment):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(environment["DOCKER_HOST"].removeprefix("unix://"))
        assert b"the reason" in connection.recv(1000)
    return 0


@pytest.mark.parametrize(("error", "fails"), [(DataOutOfReach, True), (FailedPrecondition, False)])
def test_as_docker_fails_if_a_script_ignores_a_refused_request_for_data_on_another_node(
    monkeypatch, error, fails
):
    @contextmanager
    def connection_after(_path):
        near, daemon = socket.socketpair()
        with daemon:
            daemon.sendall(answer_with(error))
        with near:
            yield DuplexStream(near)

    app = app_of_empty_cluster(connection_after=connection_after)
    monkeypatch.setattr(as_docker, "_with_this_cluster", lambda _: {})
    monkeypatch.setattr(as_docker, "_run", script_that_ignores_errors)
    result = CliRunner().invoke(as_docker.as_docker, ["./restore.sh"], obj=app)
    assert result.exit_code == int(fails)
    assert ("the reason" in str(app.warn.call_args)) == fails


def test_a_script_stays_with_its_cluster_when_somebody_switches_the_context(monkeypatch):
    choice = mock.Mock(host="ssh://root@a", context="production")
    app = app_of_empty_cluster()
    app.connection_flags = mock.Mock(certs=None)
    app.context_selection.return_value = choice
    monkeypatch.setattr(as_docker, "_run", run := mock.Mock(return_value=0))
    assert CliRunner().invoke(as_docker.as_docker, ["./restore.sh"], obj=app).exit_code == 0
    _, environment = run.call_args.args
    assert environment["SWARMLET_HOST"] == "ssh://root@a"
    assert environment["SWARMLET_CONTEXT"] == "production"


def test_a_script_cannot_hide_that_compose_has_refused_a_step(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    app = app_of_empty_cluster()
    monkeypatch.setattr(as_docker, "_with_this_cluster", lambda _: dict(os.environ))
    words = ["sh", "-c", "docker compose pause; true"]
    assert CliRunner().invoke(as_docker.as_docker, words, obj=app).exit_code == 1
    assert "swarmlet compose stop" in str(app.warn.call_args)


def test_the_relay_detects_a_refusal_however_its_bytes_are_split_into_chunks():
    answer = answer_with(DataOutOfReach).rstrip()
    reader = RefusalReader()
    for cut in range(1, len(answer)):
        pieces = [answer_with(FailedPrecondition), answer[:cut], answer[cut:]]
        assert [reader.feed(piece) for piece in pieces] == ["", "", "the reason"]
