"""Which fields of a spec a deployer may set. A field that is set and has no rule is denied."""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from swarmlet.control.access import references
from swarmlet.control.access.denials import Denial, Denials, StackScope, shorten
from swarmlet.control.access.labels import label_denials
from swarmlet.control.access.ownership import SERVICE
from swarmlet.model import networks, specs
from swarmlet.model.access import grants
from swarmlet.model.labels import Place
from swarmlet.model.template_expansion import is_template
from swarmlet.model.volumes.labels import STABLE_TEMPLATE

#: Judges a field that is set; the second argument is its path.
FieldRule = Callable[[StackScope, str, Any], Denials]

#: The capabilities that Docker gives every container.
DEFAULT_CAPABILITIES: Final = frozenset({
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD",
    "NET_BIND_SERVICE", "NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
})  # fmt: skip

#: The kernel parameters that Kubernetes' baseline standard allows.
SAFE_SYSCTLS: Final = frozenset({
    "kernel.shm_rmid_forced", "net.ipv4.ip_local_port_range", "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout", "net.ipv4.tcp_keepalive_intvl", "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time", "net.ipv4.tcp_syncookies",
})  # fmt: skip

_ULIMITS: Final = frozenset({
    "as", "core", "cpu", "data", "fsize", "locks", "msgqueue", "nofile", "nproc", "rss",
    "sigpending", "stack",
})  # fmt: skip

#: The log drivers that write local files, and their options. Podman's ``path`` is not among them.
_LOG_DRIVERS: Final = frozenset({"json-file", "local", "none"})
_LOG_OPTIONS: Final = frozenset({
    "compress", "env", "env-regex", "labels", "labels-regex", "max-buffer-size", "max-file",
    "max-size", "mode", "tag",
})  # fmt: skip

#: The options of a tmpfs. Engines pass them to mount(2), which also has flags such as ``bind``.
_TMPFS_OPTION: Final = re.compile(
    r"ro|rw|(no)?(exec|suid|atime)|nodev|relatime|(size|mode|uid|gid|nr_inodes)=[0-9]+[kmgKMG%]?"
)

#: Podman joins the fields of a mount into one text, and parses that as options. With these
#: characters, one field could set another, such as the source.
_MOUNT_SYNTAX: Final = re.compile(r'[,:"\x00-\x1f]')


def spec_denials(scope: StackScope, path: str, spec: specs.Spec) -> Denials:
    """Judge each field of a spec, or of a part of one, that differs from its zero value."""
    rules = RULES.get(type(spec), {})
    for name, api_name in zip(spec.__struct_fields__, spec.__struct_encode_fields__, strict=True):
        if value := getattr(spec, name):
            rule = rules.get(name, admin_only)
            yield from rule(scope, f"{path}.{api_name}" if path else api_name, value)


def allowed(_scope: StackScope, _path: str, _value: object) -> Denials:
    """The rule of a field that deployers may set to any value."""
    yield from ()


def admin_only(_scope: StackScope, path: str, _value: object) -> Denials:
    """The rule of a field that only an admin may set."""
    yield Denial(path, "deployers may not set this field")


def _allow_only(*words: str) -> FieldRule:
    def rule(_scope: StackScope, path: str, value: str) -> Denials:
        if value not in words:
            yield Denial(path, f'deployers may not ask for "{shorten(value)}"')

    return rule


def _for_each_item(*rules: FieldRule) -> FieldRule:
    def each(scope: StackScope, path: str, values: tuple[object, ...]) -> Denials:
        for i, value in enumerate(values):
            for rule in rules:
                yield from rule(scope, f"{path}[{i}]", value)

    return each


def _allow_keys(names: frozenset[str]) -> FieldRule:
    def rule(_scope: StackScope, path: str, options: Mapping[str, str]) -> Denials:
        for name in sorted(options.keys() - names):
            yield Denial(f"{path}.{name}", "deployers may not set this option")

    return rule


def _mount_denials(scope: StackScope, path: str, mount: specs.Mount) -> Denials:
    if mount.type not in {"volume", "tmpfs"}:
        reason = f"a {mount.type or 'bind'} mount of {shorten(mount.source)} reaches the host"
        yield Denial(f"{path}.Type", reason)
        return
    if mount.source:
        yield from references.volume_denials(scope, f"{path}.Source", mount.source)
    yield from spec_denials(scope, path, mount)


def _mount_text(_scope: StackScope, path: str, text: str) -> Denials:
    if match := _MOUNT_SYNTAX.search(text):
        reason = f"an engine could read {match[0]!r} as the start of another option of the mount"
        yield Denial(path, reason, "leave it out")


