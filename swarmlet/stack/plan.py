"""What a stack stands for: Docker's specs of services, and what must be there before them. Pure."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from swarmlet.stack import values
from swarmlet.stack.container import ContainerConverter
from swarmlet.stack.files import FileObjectConverter, StackFileObject
from swarmlet.stack.load import YamlNode
from swarmlet.stack.mounts import MountConverter
from swarmlet.stack.networks import NetworkConverter, StackNetwork
from swarmlet.stack.problems import Diagnostic, Diagnostics
from swarmlet.stack.reading import FieldReader
from swarmlet.stack.references import CONFIG, SECRET
from swarmlet.stack.sequence import Dependency, dependencies, to_complete
from swarmlet.stack.service import ServiceConverter

Json = Any

_KINDS: Final = (SECRET, CONFIG)


class Stack(NamedTuple):
    """Specs of services, in the order of their file, and the networks and files that they use.

    ``after`` says for a service's name which others it waits for. ``warnings`` are what has no
    effect here, or another one than its writer may expect.
    """

    services: list[Json]
    networks: list[StackNetwork]
    files: list[StackFileObject]
    after: dict[str, tuple[Dependency, ...]]
    warnings: Sequence[Diagnostic] = ()


def convert_stack(root: YamlNode, namespace: str, findings: Diagnostics) -> Stack:
    """What a tree stands for. What is wrong with it is left out, and reported."""
    top = FieldReader(root, "", findings)
    networks, mounts = NetworkConverter(top, namespace), MountConverter(top, namespace)
    files = {kind: FileObjectConverter(top, namespace, kind) for kind in _KINDS}
    section = top.child("services")
    after = dependencies(section, namespace)
    completed = to_complete(after)
    specs = []
    for name in section.fields:
        full_name = partial(values.name_in_stack, namespace, name)
        section.attempt(section.mark(name), section.path_of(name), full_name)
        reader = section.child(name)
        container = ContainerConverter(reader, namespace, files, mounts)
        service = ServiceConverter(reader, name, namespace, networks, container)
        specs.append(service.spec(completes=f"{namespace}_{name}" in completed))
    return Stack(
        services=specs,
        networks=list(networks.used.values()),
        files=[file for kind in _KINDS for file in files[kind].used.values()],
        after=after,
    )
