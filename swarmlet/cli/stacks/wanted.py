"""What a command wants of a stack, ready to be sent; and the preview of the plan for it."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import asdict, replace

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import retry_on_conflict
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.turn import patient_client
from swarmlet.cli.stacks.uploads import send_excess
from swarmlet.client.typed import ask
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.wanted_stacks import (
    PREVIEW_STACK,
    DeployRequest,
    PlanPreview,
    PreviewRequest,
    StackPlan,
    WantedStack,
)
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.origins import Origin
from swarmlet.model.quantities import NANOS


class PreparedStack(NamedTuple):
    """A deployment whose images, networks and files are in the cluster. Names are in full."""

    wanted: WantedStack
    #: What the files ask of each service, and what it gets with its treatment.
    asked: dict[str, DesiredService]
    desired: dict[str, DesiredService]
    #: The stack's services as the command has read them.
    existing: Mapping[str, EditableService]
    origin: Origin | None = None
    service_origins: Mapping[str, Origin] = {}

    def request(self, options: DeployOptions) -> DeployRequest:
        return DeployRequest(
            **asdict(self.wanted),
            # Its images, checks and notes rest on these versions.
            seen={name: each.details.version.index for name, each in self.existing.items()},
            goal=options.goal,
            timeout=int((options.timeout or 0) * NANOS),
            is_default_timeout=options.is_default_timeout,
            replaces=options.replaces,
            origin=self.origin,
            service_origins=dict(self.service_origins),
            is_always_recorded=not options.is_brief,
        )


def preview(
    app: App,
    stack: str,
    wanted: WantedStack,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
    new_networks: Sequence[NetworkSpec] = (),
) -> PlanPreview:
    """The plan that a deployment would get. Raises SwarmletError if it would be refused."""
    if options.manager_plans:
        request = PreviewRequest(**asdict(wanted), new_networks=tuple(new_networks))

        def send() -> PlanPreview:
            return ask(app.client, PREVIEW_STACK, send_excess(app, stack, request), name=stack)

        with patient_client(app):
            return retry_on_conflict(send)  # the manager may have lost a part
    from swarmlet.cli.stacks import older_planning  # noqa: PLC0415 - few deployments need it

    planned = older_planning.plan_here(app, stack, wanted, existing)
    return PlanPreview(**asdict(replace(planned.report, steps=planned.with_differences())))


def describe_migrations(plan: StackPlan) -> Iterator[str]:
    """A line for each service that waits for a changed job: whether it stops for that."""
    for step in plan.steps:
        name = step.service
        jobs = ", ".join(step.migrations)
        if step.reason_to_serve:
            reason = step.reason_to_serve
            yield f"service {name}  serves with its old version during {jobs}: it has {reason}"
        elif jobs:
            yield f"service {name}  stops before {jobs}, and starts after it"
