"""Checks a deployer's permissions for a whole stack before anything is built, pushed or created."""

import copy
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import ask_first, is_limited
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.stacks import config, secrets
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.client.typed import decode
from swarmlet.errors import NotAllowed
from swarmlet.model.api.grants import CHECK_STACK, DeniedSetting
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line


def check_stack(app: App, loaded: LoadedStack, name: str, *, prune: bool) -> dict[str, ServiceSpec]:
    """Return each spec as it would be stored, with only its changed labels. Raises NotAllowed."""
    if not is_limited(app):
        return {}
    stack = loaded.stack
    files = config.desired_files(stack.files, loaded.data)
    references = {(file.kind, file.stack_key): file.reference("") for file in files}
    specs = secrets.with_file_references(stack.services, references)
    deployed = list_stack_services(app, name) if prune else []
    names = [decode(spec, ServiceSpec).name for spec in specs]
    body: dict[str, list[Json]] = {
        "Services": specs,
        "Networks": [network.body for network in stack.networks if network.body],
        "Images": [tag for image, build in loaded.builds.items() for tag in (image, *build.tags)],
        "Obsolete": sorted({service.spec.name for service in deployed} - set(names)),
    }
    for file in files:
        if file.body:
            body.setdefault(f"{file.kind.noun.title()}s", []).append(file.body | {"Data": ""})
    if (reply := ask_first(app, CHECK_STACK.target(name=name), body)) is None:
        return {}
    check = decode(reply, CHECK_STACK.reply)
    _raise_denials(app, name, check.denials, check.denial_count)
    for warning in check.warnings:
        app.warn(warning)
    if check.limits:
        app.note(check.limits)
    confined = zip(names, specs, check.services, strict=False)  # an admin gets no services
    return {service: _without_sent_labels(stored, sent) for service, sent, stored in confined}


def _without_sent_labels(stored: Json, sent: Json) -> ServiceSpec:
    spec = decode(stored, ServiceSpec)
    return replace(spec, labels=dict(spec.labels.items() - sent["Labels"].items()))


def _raise_denials(app: App, stack: str, denials: Sequence[DeniedSetting], count: int) -> None:
    """Print each denial with its remedy, then raise NotAllowed if there are any."""
    for denial in denials:
        console.echo(one_line(app.concealed(f"{denial.path}: {denial.reason}")), err=True)
        console.echo(f"  {one_line(app.concealed(denial.remedy))}", err=True)
    if count:
        first = f"the first {len(denials)}" if count > len(denials) else "them"
        raise NotAllowed(
            f"stack {stack} has {count_of(count, 'setting')} that a deployer may not use, "
            "nothing was deployed",
            advice=f"the lines above name {first}",
        )


def with_confined_fields(specs: Sequence[Json], stored: Mapping[str, ServiceSpec]) -> list[Json]:
    """Add the restrictions that an older manager stores, so that unchanged specs compare equal."""
    if not stored:
        return list(specs)
    confined = copy.deepcopy(list(specs))
    for spec in confined:
        spec["Labels"] |= stored[spec["Name"]].labels
        own = spec["TaskTemplate"]
        judged = stored[spec["Name"]].task_template
        if constraints := judged.effective_placement.constraints:
            own.setdefault("Placement", {})["Constraints"] = list(constraints)
        for network, other in zip(own.get("Networks", ()), judged.networks, strict=True):
            network["Aliases"] = list(other.aliases)
    return confined
