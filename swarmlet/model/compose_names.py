"""The name that Docker Compose would give the container of a stack's replica."""

from typing import Final

from swarmlet.model.specs import ServiceSpec, stack_of

#: Label of a service: its ``container_name``.
#: It does not begin with ``swarmlet.``, because older managers warn of unknown labels that do.
CONTAINER_NAME_LABEL: Final = "compose.container-name"


def container_name(spec: ServiceSpec, number: int) -> str:
    """A replica's name under Compose: ``shop-web-1``, or the file's ``container_name``.

    Only the first replica gets the latter.
    """
    chosen = spec.labels.get(CONTAINER_NAME_LABEL)
    if chosen and number == 1:
        return chosen
    project = stack_of(spec)
    return f"{project}-{spec.name.removeprefix(f'{project}_')}-{number}"
