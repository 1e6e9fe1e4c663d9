"""Finds signs that a file which is read as an ordinary stack works only as a Compose file."""

import re
from collections.abc import Iterator
from pathlib import PurePath
from typing import Final

from swarmlet.model.serving import is_optional
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.project import Project

#: Keys that Swarm ignores or refuses, so that its files seldom have them.
_OF_COMPOSE: Final = frozenset({"container_name", "links", "restart", "volumes_from"})
#: Keys of ``deploy`` that Compose ignores.
_OF_CLUSTERS: Final = frozenset({"labels", "mode", "placement", "update_config", "x-swarmlet"})

_DEFAULT_NAMES: Final = re.compile(r"(docker-)?compose\.ya?ml")


def looks_like_compose(project: Project) -> bool:
    """Whether a stack's files seem to be written for Compose, and not for a cluster."""
    services = node_at(project.root, "services").fields.values()
    if any(node_at(service, "deploy").fields.keys() & _OF_CLUSTERS for service in services):
        return False
    if project.path_warnings or any(service.fields.keys() & _OF_COMPOSE for service in services):
        return True
    if any("deploy" in service.fields for service in services):
        return False
    names = {PurePath(service.mark.source.name).name for service in services}
    return any(map(_DEFAULT_NAMES.fullmatch, names))


# --- health checks that ask their own service ---------------------------------------------------

#: A check with a second way to succeed, or one that chooses the address for a name.
_MAY_PASS: Final = re.compile(
    r"\|\|(?!\s*(exit [1-9]|false))|[;!]|localhost|127\.0\.0\.|--resolve|--connect-to"
)


def name_in_own_check(spec: ServiceSpec) -> str:
    """The service's own name, if its health check connects to that name; else "".

    The name leads only to healthy tasks, so the first task could never pass such a check.
    """
    container = spec.task_template.container
    test = " ".join(container.healthcheck.test) if container.healthcheck else ""
    has_own_address = spec.endpoint_spec is not None and spec.endpoint_spec.mode == "dnsrr"
    if _MAY_PASS.search(test) or has_own_address or is_optional(spec.template):
        return ""
    if "{{" in container.hostname:
        return ""  # it may become the service's name
    in_hosts_file = {container.hostname, container.hostname.partition(".")[0]}
    in_hosts_file.update(name for line in container.hosts for name in line.split())
    for name in _names_of(spec):
        as_host = rf"(://|\s-h\s?|\s--host[=\s]|/dev/tcp/){re.escape(name)}(?![\w.-]|[^\s/]*@)"
        if name not in in_hosts_file and re.search(as_host, test):
            return name
    return ""


def _names_of(spec: ServiceSpec) -> Iterator[str]:
    """Yield the DNS names that only this service has. Its further aliases may be shared."""
    yield spec.name
    for network in spec.effective_networks:
        yield from network.aliases[-1:]
