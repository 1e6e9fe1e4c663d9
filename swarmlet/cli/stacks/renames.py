"""Finds services that were renamed in a stack file, and so must not run beside their old selves."""

from collections.abc import Mapping

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.autoscaling import is_switched_off
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stacks import write_together
from swarmlet.model.volumes import rivals


def former_writers(
    desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec], *, prune: bool
) -> set[str]:
    """The services that must be removed before another begins to write to their volume.

    The specs are those of the file and of the stack's services, by name. Raises InvalidSpec if the
    same program would stay on the volume: two databases on the same files destroy them.
    """
    old_specs = [spec for name, spec in current.items() if name not in desired]
    former = set()
    for old in old_specs:
        for name, new in desired.items():
            if name in current and not _joins(old, current[name], new):
                continue
            volume = rivals.volume_of_both(old, new)
            if volume and prune:
                former.add(old.name)
            elif volume and _is_rival(old, new, is_created=name not in current):
                raise InvalidSpec(
                    f"{new.name} would write to volume {volume} beside {old.name}, "
                    "which is not in the file, but still runs",
                    why="nothing was deployed",
                    advice=f"if you have renamed it, deploy with --prune; "
                    f"if both shall run, put {old.name} back into the file",
                )
    return former


def _is_rival(old: ServiceSpec, new: ServiceSpec, *, is_created: bool) -> bool:
    """Whether a service that has left the file may run the same program as one in the file."""
    one, other = old.task_template.container, new.task_template.container
    if is_created and old.replicas:  # a rename, which may change the command too
        return rivals.is_same_software(one.image, other.image)
    # An application may share a volume with its former worker, which has the same image.
    return not is_switched_off(old) and rivals.is_same_program(one, other)


def _joins(writer: ServiceSpec, before: ServiceSpec, after: ServiceSpec) -> bool:
    """Whether a service's update makes it write to the volume of ``writer``."""
    return write_together(writer, after) and not write_together(writer, before)
