"""Converts a stack to Docker's specs, and reports all of its problems at once."""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from functools import partial
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec

from swarmlet.model import service_labels
from swarmlet.model.dependencies import Dependency
from swarmlet.model.json_types import Json
from swarmlet.model.naming import PATH_MEMORY
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.notices import NoticeCause
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.validate.network import network_problems
from swarmlet.model.validate.specs import restart_limit_warning, service_problems
from swarmlet.model.volumes import default_policy
from swarmlet.model.volumes.labels import missing_place, order_warnings
from swarmlet.stack import schema, values
from swarmlet.stack.container import ContainerConverter
from swarmlet.stack.dependencies import dependencies, to_complete
from swarmlet.stack.extensions import ATOMIC, EXTENSION_KEY, label_locations
from swarmlet.stack.https import StackRoutes, with_stack_logins, with_stack_secrets
from swarmlet.stack.labels import warn_of_ignored_labels
from swarmlet.stack.load import MAX_NODES, YamlNode
from swarmlet.stack.problems import Diagnostic, Diagnostics, StackError, sort_diagnostics
from swarmlet.stack.project import Project
from swarmlet.stack.reader import FieldReader
from swarmlet.stack.references import CONFIG, SECRET
from swarmlet.stack.resources import (
    FileObjectConverter,
    MountConverter,
    NetworkConverter,
    StackFileObject,
    StackNetwork,
)
from swarmlet.stack.service import ServiceConverter
from swarmlet.stack.sidecars import check_groups, with_groups
from swarmlet.stack.spec_parts import count_ports

# --- plan ---------------------------------------------------------------------------------------

_KINDS: Final = (SECRET, CONFIG)


class Stack(NamedTuple):
    """A converted stack: its service specs in file order, networks, secrets and configs.

    ``after`` maps a service's name to its dependencies. ``warnings`` are about settings with no
    effect or an unexpected one. ``atomic``: one failed service rolls back the whole deployment.
    ``labels_before_ipv6`` has, by service name, the labels to use instead if the cluster is too old
    to publish ports at an IPv6 address.
    """

    services: list[Json]
    networks: list[StackNetwork]
    files: list[StackFileObject]
    after: dict[str, tuple[Dependency, ...]]
    warnings: Sequence[Diagnostic] = ()
    atomic: bool = False
    labels_before_ipv6: Mapping[str, dict[str, str]] = {}


def convert_stack(root: YamlNode, namespace: str, findings: Diagnostics) -> Stack:
    """Convert a stack's tree to specs. Invalid parts are reported and omitted."""
    top = FieldReader(root, "", findings)
    networks, mounts = NetworkConverter(top, namespace), MountConverter(top, namespace)
    files = {kind: FileObjectConverter(top, namespace, kind) for kind in _KINDS}
    section = top.child("services")
    after = dependencies(section, namespace)
    completed = to_complete(after)
    specs, labels_before_ipv6 = [], {}
    for name in section.fields:
        full_name = partial(values.name_in_stack, namespace, name)
        section.attempt(section.mark(name), section.path_of(name), full_name)
        reader = section.child(name)
        container = ContainerConverter(reader, namespace, files, mounts)
        service = ServiceConverter(reader, name, namespace, networks, container)
        specs.append(service.spec(completes=f"{namespace}_{name}" in completed))
        labels = with_stack_logins(specs[-1]["Labels"], namespace, section.fields)
        specs[-1]["Labels"] = with_stack_secrets(labels, files[SECRET])
        if service.labels_before_ipv6:
            labels_before_ipv6[specs[-1]["Name"]] = service.labels_before_ipv6
    check_groups(section, specs)
    if PATH_MEMORY in top.declared(CONFIG.nouns):
        files[CONFIG].use(PATH_MEMORY)  # no service mounts it
    return Stack(
        services=specs,
        networks=list(networks.used.values()),
        files=[file for kind in _KINDS for file in files[kind].used.values()],
        after=with_groups(after, specs),
        atomic=bool(top.child(EXTENSION_KEY).flag(ATOMIC)),
        labels_before_ipv6=labels_before_ipv6,
    )


