"""The options of ``service create`` and ``service update``: one table, two commands.

Scalars are written to their place in the spec as they are. Lists come as ``--env`` on create and
as ``--env-add`` and ``--env-rm`` on update (``--env`` does the same there as ``--env-add``).
"""

from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final, NamedTuple

import click

from swarmlet.cli.common import values
from swarmlet.cli.common.generated_options import as_generated
from swarmlet.cli.common.options import (
    FILE,
    NETWORK,
    SERVICE,
    ObjectNameType,
    OpenChoiceType,
    parse_pair,
)
from swarmlet.cli.https.flag_reach import ALL_ROUTES, ALL_ROUTES_HELP
from swarmlet.cli.https.flags import ROUTE_HELP, ROUTE_METAVAR
from swarmlet.model import quantities, service_labels
from swarmlet.model.json_types import Json
from swarmlet.model.labels import Label, Place
from swarmlet.stack import references

FlagParser = Callable[[str], Json]

CONTAINER: Final = ("TaskTemplate", "ContainerSpec")
_LIMITS: Final = ("TaskTemplate", "Resources", "Limits")
_RESERVED: Final = ("TaskTemplate", "Resources", "Reservations")
_RESTART: Final = ("TaskTemplate", "RestartPolicy")
_PLACEMENT: Final = ("TaskTemplate", "Placement")
_HEALTH: Final = (*CONTAINER, "Healthcheck")
_DNS: Final = (*CONTAINER, "DNSConfig")


class ScalarFlag(NamedTuple):
    flag: str
    path: tuple[str, ...]
    parse: FlagParser
    metavar: str
    help: str


class RepeatedFlag(NamedTuple):
    """An option that may be repeated. A new item replaces an old one with the same ``key``."""

    flag: str
    path: tuple[str, ...]
    parse: FlagParser
    key: Callable[[Json], str]
    metavar: str
    help: str
    is_map: bool = False
    short: str = ""
    #: Parses the value of the ``-rm`` option into a key.
    rm: Callable[[str], str] = str
    #: Returns the part of an item that ``-rm`` matches, if that differs from ``key``.
    rm_key: Callable[[Json], str] | None = None


def _time_flag(flag: str, path: tuple[str, ...], help_: str) -> ScalarFlag:
    return ScalarFlag(flag, path, quantities.parse_duration, "TIME", help_)


def _update_flags(prefix: str, section: str) -> tuple[ScalarFlag, ...]:
    operation = prefix.strip("-")
    undone = ("rollback",) if operation == "update" else ()
    after = values.OneOf("pause", "continue", *undone)
    return (
        ScalarFlag(f"{prefix}-parallelism", (section, "Parallelism"), quantities.parse_count, "N",
            f"Tasks to replace at the same time during the {operation}; 0 is all."),
        _time_flag(f"{prefix}-delay", (section, "Delay"), "Pause between two batches of tasks."),
        _time_flag(f"{prefix}-monitor", (section, "Monitor"),
            "Time during which a new task is watched for failures; 0 means 5s."),
        ScalarFlag(f"{prefix}-failure-action", (section, "FailureAction"), after, "WORD",
            f"What to do after a failure: {', '.join(after.words)}."),
        ScalarFlag(f"{prefix}-max-failure-ratio", (section, "MaxFailureRatio"),
            quantities.parse_ratio, "RATIO",
            f"Share of tasks that may fail during the {operation}: 0 to 1."),
        ScalarFlag(f"{prefix}-order", (section, "Order"), values.OneOf("stop-first", "start-first"),
            "WORD", "stop-first (old task, then new one) or start-first."),
    )  # fmt: skip


def _file_flag(kind: references.FileObjectKind) -> RepeatedFlag:
    return RepeatedFlag(
        f"--{kind.noun}", (*CONTAINER, kind.field), values.file_reference_parser(kind),
        values.file_target, "OPTIONS",
        f"{kind.noun.capitalize()} for the tasks: NAME, or "
        "source=NAME,target=PATH,uid=0,gid=0,mode=0400.",
        rm_key=itemgetter(kind.name),
    )  # fmt: skip


