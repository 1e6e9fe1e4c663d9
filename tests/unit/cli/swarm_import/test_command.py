"""The command's checks of its options and of the Swarm's address."""

import base64
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import command, helpers, services
from swarmlet.cli.swarm_import.command import import_swarm
from swarmlet.cli.swarm_import.core.facts import ImportRecord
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


@pytest.fixture
def run(monkeypatch):
    """Run the command for a cluster with a record; returns the cluster's client."""

    def run(record, state, *words, projects=()):
        data = base64.b64encode(msgspec.json.encode(record))
        app, swarm = Mock(), Mock(**{"node_id.return_value": "", "get.return_value": {"ID": "s"}})
        config = {"ID": "c", "Spec": {"Name": "swarmlet-import.s.1", "Data": data}}
        app.client.get.return_value = [config]
        app.client.post.return_value = {"ID": "saved"}
        monkeypatch.setattr(command, "_connect", lambda *_: (swarm, {"ID": "e1", "Swarm": state}))
        monkeypatch.setattr(command, "_undo", Mock())
        monkeypatch.setattr(command, "projects_on", lambda *_: list(projects))
        monkeypatch.setattr(helpers, "clean_up", Mock())
        context = import_swarm.make_context("import", ["a", *words])
        import_swarm.callback.__wrapped__(app, **context.params)
        return app.client

    return run


def test_finish_that_was_killed_as_the_manager_left_can_be_repeated(run):
    left = {"LocalNodeState": "inactive"}
    run(ImportRecord(last_engine="e1"), left, "--finish").delete.assert_called_once()
    helpers.clean_up.assert_called_once()
    with pytest.raises(CliError, match="is no manager"):
        run(ImportRecord(last_engine="e2"), left, "--finish")
    with pytest.raises(CliError, match="no way back"):
        run(ImportRecord(last_engine="e1"), left, "--undo")


def test_a_compose_project_is_chosen_only_if_no_other_can_be_meant(run, monkeypatch):
    monkeypatch.setattr(command, "ProjectSides", lambda _app, _engine, name, *_, **__: name)
    monkeypatch.setattr(command, "_run_for_project", imported := Mock())
    alone, worker = {"LocalNodeState": "inactive"}, {"LocalNodeState": "active"}
    run(ImportRecord(), alone, projects=["shop"])
    run(ImportRecord(), worker, "-p", "wiki", projects=["shop", "wiki"])
    assert [call.args[1] for call in imported.call_args_list] == ["shop", "wiki"]
    for state, words, message in (
        (alone, [], "has several Compose projects"),
        (alone, ["-p", "blog"], "has no Compose project blog"),
        (worker, [], "is no manager of a Docker Swarm"),
    ):
        with pytest.raises(CliError, match=message):
            run(ImportRecord(), state, *words, projects=["shop", "wiki"])


def test_nodes_that_a_killed_run_has_paused_are_resumed(run, monkeypatch):
    monkeypatch.setattr(services, "update_node", update_node := Mock())
    run(ImportRecord(paused={"a"}), {"ControlAvailable": True}, "--undo")
    assert update_node.call_args.args[1:] == ("a", {"Availability": "active"})


@pytest.mark.parametrize("words", [[], ["--undo", "--old-data"]])
def test_data_that_an_older_version_has_half_copied_back_is_not_used(run, words):
    with pytest.raises(CliError, match="the way back was interrupted"):
        run(ImportRecord(is_undoing=True, copies_back=True), {"ControlAvailable": True}, *words)


def test_an_update_is_repeated_after_a_conflict_in_the_swarm():
    message = "rpc error: code = Unknown desc = update out of sequence"
    client = Mock(**{"get.return_value": {"Version": {"Index": 1}}})
    client.post.side_effect = [RemoteError(500, message, code="", advice=""), None]
    services.update_service(client, "db", lambda _: {})
    assert client.post.call_count == 2
