"""The command's checks of its options and of the Swarm's address."""

from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import command, services
from swarmlet.cli.swarm_import.command import import_swarm
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--undo", "--finish"], "give one of"),
        (["--old-data"], "needs --undo"),
        (["--node", "a"], "as NAME=NODE"),
        (["--volume", "v=a", "--volume", "v=b"], "each name once"),
        (["--env-file", "x.env"], "needs -c"),
        ([], "cannot reach Docker on"),
    ],
)
def test_invalid_import_arguments_get_specific_errors(tmp_path, words, message):
    arguments = [f"unix://{tmp_path}/none.sock", *words]
    with pytest.raises(CliError, match=message):
        CliRunner().invoke(import_swarm, arguments, catch_exceptions=False)


@pytest.mark.parametrize("host", ["admin@a", "a", "ssh://admin@a:2222", "ssh://admin@a?sudo"])
@pytest.mark.parametrize("needs_sudo", [True, False])
def test_docker_is_reached_with_sudo_only_if_needed_or_asked_for(monkeypatch, host, needs_sudo):
    def get(client, _):
        if needs_sudo and not client.path.sudo:
            raise DaemonUnreachable(client.path, "permission denied")

    monkeypatch.setattr(Client, "get", get)
    monkeypatch.setattr(command, "Machine", lambda *_: Mock(session=Mock(uses_sudo=True)))
    monkeypatch.setattr(command, "connect_all", Mock())
    client, _ = command._connect(Mock(), host)
    sudo = "sudo -n " if needs_sudo or "?sudo" in host else ""
    assert client.path.command()[-1] == f"{sudo}docker system dial-stdio"


def test_an_update_is_repeated_after_a_conflict_in_the_swarm():
    message = "rpc error: code = Unknown desc = update out of sequence"
    client = Mock(**{"get.return_value": {"Version": {"Index": 1}}})
    client.post.side_effect = [RemoteError(500, message, code="", advice=""), None]
    services.update_service(client, "db", lambda _: {})
    assert client.post.call_count == 2
