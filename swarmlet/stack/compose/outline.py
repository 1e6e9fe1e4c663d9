"""What the commands of a Compose project must know of its services, before any check. Pure.

``stop`` and ``down`` must work with a file that could not be deployed, so nothing here is an error.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from swarmlet.model.dependencies import reachable
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.load import YamlNode
from swarmlet.stack.merge import names_to_mapping
from swarmlet.stack.project import EVERY, string_list


class ServiceOutline(NamedTuple):
    """What the Compose commands need to know of one service.

    ``restarts_with`` are those of its ``needs`` that it names with ``restart: true``.
    """

    profiles: frozenset[str] = frozenset()
    needs: frozenset[str] = frozenset()
    restarts_with: frozenset[str] = frozenset()
    pull_policy: str = ""
    has_build: bool = False
    is_attached: bool = True


#: The services of all profiles, by their short names in the stack.
Outline = Mapping[str, ServiceOutline]


def outline_of(root: YamlNode, stack: str) -> Outline:
    services = node_at(root, "services").fields
    return {
        fit_service_name(stack, name): _service(node, services, stack)
        for name, node in services.items()
    }


def _service(node: YamlNode, declared: Collection[str], stack: str) -> ServiceOutline:
    depends_on = names_to_mapping(node_at(node, "depends_on")).fields
    needs = set(depends_on)
    for key in ("links", "volumes_from"):
        needs.update(text.partition(":")[0] for text in string_list(node.fields.get(key)))
    for key in ("network_mode", "ipc", "pid"):
        needs.add(node_at(node, key).text.partition("service:")[2])
    restarting = (
        name for name, how in depends_on.items() if node_at(how, "restart").text == "true"
    )
    return ServiceOutline(
        profiles=frozenset(string_list(node.fields.get("profiles"))),
        needs=frozenset(fit_service_name(stack, name) for name in needs.intersection(declared)),
        restarts_with=frozenset(fit_service_name(stack, name) for name in restarting),
        pull_policy=node_at(node, "pull_policy").text,
        has_build="build" in node.fields,
        is_attached=node_at(node, "attach").text != "false",
    )


def profiles_of(outline: Outline, names: Iterable[str]) -> set[str]:
    return {profile for name in names if name in outline for profile in outline[name].profiles}


def enabled_services(outline: Outline, profiles: Collection[str]) -> list[str]:
    return [
        name
        for name, service in outline.items()
        if not service.profiles or EVERY in profiles or not service.profiles.isdisjoint(profiles)
    ]


def with_dependencies(outline: Outline, names: Iterable[str]) -> list[str]:
    return _closure({name: service.needs for name, service in outline.items()}, names)


def with_dependents(outline: Outline, names: Iterable[str], *, restarting: bool) -> list[str]:
    """The named services and all that depend on them.

    With ``restarting``, only dependencies with ``restart: true`` count.
    """
    dependents: dict[str, set[str]] = {name: set() for name in outline}
    for name, service in outline.items():
        for other in service.needs:
            if not restarting or other in service.restarts_with:
                dependents[other].add(name)
    return _closure(dependents, names)


def _closure(edges: Mapping[str, Collection[str]], names: Iterable[str]) -> list[str]:
    """The given names and all that ``edges`` lead to from them, in the order of the file."""
    reached = set(reachable(names, lambda name: edges.get(name, ())))
    return [name for name in edges if name in reached]
