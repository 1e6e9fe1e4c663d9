"""The one table of what ``swarmlet compose`` refuses, or does in another way than Compose."""

import json
from collections.abc import Iterator
from importlib.resources import files
from typing import Final

import click
from scripts.reference_pages.markdown import code, codes, prose, table
from swarmlet.cli.compose.options import RefusedOption
from swarmlet.cli.main import cli
from swarmlet.cli.system.man import walk_commands
from swarmlet.cli.tree import COMPOSE_REFUSALS
from swarmlet.stack.compose.networks import REFUSED_KEYS

#: What depends on a value or on the cluster's state, so that no option or key declares it.
_DIFFERENCES: Final = {
    "the output of `ps`, `logs`, `config` and `version`": "It has Compose's names, columns and "
    "long syntax only under [`as-docker`](../compose.md#run-an-install-script-that-calls-docker).",
    "`config`": "It keeps the sections in the file's order, leaves commands as they were written, "
    "and always indents YAML by two spaces.",
    "`cp`": "A service that mounts secrets or read-only sent files must be running. Outside "
    "`as-docker`, one replica gets the copy.",
    "`create`, `up --no-start`": "They fail for a service that exists with other settings. "
    "A created service has no container until it starts.",
    "`down -v`": "It asks first; in scripts, add `--yes`.",
    "`export`": "It needs an admin.",
    "`kill`": "`KILL` and `TERM` stop a service within its `stop_grace_period`. "
    "Other signals need `sh` in the image.",
    "`logs`": "It also shows earlier containers, even after `down -v`; `--since` leaves them out. "
    "`--tail` counts each start of a container separately. With `-f`, it goes on when a container "
    "ends.",
    "`ps`": "It shows only the file's command, health check and published ports, not the image's. "
    "It lists no one-off and no sleeping service, and heeds `psFormat` only under `as-docker`.",
    "`run -d`": "It needs an admin. "
    "[Its container](../one-offs.md#in-the-background-or-with-ports) cannot be started again, "
    "and goes with `down`.",
    "`run`": "Without `-d`, its container [stays only under `as-docker`]"
    "(../one-offs.md#in-the-background-or-with-ports), and has no log. "
    "It runs no hooks. If the service is running and `run` names no program, the "
    "service's data is mounted [read-only](../one-offs.md#volumes).",
    "`run -t`, `exec -t`": "On a pipe they run without a terminal, where Compose's `run` fails.",
    "`run -v`": "A local path is "
    "[copied there and back](../compose.md#run-a-one-off-command-with-local-files).",
    "`top`": "Only an admin sees the processes. Others get one line for each container.",
    "`up` without `-d`": "Both streams of the logs go to stdout. It fails if a service has failed.",
    "`up --abort-on-container-exit`": "If other services wait for a service to complete, its "
    "successful exit does not stop the project.",
    "`up --no-recreate --scale`": "New replicas get the settings of those that run.",
    "`up` with a failed dependency": "The services that wait for it are not created.",
    "`service_healthy` without a health check": "The condition is met as soon as the service "
    "runs. Compose fails, or warns if the dependency is not required.",
    "`-t`, `--timeout`": "It has no effect: set `stop_grace_period`.",
    "`--all-resources`, `--compatibility`": "They have no effect.",
    "progress and errors": "Their wording differs. Under `as-docker`, `up`, `start`, `restart` "
    "and `stop` add Compose's `Container NAME Started` and `Stopped`. Elsewhere, a failure has "
    "one of swarmlet's [exit statuses](commands.md#exit-status), and not always 1.",
    "`up --wait-timeout`": "It also counts the time to pull images and create containers.",
    "`post_start`, `pre_stop`": "[The node runs "
    "them](../compose.md#hooks-post_start-and-pre_stop), and shows their output only after a "
    "failure. `post_start` also runs after a crash or a reboot. "
    "A failed `post_start` counts as a crash, and a failed `pre_stop` does not prevent "
    "the stop. `privileged` is refused.",
    "an edited file": "A program sees it only after `up` or `restart`.",
    "a changed network or volume": "It keeps its settings until it is removed.",
    "an anonymous volume": "It outlasts `down`, and `run` gets the service's own.",
    "sent files": "They belong to the container's user, unless that is root. "
    "A config is always read-only.",
    "checks of the file": "The file must have at least one service. Two services may have the "
    "same `container_name`, unless one `up` under `as-docker` starts both. `start_interval` needs "
    "no `start_period`.",
    "`docker inspect`": "Of Compose's labels, a container has only those of its project, service "
    "and number, and `oneoff`.",
    "`docker rm` of a service's container": "It is refused; use `swarmlet compose rm -s`.",
    "values": "They stay as they were written, whereas Compose turns `010` into `8`, and an unset "
    "`$word` in an env file into nothing.",
    "the project's name": "If the project mounts files, its name can have at most 38 characters. "
    "Choose one with `-p`.",
    "`network_mode: service:NAME`": "The service starts and stops only together with NAME. `run` "
    "works only if the service is already deployed.",
    "`ipv4_address`, `interface_name`": "They are dropped. If another key mentions the same "
    "address or name, the file is refused.",
    "`mac_address` of a service": "It is refused: each task gets one of its own.",
    "`macvlan`, another service's `pid` or `ipc`, an image's `subpath`": "They are refused.",
}


def page() -> Iterator[str]:
    yield "# Differences from Docker Compose"
    yield (
        "[From Docker Compose](../compose.md) explains what works. If swarmlet refuses a command, "
        "it changes nothing and tells you what to do instead."
    )
    refusals = [(code(name), way) for name, way in COMPOSE_REFUSALS.items()]
    refusals += [*sorted(_refused_options()), *sorted(_refused_keys())]
    rows = [(subject, f"Refused: {prose(way)}.") for subject, way in refusals]
    yield table(("in Compose", "in `swarmlet compose`"), [*rows, *_DIFFERENCES.items()])


def _refused_options() -> Iterator[tuple[str, str]]:
    root = click.Context(cli, info_name="swarmlet")
    for context, command in walk_commands(root, cli):
        verb = context.command_path.removeprefix("swarmlet compose")
        for option in command.params:
            if isinstance(option, RefusedOption):
                yield codes(f"{verb} {flag}".strip() for flag in option.opts), option.help or ""


def _refused_keys() -> Iterator[tuple[str, str]]:
    schema = json.loads(files("swarmlet.stack").joinpath("schema.json").read_text())
    service = schema["$defs"]["service"]
    for key, way in service["x-never"].items():
        if key not in service["x-compose"]:
            yield code(f"{key}:"), way
    for key, way in schema["$defs"]["hooks"]["items"]["x-never"].items():
        yield f"`{key}:` in a hook", way
    for key, way in REFUSED_KEYS.items():
        yield f"`{key}:` in a service's network", way
