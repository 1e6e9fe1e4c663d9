"""The check of traffic: which paths it tries, and which answer of a task counts."""

import socket
import threading
from unittest import mock

import pytest
from swarmlet.cli.machines.core import traffic
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.remote import traffic as remote


def _routes(nodes, with_task):
    return {path.entry.id + path.target.id for path in traffic.choose_paths(nodes, with_task)}


def test_two_workers_behind_nat_are_not_expected_to_reach_each_other():
    nodes = [ClusterNode(name, name, is_behind_nat=name != "a") for name in "abc"]
    assert _routes(nodes, "abc") == {"aa", "ab", "ac", "ba", "bb", "ca", "cc"}


def test_in_a_large_cluster_each_node_is_checked_against_only_a_few_others_in_both_directions():
    nodes = [ClusterNode(str(number), "") for number in range(100)]
    paths = traffic.choose_paths(nodes, {node.id for node in nodes})
    across = [path for path in paths if path.entry != path.target]
    assert {path.entry for path in across} == {path.target for path in across} == set(nodes)
    assert len(paths) == 800


@pytest.mark.parametrize(("answer", "failure"), [(b"b", ""), (b"c", "wrong answer")])
def test_the_traffic_check_passes_only_on_the_complete_answer_of_the_expected_task(
    monkeypatch, answer, failure
):
    monkeypatch.setattr(remote, "_HOST_ADDRESS", "127.0.0.1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

        def serve():
            with server.accept()[0] as client:
                client.sendall(answer * remote._REPEATS)

        threading.Thread(target=serve).start()
        assert remote._fetch(port, "b") == failure
    assert remote._fetch(port, "b") == "connection refused"


def test_the_removal_of_the_image_is_not_tried_while_a_container_uses_it(monkeypatch):
    client = mock.Mock()
    client.get.side_effect = [[{"Id": "task"}], []]
    monkeypatch.setattr(remote, "_client", lambda: client)
    monkeypatch.setattr(remote, "_remove_services", lambda _: None)
    monkeypatch.setattr(remote, "_PAUSE", 0)
    remote._needs_cleaning.set()
    remote.clean_up()
    assert [name for name, *_ in client.method_calls] == ["get", "get", "delete"]
