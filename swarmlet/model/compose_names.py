"""The name that Docker Compose would give the container of a stack's replica."""

from swarmlet.model.scripts import CONTAINER_NAME_LABEL
from swarmlet.model.specs import ServiceSpec, stack_of


def container_name(spec: ServiceSpec, number: int) -> str:
    """``shop-web-1``, or the name that the file has chosen. Only one replica can have that."""
    chosen = spec.labels.get(CONTAINER_NAME_LABEL)
    if chosen and number == 1:
        return chosen
    project = stack_of(spec)
    return f"{project}-{spec.name.removeprefix(f'{project}_')}-{number}"