def _mount_target(scope: StackScope, path: str, target: str) -> Denials:
    if is_template(re.sub(STABLE_TEMPLATE, "x", target)):  # it could produce any character
        yield Denial(path, references.other_templates(target))
    else:
        yield from _mount_text(scope, path, target)


def _volume_driver(_scope: StackScope, path: str, driver: specs.Driver) -> Denials:
    if driver.name not in {"", "local"} or driver.options:
        yield Denial(path, "a volume's driver or options can mount a folder of the host")


def _tmpfs_option(_scope: StackScope, path: str, option: tuple[str, ...]) -> Denials:
    if not _TMPFS_OPTION.fullmatch(text := "=".join(option)):
        yield Denial(path, f'deployers may not ask for "{shorten(text)}"')


def _variable_denials(_scope: StackScope, path: str, entry: str) -> Denials:
    if "*" in entry and "=" not in entry:
        yield Denial(path, "Podman would copy its own variables that match", "write NAME=VALUE")


def _capability_denials(scope: StackScope, path: str, name: str) -> Denials:
    if name.upper().removeprefix("CAP_") not in DEFAULT_CAPABILITIES:
        reason = f"{shorten(name)} is not one of Docker's default capabilities"
        yield from scope.require(grants.CAPABILITY, name, path, reason)


def _sysctl_denials(scope: StackScope, path: str, sysctls: Mapping[str, str]) -> Denials:
    for name in sorted(sysctls.keys() - SAFE_SYSCTLS):
        reason = "this kernel parameter may affect other containers"
        yield from scope.require(grants.SYSCTL, name, f"{path}.{name}", reason)


def _ulimit_denials(scope: StackScope, path: str, name: str) -> Denials:
    if name not in _ULIMITS:
        reason = f"the limit {shorten(name)} protects the host"
        yield from scope.require(grants.ULIMIT, name, path, reason)


def _oom_score(_scope: StackScope, path: str, score: int) -> Denials:
    if score < 0:
        yield Denial(path, "with a negative score, the kernel ends other processes first")


def _name_server(scope: StackScope, path: str, address: str) -> Denials:
    reason = f"the nodes would send queries to {shorten(address)} from their hosts"
    return scope.require(grants.DNS, address, path, reason)


def _log_driver(scope: StackScope, path: str, driver: specs.Driver) -> Denials:
    if driver.name in _LOG_DRIVERS or not driver.name:  # "" is the engine's default
        yield from _allow_keys(_LOG_OPTIONS)(scope, f"{path}.Options", driver.options)
    else:
        reason = f"the engine runs the log driver {shorten(driver.name)} on the host"
        yield from scope.require(grants.LOG_DRIVER, driver.name, f"{path}.Name", reason)


def _port_denials(scope: StackScope, path: str, port: specs.PortConfig) -> Denials:
    number = f"{port.published_port}/{port.protocol or 'tcp'}"
    reason = f"port {number} is not granted" if port.published_port else "no such port is granted"
    value = number if port.published_port else grants.AUTO_PORT
    return scope.require(grants.PORT, value, f"{path}.PublishedPort", reason)


def _subnet_denials(_scope: StackScope, path: str, config: networks.IpamConfig) -> Denials:
    if config != networks.IpamConfig():
        yield Denial(path, "the nodes would route the chosen addresses into this network")


def _templating_denials(_scope: StackScope, path: str, driver: specs.Driver) -> Denials:
    if driver != specs.Driver(name="golang"):  # its templates read only the task's own data
        yield Denial(path, "deployers may use only the driver golang, without options")


def _field_rules(free: str = "", nested: str = "", **rules: FieldRule) -> dict[str, FieldRule]:
    """The rules of one struct: ``free`` fields are allowed, ``nested`` ones have their own."""
    plain = dict.fromkeys(free.split(), allowed)
    return {**plain, **dict.fromkeys(nested.split(), spec_denials), **rules}


_NETWORKS: Final = _for_each_item(references.network_denials, spec_denials)

