"""The conventions that all commands share, checked for each command of the tree."""

import pytest
from swarmlet.cli.tree import NO_OPTIONS

from tests.fakes.command_tree import LISTS, command, paths

#: All commands of docker 28 except those of plugins, and some of its aliases.
DOCKER = """
run exec ps build pull push images login logout search version info builder checkpoint container
context image manifest network plugin system trust volume config node secret service stack swarm
attach commit cp create diff events export history import inspect kill load logs pause port rename
restart rm rmi save start stats stop tag top unpause update wait
context:create context:export context:import context:inspect context:ls context:rm context:show
context:update context:use network:connect network:create network:disconnect network:inspect
network:ls network:prune network:rm node:list node:remove service:list stack:up stack:down
system:df system:events system:info system:prune
stack:remove stack:list secret:list config:list network:list network:remove
"""

#: The options of docker 28 for the commands that swarmlet has too.
OPTIONS = """
swarm ca: --ca-cert --ca-key --cert-expiry --detach --external-ca --quiet --rotate -d -q
swarm init: --advertise-addr --autolock --availability --cert-expiry --data-path-addr
    --data-path-port --default-addr-pool --default-addr-pool-mask-length
    --dispatcher-heartbeat --external-ca --force-new-cluster --listen-addr --max-snapshots
    --snapshot-interval --task-history-limit
swarm join: --advertise-addr --availability --data-path-addr --listen-addr --token
swarm join-token: --quiet --rotate -q
swarm leave: --force -f
swarm unlock-key: --quiet --rotate -q
swarm update: --autolock --cert-expiry --dispatcher-heartbeat --external-ca --max-snapshots
    --snapshot-interval --task-history-limit
node inspect: --format --pretty -f
node ls: --filter --format --quiet -f -q
node ps: --filter --format --no-resolve --no-trunc --quiet -f -q
node rm: --force -f
node update: --availability --label-add --label-rm --role
service create: --cap-add --cap-drop --config --constraint --container-label
    --credential-spec --detach --dns --dns-option --dns-search --endpoint-mode --entrypoint
    --env --env-file --generic-resource --group --health-cmd --health-interval
    --health-retries --health-start-interval --health-start-period --health-timeout --host
    --hostname --init --isolation --label --limit-cpu --limit-memory --limit-pids
    --log-driver --log-opt --max-concurrent --memory-swap --memory-swappiness --mode --mount
    --name --network --no-healthcheck
    --no-resolve-image --oom-score-adj --placement-pref --publish --quiet --read-only
    --replicas --replicas-max-per-node --reserve-cpu --reserve-memory --restart-condition
    --restart-delay --restart-max-attempts --restart-window --rollback-delay
    --rollback-failure-action --rollback-max-failure-ratio --rollback-monitor
    --rollback-order --rollback-parallelism --secret --stop-grace-period --stop-signal
    --sysctl --tty --ulimit --update-delay --update-failure-action
    --update-max-failure-ratio --update-monitor --update-order --update-parallelism --user
    --with-registry-auth --workdir -d -e -l -p -q -t -u -w
service inspect: --format --pretty -f
service logs: --details --follow --no-resolve --no-task-ids --no-trunc --raw --since --tail
    --timestamps -f -n -t
service ls: --filter --format --quiet -f -q
service ps: --filter --format --no-resolve --no-trunc --quiet -f -q
service rollback: --detach --quiet -d -q
service scale: --detach -d
service update: --args --cap-add --cap-drop --config-add --config-rm --constraint-add
    --constraint-rm --container-label-add --container-label-rm --credential-spec --detach
    --dns-add --dns-option-add --dns-option-rm --dns-rm --dns-search-add --dns-search-rm
    --endpoint-mode --entrypoint --env-add --env-rm --force --generic-resource-add
    --generic-resource-rm --group-add --group-rm --health-cmd --health-interval
    --health-retries --health-start-interval --health-start-period --health-timeout
    --host-add --host-rm --hostname --image --init --isolation --label-add --label-rm
    --limit-cpu --limit-memory --limit-pids --log-driver --log-opt --max-concurrent
    --memory-swap --memory-swappiness --mount-add --mount-rm --network-add --network-rm
    --no-healthcheck --no-resolve-image
    --oom-score-adj --placement-pref-add --placement-pref-rm --publish-add --publish-rm
    --quiet --read-only --replicas --replicas-max-per-node --reserve-cpu --reserve-memory
    --restart-condition --restart-delay --restart-max-attempts --restart-window --rollback
    --rollback-delay --rollback-failure-action --rollback-max-failure-ratio
    --rollback-monitor --rollback-order --rollback-parallelism --secret-add --secret-rm
    --stop-grace-period --stop-signal --sysctl-add --sysctl-rm --tty --ulimit-add
    --ulimit-rm --update-delay --update-failure-action --update-max-failure-ratio
    --update-monitor --update-order --update-parallelism --user --with-registry-auth
    --workdir -d -q -t -u -w
stack config: --compose-file --skip-interpolation -c
stack deploy: --compose-file --detach --prune --quiet --resolve-image --with-registry-auth
    -c -d -q
stack ls: --format
stack ps: --filter --format --no-resolve --no-trunc --quiet -f -q
stack rm: --detach -d
stack services: --filter --format --quiet -f -q
secret create: --driver --label --template-driver -d -l
secret inspect: --format --pretty -f
secret ls: --filter --format --quiet -f -q
config create: --label --template-driver -l
config inspect: --format --pretty -f
config ls: --filter --format --quiet -f -q
network create: --attachable --aux-address --config-from --config-only --driver --gateway
    --ingress --internal --ip-range --ipam-driver --ipam-opt --ipv4 --ipv6 --label --opt
    --scope --subnet -d -o
network inspect: --format --verbose -f -v
network ls: --filter --format --no-trunc --quiet -f -q
network prune: --filter --force -f
network rm: --force -f
"""


def _options() -> dict[str, set[str]]:
    """Parse OPTIONS into the set of options for each command."""
    lines = OPTIONS.replace("\n    ", " ").strip().splitlines()
    return {path: set(options.split()) for path, _, options in (x.partition(": ") for x in lines)}


# -- what docker has -------------------------------------------------------------------------------


@pytest.mark.parametrize("words", DOCKER.split())
def test_every_docker_command_exists_or_explains_why_not(cli, words):
    result = cli(*words.split(":"), "--help")
    if result.status != 0:
        assert result.status == 16
        assert "is not supported\n  why:  " in result.err


@pytest.mark.parametrize(("path", "options"), _options().items())
def test_every_docker_option_exists_or_fails_with_an_explanation(cli, path, options):
    ours = {name for param in command(path).params for name in (*param.opts, *param.secondary_opts)}
    missing = options - ours - {"-d"}  # of secret create: --driver
    assert missing <= NO_OPTIONS.keys()
    for option in missing:
        result = cli(*path.split(), option)
        assert (result.status, "why:" in result.err) == (16, True)


# -- lists -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", LISTS)
def test_every_list_has_watch_no_trunc_quiet_and_format_options(path):
    options = {name for param in command(path).params for name in param.opts}
    assert {"-w", "--watch", "--no-trunc", "-q", "--quiet", "--format"} <= options


# -- how commands end ------------------------------------------------------------------------------


@pytest.mark.parametrize("path", [" ".join(path) for path in paths()])
def test_an_option_that_is_not_there_is_exit_status_2(cli, path):
    result = cli(*path.split(), "--no-such-option")
    assert (result.status, result.out) == (2, "")
    assert "--help shows the options" in result.err