# --- validation ---------------------------------------------------------------------------------
# Collects the errors of the schema, of the conversion and of the cluster's own validators.

#: Maps a part of a problem's API path to the key of the stack file that it comes from.
_KEYS: Final = {
    "ContainerSpec.Image": "image",
    "ContainerSpec.Healthcheck": "healthcheck",
    "ContainerSpec.Mounts": "volumes",
    "ContainerSpec.StopSignal": "stop_signal",
    "ContainerSpec.Dir": "working_dir",
    "ContainerSpec.Hosts": "extra_hosts",
    "ContainerSpec.Hostname": "hostname",
    "DNSConfig.Nameservers": "dns",
    "DNSConfig.Search": "dns_search",
    "DNSConfig.Options": "dns_opt",
    "ContainerSpec.Isolation": "isolation",
    "ContainerSpec.Secrets": "secrets",
    "ContainerSpec.Configs": "configs",
    "EndpointSpec.Ports": "ports",
    "TaskTemplate.Networks": "networks",
}


def validate_stack(
    project: Project,
    namespace: str,
    data_problems: Callable[[Stack], Iterable[Diagnostic]] = lambda _: (),
    only: Container[str] | None = None,
) -> Stack:
    """Validate a stack and convert it to specs. Raises StackError with all its problems.

    ``data_problems`` checks the data of secrets and configs, wherever that is stored. If ``only``
    some services are to run, the others may have the same ports.
    """
    root, findings = project.root, project.findings
    schema.validate_schema(root, findings)
    _limit_ports(root, findings)
    stack = convert_stack(root, namespace, findings)
    _validate_services(root, stack, namespace, findings, only)
    _validate_networks(root, stack, namespace, findings)
    findings.problems.extend(data_problems(stack))
    if findings.problems:
        raise StackError(findings.problems_with_warnings)
    warn_of_ignored_labels(FieldReader(root, "", findings))
    return stack._replace(warnings=sort_diagnostics(findings.warnings))


def volume_warnings(root: YamlNode, stack: Stack, namespace: str) -> Sequence[Diagnostic]:
    """Warn of the volumes in a valid stack file that the cluster may fail to protect."""
    findings = Diagnostics()
    services = FieldReader(root, "", findings).child("services")
    specs = {
        spec["Name"]: msgspec.convert(_with_placeholder_ids(spec), ServiceSpec)
        for spec in stack.services
    }
    said = set()
    for name in services.fields:
        spec = specs[f"{namespace}_{name}"]
        others = [other for other in specs.values() if other is not spec]
        for text in default_policy.warnings(spec, others):
            if text not in said:  # both services that share a volume have the same warning
                services.child(name).warn("volumes", text)
            said.add(text)
        if reason := missing_place(spec):
            services.warn(name, f"{reason}, unless the cluster's backups are on")
    return sort_diagnostics(findings.warnings)


def _limit_ports(root: YamlNode, findings: Diagnostics) -> None:
    """Raise StackError if the port ranges of all services expand to too many ports."""
    services, count = FieldReader(root, "", findings).child("services"), 0
    for name in services.fields:
        for node, path in services.child(name).items("ports"):
            if (count := count + count_ports(node)) > MAX_NODES:
                findings.report(node.mark, path, f"more than {MAX_NODES} ports in one stack")
                raise StackError(findings.problems)


def _with_placeholder_ids(spec: Json) -> Json:
    """A spec with placeholder IDs for its secrets and configs, which are created later."""
    template = spec["TaskTemplate"]
    container = template["ContainerSpec"]
    files = {
        kind.field: [
            reference | {kind.ident: reference[kind.name]}
            for reference in container.get(kind.field) or ()
        ]
        for kind in (SECRET, CONFIG)
    }
    return spec | {"TaskTemplate": template | {"ContainerSpec": container | files}}