SCALARS: Final = (
    ScalarFlag("--hostname", (*CONTAINER, "Hostname"), str, "NAME", "Host name of the containers."),
    ScalarFlag("--user", (*CONTAINER, "User"), str, "NAME[:GROUP]", "User in the containers."),
    ScalarFlag("--workdir", (*CONTAINER, "Dir"), str, "PATH",
        "Working directory in the containers."),
    ScalarFlag("--entrypoint", (*CONTAINER, "Command"), values.parse_command, "COMMAND",
        "Entry point of the containers."),
    ScalarFlag("--oom-score-adj", (*CONTAINER, "OomScoreAdj"), values.parse_integer, "N",
        "Which containers are killed first if memory is full: -1000 (last) to 1000."),
    ScalarFlag("--log-driver", ("TaskTemplate", "LogDriver", "Name"), str, "NAME",
        "Log driver, such as json-file."),
    ScalarFlag("--stop-signal", (*CONTAINER, "StopSignal"), str, "SIGNAL",
        "Signal that stops the containers."),
    _time_flag("--stop-grace-period", (*CONTAINER, "StopGracePeriod"),
        "Time for containers to stop before they are killed."),
    ScalarFlag("--limit-cpu", (*_LIMITS, "NanoCPUs"), quantities.parse_cpus, "N",
        "Maximum CPUs of a task."),
    ScalarFlag("--limit-memory", (*_LIMITS, "MemoryBytes"), quantities.parse_size, "SIZE",
        "Maximum memory of a task."),
    ScalarFlag("--memory-swap", ("TaskTemplate", "Resources", "SwapBytes"), values.parse_swap,
        "SIZE", "Maximum swap of a task, beside its memory; -1 is no limit, '' as much as memory."),
    ScalarFlag("--memory-swappiness", ("TaskTemplate", "Resources", "MemorySwappiness"),
        values.parse_integer, "N",
        "How readily memory is swapped out: 0 to 100; -1 is the host's own value."),
    ScalarFlag("--limit-pids", (*_LIMITS, "Pids"), quantities.parse_count, "N",
        "Maximum number of processes of a task."),
    ScalarFlag("--reserve-cpu", (*_RESERVED, "NanoCPUs"), quantities.parse_cpus, "N",
        "CPUs reserved for a task."),
    ScalarFlag("--reserve-memory", (*_RESERVED, "MemoryBytes"), quantities.parse_size, "SIZE",
        "Memory reserved for a task."),
    ScalarFlag("--replicas-max-per-node", (*_PLACEMENT, "MaxReplicas"), quantities.parse_count, "N",
        "Maximum number of tasks on one node."),
    ScalarFlag("--restart-condition", (*_RESTART, "Condition"),
        values.OneOf("none", "on-failure", "any"), "WORD",
        "When a task that ended is replaced: none (never), on-failure, any."),
    _time_flag("--restart-delay", (*_RESTART, "Delay"), "Pause before a task is replaced."),
    ScalarFlag("--restart-max-attempts", (*_RESTART, "MaxAttempts"), quantities.parse_count, "N",
        "Maximum number of replacements; 0 is no limit."),
    _time_flag("--restart-window", (*_RESTART, "Window"),
        "Time in which replacements are counted."),
    *_update_flags("--update", "UpdateConfig"),
    *_update_flags("--rollback", "RollbackConfig"),
    ScalarFlag("--health-cmd", (*_HEALTH, "Test"), values.parse_health_command, "COMMAND",
        "Command that checks whether a container is healthy."),
    _time_flag("--health-interval", (*_HEALTH, "Interval"),
        "Time between two checks; 0 means the image's, else 30s."),
    _time_flag("--health-timeout", (*_HEALTH, "Timeout"),
        "Maximum time for one check; 0 means the image's, else 30s."),
    _time_flag("--health-start-period", (*_HEALTH, "StartPeriod"),
        "Time after the start in which failed checks do not count."),
    _time_flag("--health-start-interval", (*_HEALTH, "StartInterval"),
        "Time between two checks during the start period; 0 means the image's, else 5s."),
    ScalarFlag("--health-retries", (*_HEALTH, "Retries"), quantities.parse_count, "N",
        "Failed checks in a row after which a container is unhealthy."),
    ScalarFlag("--endpoint-mode", ("EndpointSpec", "Mode"), values.OneOf("vip", "dnsrr"), "WORD",
        "How clients reach tasks: vip (virtual address) or dnsrr (DNS round-robin)."),
)  # fmt: skip

