"""Translates the keys of a service that an ordinary stack lacks, or reads in another way."""

import re
from typing import Final

from swarmlet.model import host_access
from swarmlet.model.basic_labels import NEVER, PULL
from swarmlet.model.template_expansion import is_template
from swarmlet.model.templates import BadTemplate, Template
from swarmlet.stack.compose.commands import split_as_compose
from swarmlet.stack.compose.facts import Rewriting
from swarmlet.stack.compose.nodes import (
    map_entries,
    node_at,
    node_of,
    with_key,
    with_label,
    without_keys,
)
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import pairs_to_mapping
from swarmlet.stack.reader import FieldReader
from swarmlet.stack.spec_parts import split_command


def translate_keys(root: YamlNode, rewriting: Rewriting) -> YamlNode:
    def translated(name: str, service: YamlNode) -> YamlNode:
        reader = rewriting.reader(name, service)
        if (rewriting.facts.pull or node_at(service, "pull_policy").text) == NEVER:
            service = with_label(service, ("deploy", "labels"), PULL.name, NEVER)
        service = without_keys(service, *HARMLESS)
        service = _without_mount_hints(service)
        service = _without_default_security(service)
        service = _with_cpu_limit(service, reader)
        service = _with_host_namespaces(service, reader)
        service = _with_commands(service, reader)
        service = _with_literal_variables(service)
        service = _with_gpu_capabilities(service)
        service = _with_restart_condition(service)
        return _with_engine_socket(service)

    return map_entries(root, "services", translated)


# --- keys without effect ------------------------------------------------------------------------

#: Keys on which no program's work depends. They are dropped without a word.
HARMLESS: Final = (
    # They instruct Compose's own command.
    *("attach", "develop", "pull_policy", "pull_refresh_after"),
    # They rank the containers of one machine. As a reservation, the last would keep tasks waiting.
    *("cpu_shares", "cgroup_parent", "oom_kill_disable", "mem_reservation"),
    # They are for Windows, or for the container runtime.
    *("cpu_count", "cpu_percent", "annotations"),
)

_SELINUX_OPTIONS: Final = ("z", "Z")
#: Docker applies no SELinux labels by default. Kept, the last would need ``--allow-privileged``.
_DEFAULT_SECURITY: Final = re.compile(
    "no-new-privileges[:=]false|seccomp[:=]builtin|label[:=]disable"
)


def _without_mount_hints(service: YamlNode) -> YamlNode:
    mounts = node_at(service, "volumes").items
    return with_key(service, ["volumes"], list(map(_plain_mount, mounts))) if mounts else service


def _plain_mount(mount: YamlNode) -> YamlNode:
    if mount.fields:
        for section, key in (("bind", "selinux"), ("volume", "labels")):
            if section in mount.fields:
                mount = with_key(mount, [section], without_keys(mount.fields[section], key))
        return without_keys(mount, "consistency")
    if mount.text.count(":") != 2:
        return mount
    paths, _, options = mount.text.rpartition(":")
    kept = ",".join(option for option in options.split(",") if option not in _SELINUX_OPTIONS)
    return node_of(f"{paths}:{kept}" if kept else paths, mount.mark)


def _without_default_security(service: YamlNode) -> YamlNode:
    options = node_at(service, "security_opt").items
    kept = [option for option in options if not _DEFAULT_SECURITY.fullmatch(option.text)]
    return with_key(service, ["security_opt"], kept) if options else service


# --- limits -------------------------------------------------------------------------------------

#: The engine's ``cpu_period``, in microseconds.
_PERIOD: Final = 100_000
_CPU_RANGE: Final = re.compile("([0-9]{1,4})(?:-([0-9]{1,4}))?")


def _with_cpu_limit(service: YamlNode, reader: FieldReader) -> YamlNode:
    """Turn a quota or a set of processors into ``cpus``: their numbers differ from node to node."""
    limits: list[float] = []
    if (quota := reader.read("cpu_quota", int) or 0) > 0:
        limits.append(round(quota / (reader.read("cpu_period", int) or _PERIOD), 3))
    if count := reader.read("cpuset", _count_processors):
        limits.append(count)
    in_deploy = node_at(service, "deploy", "resources", "limits", "cpus")
    if limits and "cpus" not in reader and in_deploy.blank:
        service = with_key(service, ["cpus"], str(min(limits)))
    return without_keys(service, "cpu_quota", "cpu_period", "cpuset")


def _count_processors(text: str) -> int:
    numbers = set[int]()
    for part in text.split(","):
        if (match := _CPU_RANGE.fullmatch(part.strip())) is None:
            raise ValueError("numbers of processors such as 0-3 or 0,1 are wanted")
        numbers.update(range(int(match[1]), int(match[2] or match[1]) + 1))
    return len(numbers)


# --- access to the host -------------------------------------------------------------------------