def _validate_services(
    root: YamlNode, stack: Stack, namespace: str, findings: Diagnostics, only: Container[str] | None
) -> None:
    """Run the cluster's validation on each service that has no errors so far."""
    services = FieldReader(root, "", findings).child("services")
    specs = {spec["Name"]: spec for spec in stack.services}
    paths = (problem.path.split(".") for problem in findings.problems)
    invalid_paths = {prefix for steps in paths for prefix in accumulate(steps, "{}.{}".format)}
    published: dict[tuple[str, int], tuple[str, str]] = {}
    routes = StackRoutes()
    for name, node in services.fields.items():
        reader = services.child(name)
        if reader.path in invalid_paths or "image" not in reader or not _is_valid(node):
            continue
        spec = specs[f"{namespace}_{name}"]
        service_spec = msgspec.convert(_with_placeholder_ids(spec), ServiceSpec)
        if warning := restart_limit_warning(service_spec):
            policy = reader.child("deploy").child("restart_policy")
            policy.warn("window", warning, NoticeCause.RESTART_LIMIT)
        locations = label_locations(reader)
        if "network_mode" in reader:
            locations[OF.name] = reader.mark("network_mode"), reader.path_of("network_mode")
        of_order = set(order_warnings(service_spec))
        for label, warning in service_labels.warnings(service_spec):
            if (label, warning) in of_order:
                _warn_of_order(reader, service_spec, label, warning)
                continue
            fallback = services.mark(name), f"{reader.path_of('labels')}.{label}"
            findings.warn(*locations.get(label, fallback), warning, NoticeCause.LABEL, (label,))
        problems = service_problems(service_spec)
        for problem in problems:
            key = next((key for part, key in _KEYS.items() if part in problem.path), "")
            if location := locations.get(problem.path.partition("Labels.")[2]):
                findings.report(*location, problem.message)
            elif key in reader:
                reader.refuse(key, problem.message)
            else:
                findings.report(services.mark(name), reader.path, str(problem))
        if only is None or name in only:
            _publish(name, spec, reader, published)
        if not problems:
            _route(name, service_spec, reader, routes)


def _warn_of_order(service: FieldReader, spec: ServiceSpec, label: str, text: str) -> None:
    """Warn at the order of updates, since the file of a Compose project lacks the label."""
    update = service.child("deploy").child("update_config")
    mark = update.mark("order") if "order" in update else service.mark("image")
    path = update.path_of("order")
    warning = Diagnostic(mark, path, text, NoticeCause.LABEL, (label,), service=spec.name)
    service.findings.warnings.append(warning)


def _validate_networks(root: YamlNode, stack: Stack, namespace: str, findings: Diagnostics) -> None:
    """Run the cluster's validation on the networks that the stack will create."""
    section = FieldReader(root, "", findings).child("networks")
    bodies = {network.name: network.body for network in stack.networks}
    for name, node in section.fields.items():
        reader = section.child(name)
        body = bodies.get(reader.text("name") or f"{namespace}_{name}")
        if body is None or not _is_valid(node):
            continue
        for problem in network_problems(msgspec.convert(body, NetworkSpec)):
            if "ipam" in reader and problem.path.startswith("IPAM"):
                reader.refuse("ipam", problem.message)
            else:
                findings.report(section.mark(name), reader.path, str(problem))


def _is_valid(node: YamlNode) -> bool:
    return not node.bad and all(map(_is_valid, (*node.items, *node.fields.values())))


def _route(name: str, spec: ServiceSpec, reader: FieldReader, routes: StackRoutes) -> None:
    """Record a service's routes, and report a conflict with an earlier service."""
    if reason := routes.port_problem(name, spec):
        reader.refuse("ports", reason)
    if problem := routes.route_problem(name, spec):
        label, reason = problem
        reader.findings.report(*label_locations(reader)[label], reason)


def _publish(
    name: str, spec: Json, reader: FieldReader, published: dict[tuple[str, int], tuple[str, str]]
) -> None:
    """Record a service's ports. Two services may share a port only in mode host."""
    for port in (spec.get("EndpointSpec") or {}).get("Ports") or ():
        key = port["Protocol"], port.get("PublishedPort") or 0
        other, mode = published.setdefault(key, (name, port["PublishMode"]))
        if key[1] and other != name and {mode, port["PublishMode"]} != {"host"}:
            reader.refuse(
                "ports", f"the service {other} has published port {key[1]}/{key[0]} already"
            )