#: Options without a value, with a ``--no-`` form to switch off again.
SWITCHES: Final = (
    ("--init", (*CONTAINER, "Init"), "Run an init process in the containers."),
    ("--read-only", (*CONTAINER, "ReadOnly"), "Mount the root file system read-only."),
    ("--tty", (*CONTAINER, "TTY"), "Allocate a terminal."),
)

MANY: Final = (
    RepeatedFlag("--env", (*CONTAINER, "Env"), values.parse_env, values.env_key, "KEY=VALUE",
        "Environment variable.", short="-e"),
    RepeatedFlag("--label", ("Labels",), parse_pair, itemgetter(0), "KEY=VALUE",
        "Label of the service.", is_map=True, short="-l"),
    RepeatedFlag("--container-label", (*CONTAINER, "Labels"), parse_pair, itemgetter(0),
        "KEY=VALUE", "Label of the containers.", is_map=True),
    RepeatedFlag("--constraint", (*_PLACEMENT, "Constraints"), values.constraint,
        values.constraint_key, "EXPRESSION", "Nodes that may run tasks, such as node.role==worker.",
        rm=values.constraint_key),
    RepeatedFlag("--placement-pref", (*_PLACEMENT, "Preferences"), values.parse_preference,
        values.preference_key, "spread=LABEL", "Spread tasks over the values of this label.",
        rm=values.preference_rm),
    RepeatedFlag("--generic-resource", (*_RESERVED, "GenericResources"),
        values.parse_generic_resource, values.generic_kind, "KIND=N",
        "Resource reserved for a task, such as gpu=1.", rm=values.generic_rm),
    RepeatedFlag("--mount", (*CONTAINER, "Mounts"), values.parse_mount, itemgetter("Target"),
        "OPTIONS", "Mount: type=volume|bind|tmpfs,source=…,target=…[,readonly]."),
    *(_file_flag(kind) for kind in (references.SECRET, references.CONFIG)),
    RepeatedFlag("--publish", ("EndpointSpec", "Ports"), values.parse_port, values.port_key,
        "OPTIONS", "Port: published=8080,target=80,mode=host, or 8080:80.", short="-p",
        rm=values.port_rm, rm_key=values.port_target),
    RepeatedFlag("--network", ("TaskTemplate", "Networks"), values.parse_network,
        itemgetter("Target"), "NAME", "Network to join: NAME, or name=NAME,alias=OTHER."),
    RepeatedFlag("--cap-add", (*CONTAINER, "CapabilityAdd"), values.capability, str, "NAME",
        "Capability to add."),
    RepeatedFlag("--cap-drop", (*CONTAINER, "CapabilityDrop"), values.capability, str, "NAME",
        "Capability to drop."),
    RepeatedFlag("--group", (*CONTAINER, "Groups"), str, str, "NAME",
        "Additional group of the user."),
    RepeatedFlag("--log-opt", ("TaskTemplate", "LogDriver", "Options"), parse_pair,
        itemgetter(0), "KEY=VALUE", "Option of the log driver.", is_map=True),
    RepeatedFlag("--ulimit", (*CONTAINER, "Ulimits"), values.parse_ulimit, values.ulimit_key,
        "NAME=SOFT[:HARD]", "Resource limit."),
    RepeatedFlag("--sysctl", (*CONTAINER, "Sysctls"), parse_pair, itemgetter(0),
        "KEY=VALUE", "Kernel parameter.", is_map=True),
    RepeatedFlag("--dns", (*_DNS, "Nameservers"), str, str, "ADDRESS", "Name server."),
    RepeatedFlag("--dns-search", (*_DNS, "Search"), str, str, "DOMAIN", "Search domain."),
    RepeatedFlag("--dns-option", (*_DNS, "Options"), str, str, "OPTION", "Resolver option."),
    RepeatedFlag("--host", (*CONTAINER, "Hosts"), values.host, str, "NAME:ADDRESS",
        "Additional line in /etc/hosts.", rm=values.host),
)  # fmt: skip