#: Keys that choose a namespace, each with the values that give a container one of its own.
_NAMESPACES: Final = {
    "pid": ("private",),
    "ipc": ("private", "shareable", "none"),
    "uts": ("private",),
    "cgroup": ("private",),
}

#: What the engine gives every container with a GPU.
_GPU_DEFAULTS: Final = ("gpu", "nvidia", "compute", "utility")
_GPU_VARIABLE: Final = "NVIDIA_DRIVER_CAPABILITIES"

_SOCKET: Final = "/var/run/docker.sock"


def _with_host_namespaces(service: YamlNode, reader: FieldReader) -> YamlNode:
    shared = []
    for key, private in _NAMESPACES.items():
        mode = reader.text(key)
        if mode == "host":
            shared.append(key)
        elif mode and mode not in private:
            reader.refuse(
                key,
                "services cannot share this namespace; run both programs in one container, or "
                f"give both {key}: host and one node",
            )
    # An engine that maps no users, as by default, runs every container in this way.
    if reader.text("userns_mode") not in ("host", None):
        reader.refuse("userns_mode", "each node's engine decides it; remove it, and set user:")
    service = without_keys(service, *_NAMESPACES, "userns_mode")
    if not shared:
        return service
    return with_label(service, ["labels"], host_access.NAMESPACES.name, ",".join(shared))


def _with_gpu_capabilities(service: YamlNode) -> YamlNode:
    """Move GPU capabilities such as ``video`` into the variable from which the driver reads them.

    Under Compose, the engine sets that variable.
    """
    wanted: list[str] = []
    for path in (["gpus"], ["deploy", "resources", "reservations", "devices"]):
        requests = []
        for request in node_at(service, *path).items:
            names = [name.text for name in node_at(request, "capabilities").items]
            plain = without_keys(request, "options")  # NVIDIA's driver reads none
            if "gpu" in names and not set(names).issubset(_GPU_DEFAULTS):
                wanted += (name for name in names if name not in ("gpu", "nvidia"))
                plain = with_key(plain, ["capabilities"], ["gpu"])
            requests.append(plain)
        if requests:
            service = with_key(service, path, requests)
    if not wanted:
        return service
    return with_label(service, ["environment"], _GPU_VARIABLE, ",".join(dict.fromkeys(wanted)))


def _with_engine_socket(service: YamlNode) -> YamlNode:
    wish = node_at(service, "use_api_socket")
    if wish.value:
        socket = node_of(f"{_SOCKET}:{_SOCKET}", wish.mark)
        service = with_key(service, ["volumes"], [*node_at(service, "volumes").items, socket])
    return without_keys(service, "use_api_socket")


# --- the process --------------------------------------------------------------------------------

#: Compose takes the words of ``restart`` for a condition too.
_CONDITIONS: Final = {"no": "none", "always": "any", "unless-stopped": "any"}


def _with_commands(service: YamlNode, reader: FieldReader) -> YamlNode:
    for key in ("entrypoint", "command"):
        words = reader.read(key, split_as_compose)
        if words and not _splits_into(service.fields[key].text, words):
            service = with_key(service, [key], words)
    if node_at(service, "entrypoint").value not in ("", []):
        return service
    if not node_at(service, "command").value:
        reader.refuse(
            "entrypoint", "without its entry point, the image's command is lost too; add command:"
        )
    return with_key(service, ["entrypoint"], [""])


def _splits_into(text: str, words: list[str]) -> bool:
    """Whether an ordinary stack reads a command as these words, so that it can stay as it is."""
    try:
        return split_command(text) == words
    except ValueError:
        return False


def _with_literal_variables(service: YamlNode) -> YamlNode:
    """Protect an application's own templates, which a cluster would try to fill in."""
    variables = pairs_to_mapping(node_at(service, "environment"))
    for name, value in variables.fields.items():
        if is_template(value.text) and not _is_cluster_template(value.text):
            literal = value.text.replace("{{", '{{"{{"}}')
            service = with_label(service, ["environment"], name, literal)
    return service


def _is_cluster_template(text: str) -> bool:
    try:
        Template(text)
    except BadTemplate:
        return False
    return True


def _with_restart_condition(service: YamlNode) -> YamlNode:
    path = ("deploy", "restart_policy", "condition")
    condition = _CONDITIONS.get(node_at(service, *path).text)
    return with_key(service, path, condition) if condition else service


def join_domain_names(root: YamlNode, _rewriting: Rewriting) -> YamlNode:
    """Append each service's ``domainname`` to its ``hostname``.

    Mail servers ask for the full name of their host, and a task has no separate domain name.
    """

    def joined(_name: str, service: YamlNode) -> YamlNode:
        host = node_at(service, "hostname")
        domain = node_at(service, "domainname")
        if not host.blank and not domain.blank and "." not in host.text:
            service = with_key(service, ["hostname"], f"{host.text}.{domain.text}")
        return without_keys(service, "domainname")

    return map_entries(root, "services", joined)
