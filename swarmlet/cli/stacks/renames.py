"""Finds services that were renamed in a stack file, and so must not run beside their old selves."""

from collections.abc import Mapping

from swarmlet.cli.errors import InvalidSpec
from swarmlet.model.autoscaling import is_switched_off
from swarmlet.model.specs import ServiceSpec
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
        old_image = old.task_template.container.image
        may_run = not is_switched_off(old)
        for name, new in desired.items():
            if name in current and not _joins(old, current[name], new):
                continue
            new_image = new.task_template.container.image
            volume = rivals.volume_of_both(old, new)
            if volume and prune:
                former.add(old.name)
            elif volume and may_run and rivals.is_same_software(old_image, new_image):
                raise InvalidSpec(
                    f"{new.name} would write to volume {volume} beside {old.name}, "
                    "which is not in the file, but still runs",
                    why="nothing was deployed",
                    advice=f"if you have renamed it, deploy with --prune; "
                    f"if both shall run, put {old.name} back into the file",
                )
    return former


def _joins(writer: ServiceSpec, before: ServiceSpec, after: ServiceSpec) -> bool:
    """Whether a service's update makes it write to the volume of ``writer``."""
    return rivals.write_together(writer, after) and not rivals.write_together(writer, before)
