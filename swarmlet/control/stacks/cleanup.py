"""Decides what the removal of a stack takes away after its services, and when."""

from typing import Final

from swarmlet.errors import FailedPrecondition, NotAllowed
from swarmlet.model.access.grants import VOLUME
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller
from swarmlet.model.naming import PATH_MEMORY, STACK_LABEL, VERSION_LABEL
from swarmlet.model.objects import Config, Network, Secret
from swarmlet.model.stack_plans import Cleanup, Plan
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import claims
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run

#: For so long a user's consent to the removal of volumes holds.
CONSENT: Final = 3600 * SECOND


def stopping_tasks(view: StoreView, plan: Plan) -> int:
    """How many tasks of the services that a plan has removed are left on live nodes."""
    removed = (step.service_id for step in plan.steps if view.service(step.service_id) is None)
    tasks = (task for ident in removed for task in view.tasks_of_service(ident))
    return sum(task.is_active or may_run(view, task) for task in tasks)


def is_due(view: StoreView, plan: Plan) -> bool:
    """Whether only the clean-up is left of a running plan."""
    return plan.cleanup is not None and not any(plan.pending()) and not stopping_tasks(view, plan)


def files_of(view: StoreView, stack: str, cleanup: Cleanup) -> list[Secret | Config]:
    """The secrets and configs to remove with a stack, except for its :func:`path_records`."""
    kept = {*cleanup.kept_configs, *(file.spec.name for file in path_records(view, stack))}
    secrets = sorted(view.secrets.all(), key=lambda file: file.spec.name)
    configs = sorted(view.configs.all(), key=lambda file: file.spec.name)
    files: list[Secret | Config] = [*secrets, *(c for c in configs if c.spec.name not in kept)]
    return [file for file in files if file.spec.labels.get(STACK_LABEL) == stack]


def path_records(view: StoreView, stack: str) -> list[Config]:
    """The configs that record which mounted paths of a stack are data.

    They must last as long as the stack's volumes.
    """
    labels = {STACK_LABEL: stack, VERSION_LABEL: f"{stack}_{PATH_MEMORY}"}
    return [file for file in view.configs.all() if labels.items() <= file.spec.labels.items()]


def networks_of(view: StoreView, stack: str) -> list[Network]:
    own = (network for network in view.networks() if network.spec.labels.get(STACK_LABEL) == stack)
    return sorted(own, key=lambda network: network.spec.name)


def caller_of(view: StoreView, plan: Plan) -> Caller:
    """A plan's author, with the rights that it has now. Raises NotAllowed if it has none."""
    if not plan.by_deployer:
        return LOCAL_ADMIN
    for client in view.cluster.api_clients if view.cluster else ():
        if client.name == plan.author.client:
            return Caller(
                name=client.name,
                role=client.role,
                stacks=client.stacks,
                deploy_only=client.deploy_only,
            )
    raise NotAllowed(f"client {plan.author.client} was removed meanwhile")


def require_consent(plan: Plan, generation: int, now: Instant) -> None:
    """Refuse to remove volumes if the request is too old, or the cluster was restored since.

    A state from a backup may have a removal that ended long ago, before a new stack began.
    """
    if plan.generation != generation:
        raise FailedPrecondition("the volumes stay, since the cluster was restored meanwhile")
    if now - plan.began_at > CONSENT:
        raise FailedPrecondition("the volumes stay, since their removal began over an hour ago")


def require_unmounted(view: StoreView, stack: str, volume: str) -> None:
    """Raise FailedPrecondition if a service of the stack mounts this volume.

    An engine protects only the volumes of containers, and a stopped service may have none.
    """
    for service in stack_services(view, stack):
        mounts = (m for m in service.spec.task_template.container.mounts if m.type == "volume")
        patterns = {claims.volume_pattern(service.spec, mount.source) for mount in mounts}
        if claims.matching(VOLUME, patterns, volume):
            raise FailedPrecondition(f"volume {volume} is in use by service {service.spec.name}")