#: The rule of each field, by struct. Where a rule above judges the whole struct, the fields that it
#: reads are listed as allowed.
RULES: Final[Mapping[type[specs.Spec], Mapping[str, FieldRule]]] = {
    specs.ServiceSpec: _field_rules(
        nested="task_template mode update_config rollback_config endpoint_spec",
        name=partial(references.name_denials, SERVICE),
        labels=partial(label_denials, Place.SERVICE),
        networks=_NETWORKS,
    ),
    specs.ServiceMode: _field_rules(nested="replicated global_ replicated_job global_job"),
    specs.Replicated: _field_rules("replicas"),
    specs.ReplicatedJob: _field_rules("max_concurrent total_completions"),
    specs.UpdateConfig: _field_rules(
        "parallelism delay failure_action monitor max_failure_ratio order"
    ),
    specs.EndpointSpec: _field_rules("mode", ports=_for_each_item(_port_denials, spec_denials)),
    specs.PortConfig: _field_rules("name protocol target_port published_port publish_mode"),
    specs.NetworkAttachment: _field_rules("target aliases", driver_opts=admin_only),
    specs.TaskSpec: _field_rules(
        "force_update",
        nested="container_spec resources restart_policy placement",
        plugin_spec=admin_only,
        network_attachment_spec=admin_only,
        networks=_NETWORKS,
        log_driver=_log_driver,
        runtime=_allow_only("container"),
    ),
    specs.ResourceRequirements: _field_rules("swap_bytes memory_swappiness", "limits reservations"),
    specs.Resources: _field_rules("nano_cpus memory_bytes pids", generic_resources=admin_only),
    specs.RestartPolicy: _field_rules("condition delay max_attempts window"),
    specs.Placement: _field_rules(
        "constraints max_replicas",
        preferences=_for_each_item(spec_denials),
        platforms=_for_each_item(spec_denials),
    ),
    specs.PlacementPreference: _field_rules(nested="spread"),
    specs.SpreadOver: _field_rules("spread_descriptor"),
    specs.Platform: _field_rules("architecture os"),
    specs.ContainerSpec: _field_rules(
        "command args hostname dir user groups tty open_stdin read_only stop_signal "
        "stop_grace_period hosts init capability_drop",
        nested="privileges healthcheck dns_config",
        image=references.image_denials,
        labels=partial(label_denials, Place.CONTAINER),
        env=_for_each_item(_variable_denials),
        mounts=_for_each_item(_mount_denials),
        secrets=_for_each_item(references.file_denials, spec_denials),
        configs=_for_each_item(references.file_denials, spec_denials),
        isolation=_allow_only("default"),
        sysctls=_sysctl_denials,
        capability_add=_for_each_item(_capability_denials),
        ulimits=_for_each_item(spec_denials),
        oom_score_adj=_oom_score,
    ),
    specs.HealthConfig: _field_rules("test interval timeout retries start_period start_interval"),
    specs.DnsConfig: _field_rules("search options", nameservers=_for_each_item(_name_server)),
    specs.Ulimit: _field_rules("soft hard", name=_ulimit_denials),
    specs.Mount: _field_rules(
        "type read_only",
        nested="volume_options tmpfs_options",
        source=_mount_text,
        target=_mount_target,
        consistency=_allow_only("default", "consistent", "cached", "delegated"),
        bind_options=admin_only,
    ),
    specs.VolumeOptions: _field_rules(
        "no_copy",
        subpath=_mount_text,
        labels=partial(label_denials, Place.VOLUME),
        driver_config=_volume_driver,
    ),
    specs.TmpfsOptions: _field_rules("size_bytes mode", options=_for_each_item(_tmpfs_option)),
    specs.SecretReference: _field_rules("secret_id secret_name", nested="file"),
    specs.ConfigReference: _field_rules("config_id config_name", nested="file", runtime=admin_only),
    specs.FileTarget: _field_rules("uid gid mode", name=_mount_text),
    specs.Privileges: _field_rules(
        "no_new_privileges", nested="selinux_context seccomp app_armor", credential_spec=admin_only
    ),
    specs.SelinuxContext: dict.fromkeys(("disable", "user", "role", "type", "level"), admin_only),
    specs.Seccomp: _field_rules(mode=_allow_only("default"), profile=admin_only),
    specs.AppArmor: _field_rules(mode=_allow_only("default")),
    networks.NetworkSpec: _field_rules(
        "internal attachable",
        nested="ipam",
        name=partial(references.name_denials, grants.NETWORK),
        labels=partial(label_denials, Place.NETWORK),
        driver=_allow_only("overlay"),
        options=_allow_keys(frozenset({networks.ENCRYPTED, networks.MTU})),
        scope=_allow_only("swarm"),
        ingress=admin_only,
        enable_ipv6=admin_only,
        config_only=admin_only,
    ),
    networks.Ipam: _field_rules(
        driver=_allow_only("default"), options=admin_only, config=_for_each_item(_subnet_denials)
    ),
    specs.SecretSpec: _field_rules(
        name=partial(references.name_denials, grants.SECRET),
        labels=partial(label_denials, Place.SECRET),
        driver=admin_only,
        templating=_templating_denials,
    ),
    specs.ConfigSpec: _field_rules(
        name=partial(references.name_denials, grants.CONFIG),
        labels=partial(label_denials, Place.CONFIG),
        templating=_templating_denials,
    ),
}
