"""The keys of a Compose service that describe its process, its limits and its privileges."""

from collections.abc import Iterator
from typing import Final

from swarmlet.cli.stacks.export.core.contents import Keys, without_empty
from swarmlet.model import hooks, host_access
from swarmlet.model.defaults import restart_policy
from swarmlet.model.quantities import NANOS, format_duration
from swarmlet.model.specs import (
    ContainerSpec,
    DnsConfig,
    HealthConfig,
    Privileges,
    ServiceSpec,
    TaskSpec,
)

#: Labels that mean something only to a cluster, or that Compose sets itself.
_DROPPED_LABELS: Final = ("swarmlet.", "com.docker.stack.", "com.docker.compose.")


def container_keys(spec: ServiceSpec, container: ContainerSpec) -> Keys:
    """Build the Compose keys for a service's process, limits and privileges.

    ``container`` is that of ``spec``, with its templates filled in.
    """
    dns = container.dns_config or DnsConfig()
    log = spec.task_template.log_driver
    grace = container.stop_grace_period
    # Compose would take the value of a variable without one from the user's shell.
    variables = (entry.partition("=") for entry in container.env if "=" in entry)
    keys: Keys = {
        "entrypoint": container.command,
        "command": container.args,
        "environment": {name: value for name, _, value in variables},
        "working_dir": container.dir,
        "user": container.user,
        "group_add": container.groups,
        "hostname": container.hostname,
        "labels": {k: v for k, v in container.labels.items() if not k.startswith(_DROPPED_LABELS)},
        "restart": _restart(spec),
        "healthcheck": _health_check(container.healthcheck or HealthConfig()),
        "init": container.init,
        "tty": container.tty,
        "stdin_open": container.open_stdin,
        "read_only": container.read_only,
        "stop_signal": container.stop_signal,
        "stop_grace_period": None if grace is None else format_duration(grace),
        "post_start": [*map(_hook, hooks.POST_START.get(container.labels, ()))],
        "pre_stop": [*map(_hook, hooks.PRE_STOP.get(container.labels, ()))],
        "extra_hosts": [*_extra_hosts(container)],
        "dns": dns.nameservers,
        "dns_search": dns.search,
        "dns_opt": dns.options,
        "logging": without_empty({"driver": log.name, "options": log.options}) if log else None,
        "runtime": container.runtime,
        "sysctls": container.sysctls,
        "ulimits": {u.name: {"soft": u.soft, "hard": u.hard} for u in container.ulimits},
        "oom_score_adj": container.oom_score_adj,
    }
    return without_empty(keys | _privileges(container)) | _limits(spec.task_template)


def _restart(spec: ServiceSpec) -> str:
    policy = restart_policy(spec.task_template)
    if policy.condition == "none":
        return ""
    if policy.condition == "any" and not spec.is_job:
        return "unless-stopped"
    return f"on-failure:{policy.attempts}" if policy.attempts else "on-failure"


def _health_check(check: HealthConfig) -> Keys:
    times = {
        "interval": check.interval,
        "timeout": check.timeout,
        "start_period": check.start_period,
        # Compose refuses it without a start period.
        "start_interval": check.start_interval if check.start_period else 0,
    }
    keys = without_empty({"test": check.test, "retries": check.retries})
    keys.update({key: format_duration(nanos) for key, nanos in times.items() if nanos})
    return keys


def _hook(hook: hooks.Hook) -> Keys:
    return without_empty(
        {"command": hook.command, "user": hook.user, "working_dir": hook.working_dir}
    )


def _extra_hosts(container: ContainerSpec) -> Iterator[str]:
    for line in container.hosts:
        address, *names = line.split()
        yield from [f"{name}:{address}" for name in names] or [address]


def _limits(template: TaskSpec) -> Keys:
    limits = template.limits
    memory = limits.memory_bytes
    keys = without_empty(
        {"cpus": limits.nano_cpus / NANOS, "mem_limit": memory, "pids_limit": limits.pids}
    )
    if resources := template.resources:
        if (swap := resources.swap_bytes) is not None and memory:
            keys["memswap_limit"] = swap if swap < 0 else memory + swap
        if (swappiness := resources.memory_swappiness) is not None and swappiness >= 0:
            keys["mem_swappiness"] = swappiness
    return keys


def _privileges(container: ContainerSpec) -> Keys:
    access = host_access.parse_host_access(container.labels)
    options = [*_security_options(container.privileges or Privileges()), *access.security]
    return {
        "cap_add": container.capability_add,
        "cap_drop": container.capability_drop,
        "security_opt": [*dict.fromkeys(options)],
        "privileged": access.privileged,
        "devices": [":".join(device) for device in access.devices],
        "gpus": [{"count": access.gpus}] if access.gpus else None,
        "shm_size": access.shm_size,
        **dict.fromkeys(access.namespaces, "host"),
    }


def _security_options(privileges: Privileges) -> Iterator[str]:
    if privileges.no_new_privileges:
        yield "no-new-privileges:true"
    if privileges.seccomp and privileges.seccomp.mode == "unconfined":
        yield "seccomp=unconfined"
    if privileges.app_armor and privileges.app_armor.mode == "disabled":
        yield "apparmor=unconfined"
    if context := privileges.selinux_context:
        if context.disable:
            yield "label=disable"
        parts = {
            "user": context.user,
            "role": context.role,
            "type": context.type,
            "level": context.level,
        }
        yield from (f"label={part}:{value}" for part, value in parts.items() if value)
