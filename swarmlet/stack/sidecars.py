"""``network_mode: service:NAME``: its labels, its checks, and the order in which groups deploy."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from swarmlet.model import sidecars
from swarmlet.model.dependencies import Dependency, DependencyCondition, reachable
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.stack.extensions import label_locations
from swarmlet.stack.reader import FieldReader

Dependencies = Mapping[str, Sequence[Dependency]]

_PREFIX: Final = "service:"
_STARTS: Final = {
    DependencyCondition.STARTED.value: sidecars.STARTED,
    DependencyCondition.HEALTHY.value: sidecars.HEALTHY,
}


def sidecar_labels(service: FieldReader, namespace: str) -> dict[str, str]:
    """The labels that ``network_mode`` stands for. Reports a mode that has no effect."""
    mode = service.text("network_mode") or ""
    if mode.startswith("container:"):
        service.refuse(
            "network_mode",
            f"its traffic would not go through {mode.removeprefix('container:')}, but out; "
            "write service:NAME, with the name of a service of this stack",
        )
        return {}
    if mode == "none":
        return {}
    if not mode.startswith(_PREFIX):
        service.ignore(
            "network_mode",
            "only service:NAME and none have one. networks: says which a service joins; an "
            "external one called host is the node's own",
        )
        return {}
    name = mode.removeprefix(_PREFIX)
    labels = {sidecars.OF.name: f"{namespace}_{name}"}
    condition = service.child("depends_on").child(name).text("condition") or ""
    if condition in _STARTS:
        labels[sidecars.START.name] = _STARTS[condition]
    return labels


def check_groups(services: FieldReader, specs: Sequence[Json]) -> None:
    """Report each sidecar whose main service is missing or is a sidecar, at its line."""
    by_name = {spec["Name"]: spec for spec in specs}
    for name, spec in zip(services.fields, specs, strict=True):
        main = sidecars.main_name_in(spec["Labels"])
        if not main:
            continue
        reader, prefix = services.child(name), f"{spec['Labels'][STACK_LABEL]}_"
        short = main.removeprefix(prefix)
        if main not in by_name:
            hint = services.findings.hint(short, services.fields)
            _refuse(reader, f"there is no service {short}, or its profile is off{hint}")
        elif root := sidecars.main_name_in(by_name[main]["Labels"]):
            _refuse(reader, _chain_reason(name, short, root.removeprefix(prefix)))
        elif _has_own_replicas(reader, spec, by_name[main]):
            reason = f"a sidecar has one task beside each task of {short}"
            reader.child("deploy").ignore("replicas", reason)
            reader.ignore("scale", reason)
        if "Replicated" in spec["Mode"]:
            spec["Mode"] = {"Replicated": {}}


def _chain_reason(name: str, main: str, root: str) -> str:
    if main == name:
        return "a service cannot be its own sidecar"
    if root == name:
        return f"{name} and {main} name each other; one of them must have the network"
    return f"{main} is a sidecar of {root} itself; name {root} instead"


def _has_own_replicas(reader: FieldReader, spec: Json, main: Json) -> bool:
    is_written = "replicas" in reader.child("deploy") or "scale" in reader
    return is_written and spec["Mode"] != main["Mode"]


def _refuse(service: FieldReader, reason: str) -> None:
    location = label_locations(service).get(sidecars.OF.name)
    if location is None:
        service.refuse("network_mode", reason)
    else:
        service.findings.report(*location, reason)


def with_groups(after: Dependencies, specs: Sequence[Json]) -> dict[str, tuple[Dependency, ...]]:
    """Rewrite dependencies so that a service and its sidecars deploy in the same stage.

    Members do not wait for each other here: their node starts them in order. A sidecar that waits
    for a service which waits for the group comes later instead, and is added to the running group.
    """
    mains = {spec["Name"]: sidecars.main_name_in(spec["Labels"]) for spec in specs}
    mains = {name: main for name, main in mains.items() if main in mains and not mains[main]}
    graph = {
        name: [d for d in waits if mains.get(d.service, d.service) != mains.get(name, name)]
        for name, waits in after.items()
    }
    joined: dict[str, str] = {}
    for name, main in mains.items():
        own = graph.pop(name, [])
        if _reaches(graph, own, main, mains):
            graph[name] = [*own, Dependency(main)]
        else:
            graph[main], joined[name] = [*graph.get(main, ()), *own], main
    graph |= {name: graph.get(main, []) for name, main in joined.items()}
    return {name: tuple(dict.fromkeys(waits)) for name, waits in graph.items() if waits}


def _reaches(
    graph: Dependencies, waits: Sequence[Dependency], main: str, mains: Mapping[str, str]
) -> bool:
    """Whether any of these dependencies waits, directly or not, for a member of a group."""

    def awaited_by(name: str) -> Iterator[str]:
        yield from (dependency.service for dependency in graph.get(name, ()))
        if name in mains:
            yield mains[name]  # a sidecar starts only with its main service

    return main in reachable((dependency.service for dependency in waits), awaited_by)
