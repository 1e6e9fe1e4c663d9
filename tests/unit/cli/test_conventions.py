"""The conventions that all commands share, checked for each command of the tree."""

import json
from functools import partial

import click
import pytest
from swarmlet.cli.common.options import ObjectNameType
from swarmlet.cli.main import LazyGroup
from swarmlet.cli.main import cli as root
from swarmlet.cli.tree import NO_OPTIONS
from swarmlet.model.json_types import Json

from tests.fakes import swarm
from tests.fakes.api_server import Request
from tests.fakes.images import listed_image
from tests.unit.cli.test_help import paths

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


def command(path: str) -> click.Command:
    """Load a command by its path, such as ``service ls``."""
    current: click.Command = root
    for name in path.split():
        assert isinstance(current, LazyGroup)
        inner = current.get_command(click.Context(current), name)
        assert inner is not None, f"there is no {path}"
        current = inner
    return current


def _list_unless(filters: str, item: Json, request: Request) -> Json:
    return [] if filters in request.query.get("filters", "") else [item]


@pytest.fixture(autouse=True)
def _one_of_everything(api, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "shop")
    web = swarm.service("shop_web", Labels={"com.docker.stack.namespace": "shop"})
    shops = '"com.docker.stack.namespace=nope"'
    api.on("GET /services", partial(_list_unless, shops, web))
    api.on("GET /services/shop_web", web)
    api.on(f"GET /services/{web['ID']}", web)
    task = swarm.task(web, 1, age=3 * 86_400)  # an age in seconds would change between two lists
    task["Status"]["ContainerStatus"] = {"ContainerID": "c1"}
    api.on("GET /tasks", [task])
    job = {"ID": "j", "Name": "dump", "Schedule": "@daily", "Zone": "UTC", "State": "scheduled"}
    fields = ("State", "Message", "Source", "Issuer", "Fingerprint", "ExpiresAt", "RenewAt")
    api.on("GET /swarmlet/certificates", [dict.fromkeys(fields, "") | {"Host": "shop.test"}])
    api.on("GET /swarmlet/jobs", [{**job, "NextRun": "2030-01-01T00:00:00Z", "LastRun": None}])
    api.on("GET /nodes/self", swarm.node("mgr-1"))
    api.on(f"GET /nodes/{swarm.node('mgr-1')['ID']}", swarm.node("mgr-1"))
    for path in ("/secrets", "/configs"):
        stamps = {"CreatedAt": swarm.ago(60), "UpdatedAt": swarm.ago(60)}
        stored = {"ID": "one", "Spec": {"Name": "site"}, **stamps}
        api.on(f"GET {path}", partial(_list_unless, shops, stored))
    stamps = {"CreatedAt": "2026-01-01", "ExpiresAt": "2030-01-01"}
    volume = dict.fromkeys(("NodeID", "Role", "Status", "CreatedAt", "UpdatedAt"), "")
    volume |= {"Name": "data", "Node": "mgr-1", "Size": 1, "Services": []}
    api.on("GET /swarmlet/volumes", {"Volumes": [volume]})
    route = {"URL": "https://shop.localhost", "Host": "shop.localhost", "Path": "", "Port": 80}
    api.on("GET /swarmlet/routes", {"Routes": [{**route, "Service": "shop_web", "ServiceID": "s"}]})
    api.on("GET /swarmlet/grants", [{"Stack": "shop", "Kind": "port", "Value": "80", "Used": ""}])
    receiver = {"Name": "json", "Form": "json", "Address": "https://a.test/…", "ClusterName": "a"}
    receiver |= {
        "Waiting": 2,
        "Dropped": 0,
        "Error": "HTTP 404",
        "FailingSince": "2020-01-01T00:00Z",
    }
    silence = {"Scope": "node", "Name": "w1", "Until": "2030-01-01T02:00:00.5Z"}
    status = {"Receivers": [receiver], "Silences": [silence], "HeartbeatObstacle": ""}
    api.on("GET /swarmlet/notifications", status)
    saved = {"Names": ["data"], "Repository": "", "BackedUpAt": "", "Status": "no place"}
    api.on("GET /swarmlet/cluster-backups", {"Place": "", "Volumes": [saved], "LeftOut": []})
    api.on("GET /swarmlet/images", [listed_image("n1")])
    api.on("GET /swarmlet/clients", [{"Name": "ci", "Expired": False, "Void": False, **stamps}])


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