#: The labels that have an option. An empty value removes the label.
LABELS: Final = tuple(
    label
    for group in service_labels.GROUPS
    for label in group.labels
    if label.flag and label.places != (Place.CLUSTER,)
)

#: The sections of both commands' help. An option stands under the first heading that has it.
HEADINGS: Final = {
    "Common options": (
        "--name", "--image", "--replicas", "--env*", "--publish", "--publish-add", "--publish-rm",
        "--route*", "--network*", "--mount*", "--secret*", "--limit-memory", "--force",
    ),
    "Container": (
        "--entrypoint", "--args", "--user", "--group*", "--workdir", "--hostname", "--config*",
        "--label*", "--container-label*", "--init", "--tty", "--read-only", "--log-*",
    ),
    "Image registry": ("--with-registry-auth", "--no-resolve-image"),
    "Processor and memory": (
        "--limit-*", "--reserve-*", "--memory-*", "--oom-*", "--shm-size", "--ulimit*",
    ),
    "Health and readiness": ("--health-*", "--no-healthcheck", "--ready-*", "--expose"),
    "Restarting and stopping": ("--restart-*", "--stop-*", "--shutdown-delay"),
    "Updates and rollbacks": ("--update-*", "--rollback*", "--min-available", "--budget"),
    "Placement on nodes": (
        "--mode", "--constraint*", "--replicas-max-per-node", "--placement-*", "--prefer-nodes",
        "--*affinity", "--priority", "--rebalance", "--generic-resource*",
    ),
    "Volumes and backups": ("--volume-*", "--backup-*"),
    "HTTP routes": ("--http-*",),
    "Network and its policy": ("--publish-*", "--policy-*", "--endpoint-mode", "--dns*", "--host*"),
    "Jobs and schedules": ("--schedule*", "--max-concurrent"),
    "Autoscaling": ("--scale-*", "--prometheus"),
    "Sidecars": ("--sidecar-*",),
    "Privileges and devices": (
        "--cap-*", "--privileged", "--security-opt", "--sysctl*", "--device", "--gpus",
        "--runtime", "--viewer-socket",
    ),
}  # fmt: skip

#: The parameter types of the options whose values shells complete.
_KINDS: Final = {
    "--network": NETWORK,
    "--secret": ObjectNameType("secret"),
    "--config": ObjectNameType("config"),
    "--constraint": ObjectNameType("constraint"),
}

#: Capabilities are added and dropped by the same flag on create and update, as in Docker.
_SAME_ON_UPDATE: Final = ("--cap-add", "--cap-drop", "--log-opt")

#: Docker's short names.
_SHORT_FLAGS: Final = {"--user": "-u", "--workdir": "-w", "--tty": "-t"}


def _param_name(flag: str) -> str:
    """Return the parameter name for a flag; the prefix ``f_`` avoids clashes with other names."""
    return "f_" + flag.strip("-").replace("-", "_")


def _short_names(flag: str) -> list[str]:
    return [_SHORT_FLAGS[flag]] if flag in _SHORT_FLAGS else []


