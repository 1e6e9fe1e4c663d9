"""Validates and expands the templates in a task's spec."""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from swarmlet.model.field_errors import FieldProblem, FieldProblems
from swarmlet.model.objects import slot_number
from swarmlet.model.specs import ContainerSpec, Mount, Platform
from swarmlet.model.templates import (
    LABELS,
    LOOKUPS,
    BadTemplate,
    Template,
    TemplateLookup,
    TemplateScope,
    TemplateValue,
)


class TemplateContext(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about a task that templates can use. ``slot`` and ``job`` are its assignment's."""

    service_id: str
    service_name: str
    labels: Mapping[str, str]
    node_id: str
    hostname: str
    platform: Platform
    task_id: str
    task_name: str
    slot: int
    job: bool = False

    @property
    def fields(self) -> dict[str, TemplateValue]:
        """The values by their field names in templates, such as ``.Task.Slot``."""
        return {
            ".Service.ID": self.service_id,
            ".Service.Name": self.service_name,
            LABELS: self.labels,
            ".Node.ID": self.node_id,
            ".Node.Hostname": self.hostname,
            ".Node.Platform.Architecture": self.platform.architecture,
            ".Node.Platform.OS": self.platform.os,
            ".Task.ID": self.task_id,
            ".Task.Name": self.task_name,
            ".Task.Slot": str(slot_number(self.slot, job=self.job)) if self.slot else self.node_id,
        }


def template_problems(path: str, container: ContainerSpec) -> FieldProblems:
    """Yield a problem for each template of a container spec that cannot be parsed."""
    for field, text in template_texts(container):
        if is_template(text):
            try:
                Template(text)
            except BadTemplate as exc:
                kind = field.partition("[")[0].lower()
                yield FieldProblem(f"{path}.{field}", f"expanding {kind} failed: {exc}")


def expand_spec(container: ContainerSpec, context: TemplateContext) -> ContainerSpec:
    """The spec with its templates filled in. Raises BadTemplate."""
    scope = TemplateScope(context.fields)
    return replace(
        container,
        hostname=expand_text(container.hostname, scope),
        env=tuple(_entry(entry, scope) for entry in container.env),
        mounts=tuple(_mount(mount, scope) for mount in container.mounts),
    )


def expand_text(text: str, scope: TemplateScope) -> str:
    """Render a text if it is a template, else return it unchanged. Raises BadTemplate."""
    return Template(text).render(scope) if is_template(text) else text


def render_file(
    ident: str, payloads: Mapping[str, bytes], container: ContainerSpec, context: TemplateContext
) -> bytes:
    """Render the templated secret or config with this ID. Raises BadTemplate.

    ``payloads`` has the data of the container's secrets and configs by ID.
    """

    def text_of(other: str) -> str | None:
        # Invalid UTF-8 survives the round trip.
        return payloads[other].decode(errors="surrogateescape") if other in payloads else None

    split = (entry.partition("=") for entry in reversed(container.env))
    variables = {name: value for name, _, value in split}
    secrets = {secret.file.name: secret.secret_id for secret in container.secrets if secret.file}
    configs = {config.file.name: config.config_id for config in container.configs if config.file}
    functions: dict[str, TemplateLookup] = {
        "env": lambda name: variables.get(name, ""),
        "secret": lambda target: text_of(secrets.get(target, "")),
        "config": lambda target: text_of(configs.get(target, "")),
    }
    template = Template(payloads[ident].decode(errors="surrogateescape"), LOOKUPS)
    rendered = template.render(TemplateScope(context.fields, functions))
    return rendered.encode(errors="surrogateescape")


def _entry(entry: str, scope: TemplateScope) -> str:
    name, equals, text = entry.partition("=")
    return f"{name}{equals}{expand_text(text, scope)}"


def _mount(mount: Mount, scope: TemplateScope) -> Mount:
    volume = mount.volume_options
    if volume is not None:
        driver = volume.driver_config
        volume = replace(
            volume,
            labels=_expand_all(volume.labels, scope),
            driver_config=driver and replace(driver, options=_expand_all(driver.options, scope)),
        )
    return replace(
        mount,
        source=expand_text(mount.source, scope),
        target=expand_text(mount.target, scope),
        volume_options=volume,
    )


def _expand_all(texts: Mapping[str, str], scope: TemplateScope) -> dict[str, str]:
    return {name: expand_text(text, scope) for name, text in texts.items()}


# --- template fields ------------------------------------------------------------------------------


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