LISTS = [" ".join(path) for path in paths() if path[-1] in ("ls", "ps", "services")]

#: The arguments that some list commands need.
OF = {"service ps": ["shop_web"], "stack ps": ["shop"], "stack services": ["shop"]}


@pytest.mark.parametrize("path", LISTS)
def test_every_list_supports_tables_json_quiet_and_templates(cli, path):
    line = [*path.split(), *OF.get(path, ())]
    table = cli(*line).out.splitlines()
    assert table[0] == table[0].upper()
    rows = [json.loads(text) for text in cli(*line, "--format", "json").out.splitlines()]
    assert len(rows) == len(table) - 1 > 0
    assert cli("--format", "json", *line).out == cli(*line, "--format", "json").out
    idents = [row.get("ID") or row["Name"] for row in rows]
    assert cli(*line, "-q").out.splitlines() == idents
    assert cli("-q", *line).out.splitlines() == idents
    assert cli(*line, "--format", "{{json .}}").out.splitlines() == [json.dumps(r) for r in rows]
    assert cli(*line, "--format", "{{.Nonsense}}").status == 2


@pytest.mark.parametrize("path", LISTS)
def test_every_list_has_watch_no_trunc_quiet_and_format_options(path):
    options = {name for param in command(path).params for name in param.opts}
    assert {"-w", "--watch", "--no-trunc", "-q", "--quiet", "--format"} <= options


FILTERED = [
    " ".join(path)
    for path in paths()
    if any("--filter" in param.opts for param in command(" ".join(path)).params)
]


@pytest.mark.parametrize("path", FILTERED)
def test_an_unknown_filter_lists_the_known_ones(cli, path):
    result = cli(*path.split(), *OF.get(path, ()), "--filter", "colour=red")
    assert (result.status, result.out) == (2, "")
    assert "the keys are " in result.err


# -- how commands end ------------------------------------------------------------------------------

#: What a command needs beside a name.
MORE = {
    "service update": ["--image", "x"],
    "node update": ["--role", "worker"],
    "client update": ["--role", "viewer"],
    "cp": ["nope:/file"],
    "compose cp": ["nope:/file"],
    "forward": ["nope"],
    "network why": ["nodes"],
    "stack rm": ["--yes"],
    "volume move": ["data"],
    "volume restore": ["--yes"],
    "volume rm": ["--yes"],
}
#: Commands whose argument is a new name or a file, or is looked up in a stream.
_NEW = {
    "man",
    "stats",
    "system backup",
    "system restore",
    "system support-bundle",
    "stack deploy",
    "stack validate",
    "secret create",
    "config create",
    "context create",
    *("grant add", "grant ls", "grant rm"),
}
NAMED = [
    " ".join(path)
    for path in paths()
    if " ".join(path) not in _NEW
    and any(
        isinstance(p, click.Argument) and isinstance(p.type, ObjectNameType)
        for p in command(" ".join(path)).params
    )
]


def _line(path: str) -> list[str]:
    last = {"service scale": "nope=2", "forward": "0:80"}.get(path, "nope")
    return [*path.split(), *MORE.get(path, ()), last]


@pytest.mark.parametrize("path", NAMED)
def test_missing_object_is_exit_status_3(cli, path):
    result = cli(*_line(path))
    assert (result.status, result.out) == (3, ""), result.err
    assert "fix:" in result.err


@pytest.mark.parametrize("path", [path for path in NAMED if not path.startswith("context")])
def test_a_daemon_that_is_not_there_is_exit_status_6(cli, tmp_path, path):
    result = cli("-H", f"unix://{tmp_path}/none", *_line(path))
    assert (result.status, result.out) == (6, ""), result.err


@pytest.mark.parametrize("path", [" ".join(path) for path in paths()])
def test_an_option_that_is_not_there_is_exit_status_2(cli, path):
    result = cli(*path.split(), "--no-such-option")
    assert (result.status, result.out) == (2, "")
    assert "--help shows the options" in result.err
