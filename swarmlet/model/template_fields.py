"""Finds the templates in a task's spec, without the code that parses them."""

from collections.abc import Iterator

from swarmlet.model.specs import ContainerSpec


def is_template(text: str) -> bool:
    return "{{" in text


def has_templates(container: ContainerSpec) -> bool:
    return any(is_template(text) for _, text in template_texts(container))


def template_texts(container: ContainerSpec) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each field that may contain a template."""
    yield "Hostname", container.hostname
    for i, entry in enumerate(container.env):
        if is_template(entry):  # there may be tens of thousands
            yield f"Env[{i}]", entry.partition("=")[2]
    for i, mount in enumerate(container.mounts):
        path = f"Mounts[{i}]"
        yield f"{path}.Source", mount.source
        yield f"{path}.Target", mount.target
        if (volume := mount.volume_options) is not None:
            for name, text in volume.labels.items():
                yield f"{path}.VolumeOptions.Labels.{name}", text
            for name, text in (
                volume.driver_config.options if volume.driver_config else {}
            ).items():
                yield f"{path}.VolumeOptions.DriverConfig.Options.{name}", text
