"""A daemon's refusals and warnings: each prints a few lines, and has its own exit status."""

import re

from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.outages import lose_quorum
from tests.commands.service.helpers import create, run, skip_time, start


def require_error(result, message, code, status):
    assert result.status == status, result.err
    assert re.match(f"error: .*{message}", result.err)
    assert f"code: {code}   exit status {status}" in result.err


def test_refusals_keep_their_message_and_have_their_own_exit_status(cluster):
    create(cluster)
    require_error(run(cluster, "service inspect nope"), "service nope not found", "not-found", 3)
    again = run(cluster, "service create --no-resolve-image --name web serves:1")
    require_error(again, "web already exists", "exists", 4)
    tiny = run(cluster, "service update --limit-cpu 0.00001 web")
    require_error(tiny, "invalid cpu value", "invalid", 8)
    removal = run(cluster, "service rm web", caller=Caller(role=ClientRole.VIEWER, name="ann"))
    require_error(removal, "viewer", "not-allowed", 7)


def test_daemons_error_code_and_advice_override_the_defaults(make_cluster):
    cluster = make_cluster(managers=2)
    create(cluster)
    lose_quorum(cluster)
    result = cluster.run("service", "rm", "web")
    assert result.status == 5
    assert "fix:  try again; an election takes about a second" in result.err


def test_a_stale_answer_warns_once_and_succeeds(make_cluster):
    cluster = make_cluster(managers=2)
    start(cluster)
    lose_quorum(cluster)
    lines = cluster.ok("service", "ps", "web").err.splitlines()
    assert len(lines) == 1
    assert lines[0].startswith("warning: this may be old: the swarm has no leader")


def test_docker_commands_in_api_errors_are_rewritten_to_swarmlet(make_cluster):
    error = make_cluster(managers=0, spare=1).run("service", "ls").err
    assert 'Use "swarmlet init"' in error
    assert "docker swarm" not in error


def test_a_warning_in_the_header_of_each_answer_is_printed_once(cluster):
    start(cluster)
    cluster.ok("client", "create", "ann", "--credential", "--manager=n1", "--expiry", "10h")
    [client] = cluster.world.view.cluster.api_clients
    skip_time(cluster, 9 * 3600 + 1800)
    ann = Caller(role=ClientRole.ADMIN, name="ann", serial=client.serial)
    result = cluster.ok("service", "ps", "web", caller=ann)
    assert re.fullmatch("warning: this certificate of client ann expires at .*\n", result.err)