def _scalar_options() -> list[click.Option]:
    options = [
        click.Option(
            [*_short_names(s.flag), s.flag, _param_name(s.flag)],
            metavar=s.metavar,
            help=s.help,
            type=OpenChoiceType(*s.parse.words) if isinstance(s.parse, values.OneOf) else None,
        )
        for s in SCALARS
    ]
    options += [
        click.Option(
            [*_short_names(flag), f"{flag}/--no-{flag.strip('-')}", _param_name(flag)],
            default=None,
            help=help_,
        )
        for flag, _, help_ in SWITCHES
    ]
    options = [as_generated(option) for option in options]
    options += map(label_option, LABELS)
    options.append(click.Option([ALL_ROUTES, "all_routes"], is_flag=True, help=ALL_ROUTES_HELP))
    return [*options, *_common_options()]


def label_option(label: Label[Any]) -> click.Option:
    """Build the click option that sets a ``swarmlet.*`` label: on/off, or with a value."""
    flag = label.flag
    metavar = label.metavar or None
    names = [flag if metavar else f"{flag}/--no-{flag.strip('-')}", _param_name(flag)]
    multiple = bool(metavar) and (label.is_list or len(label.places) > 1)
    option = click.Option(names, metavar=metavar, help=label.help, multiple=multiple, default=None)
    return as_generated(option)


def _common_options() -> list[click.Option]:
    return [
        click.Option(["--replicas"], metavar="N", help="Number of tasks."),
        click.Option(
            ["--max-concurrent"],
            metavar="N",
            help="Tasks of a job that run at the same time (default: all).",
        ),
        click.Option(
            ["--env-file"],
            multiple=True,
            metavar="FILE",
            type=FILE,
            help="File with environment variables.",
        ),
        click.Option(
            ["--no-healthcheck"], is_flag=True, help="Disable the health check of the image."
        ),
        click.Option(
            ["--with-registry-auth"], is_flag=True, help="Send your registry login to the nodes."
        ),
        click.Option(
            ["--no-resolve-image"], is_flag=True, help="Do not ask a registry for the digest."
        ),
    ]


def _list_option(list_flag: RepeatedFlag, suffix: str = "", help_: str = "") -> click.Option:
    names = [list_flag.flag + suffix, _param_name(list_flag.flag + suffix)]
    if list_flag.short and not suffix:
        names.insert(0, list_flag.short)
    metavar = "KEY" if suffix == "-rm" else list_flag.metavar
    kind = _KINDS.get(list_flag.flag)
    option = click.Option(
        names, multiple=True, metavar=metavar, help=help_ or list_flag.help, type=kind
    )
    return as_generated(option)


def create_params() -> list[click.Parameter]:
    return [
        click.Option(["--name"], default="", help="Name of the service."),
        click.Option(
            ["--mode"], type=click.Choice(["replicated", "global", "replicated-job", "global-job"]),
            default="replicated", show_default=True,
            help="replicated: a number of tasks; global: one on each node; jobs run to completion.",
        ),
        *_scalar_options(),
        *(_list_option(m) for m in MANY),
        click.Option(["--route"], multiple=True, metavar=ROUTE_METAVAR, help=ROUTE_HELP),
        click.Argument(["image"]),
        click.Argument(["args"], nargs=-1, type=click.UNPROCESSED),
    ]  # fmt: skip


def update_params() -> list[click.Parameter]:
    options: list[click.Parameter] = [
        click.Option(["--image"], metavar="IMAGE", help="Image to run."),
        click.Option(["--args"], metavar="COMMAND", help="Arguments of the command."),
        click.Option(["--force"], is_flag=True, help="Replace all tasks, even without a change."),
        click.Option(["--rollback"], is_flag=True, help="Return to the previous version."),
        *_scalar_options(),
    ]
    for list_flag in MANY:
        if list_flag.flag in _SAME_ON_UPDATE:
            options.append(_list_option(list_flag))
        else:
            options += [
                _list_option(list_flag, "-add"),
                _list_option(list_flag, "-rm", f"Remove a value of {list_flag.flag}."),
            ]
    options += [
        click.Option(["--route-add"], multiple=True, metavar=ROUTE_METAVAR, help=ROUTE_HELP),
        click.Option(
            ["--route-rm"], multiple=True, metavar="HOST[/PATH]", help="Remove an HTTP route."
        ),
    ]
    return [*options, click.Argument(["service"], type=SERVICE)]
