"""Checks that a replicated command changes only objects of a deployer's stacks.

Every write of a deployer passes this check. A type of command that is not listed is refused.
"""

from collections.abc import Iterable

from swarmlet.control.access.client_rights import FOREIGN_SERVICE
from swarmlet.control.access.ownership import SERVICE, Owners, StackObject
from swarmlet.control.volumes.protection import secret_removal_warning
from swarmlet.errors import About, Concealed, NotAllowed
from swarmlet.model.access import stack_patterns
from swarmlet.model.access.grants import KINDS, SECRET, VOLUME, GrantKind
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL, VERSION_LABEL
from swarmlet.model.objects import Secret
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_plans import Plan
from swarmlet.model.stack_rehearsals import copy_name
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import commands
from swarmlet.state.plans import running_plan
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels


def require_own_command(view: StoreView, caller: Caller, command: commands.AnyCommand) -> None:
    """Raise NotAllowed unless a deployer's command stays in its stacks. ``view`` is unfiltered."""
    if caller.role is not ClientRole.DEPLOYER:
        raise NotAllowed(f"client {caller.name} is a {caller.role}, and may change nothing")
    _require_admins_plan_spared(view, caller, command)
    match command:
        case commands.BeginDeployment():
            require_own_stack(caller, command.stack)
            _require_own_names(view, caller, _names_in(view, command))
        case commands.BeginPlan(plan=plan, deployment=deployment):
            require_own_stack(caller, command.stack)
            _require_own_names(view, caller, (step.service for step in plan.steps))
            _require_own_names(view, caller, deployment.obsolete if deployment else ())
        case commands.AddPlanPart(part=part):
            require_own_stack(caller, command.stack)
            _require_own_names(view, caller, (step.service for step in part.steps))
        case (
            commands.SetDeploymentState()
            | commands.DeleteDeployments()
            | commands.JoinLine()
            | commands.EndPlan(unused_files=())
        ):
            require_own_stack(caller, command.stack)
        case commands.PutRehearsal(rehearsal=rehearsal):
            require_own_stack(caller, rehearsal.stack)
        case commands.ReplaceVolumeGroups():
            new_names = (name for group in command.groups for name in group.names)
            for name in (*command.expect, *new_names):
                require_own_volume(view, caller, name)
        case commands.NoteVolumeData():
            require_own_volume(view, caller, command.name)
        case commands.DeleteNetwork() | commands.DeleteSecret() | commands.DeleteConfig():
            require_removable(view, caller, command.id)
        case _ if written := written_object(view, command):
            _require_own_write(caller, *written)
        case _:
            for stored in _changed_objects(view, caller, command):
                _require_own_object(caller, stored)


def require_removable(view: StoreView, caller: Caller, ident: str) -> None:
    """Refuse to remove a network, secret or config that another stack owns, uses or may use."""
    if stored := view.network(ident) or view.secrets.get(ident) or view.configs.get(ident):
        _require_own_object(caller, stored)
        if caller.deploy_only and isinstance(stored, Secret) and _opens_backups(view, stored):
            raise NotAllowed(f"backups need {_title(stored)}, and {caller.name} may only deploy")
        require_unshared(view, caller, KINDS[noun_of(stored)], stored.spec.name)


def _opens_backups(view: StoreView, secret: Secret) -> bool:
    """Whether a secret may hold the password of backups, even those of a removed service."""
    owners, stack = Owners(view), secret.spec.labels[STACK_LABEL]
    is_version = VERSION_LABEL in secret.spec.labels  # backups never use a versioned secret
    was_named = secret.spec.name in view.claims.get(SECRET.name, ()) and not is_version
    left = (g for g in view.volumes.ordered() if not labels.SECRET.read(group_labels(view, g)))
    has_left = any(g.backups and owners.owner(VOLUME, g.id) == stack for g in left)
    return bool(secret_removal_warning(view, secret)) or (was_named and has_left)


def written_object(
    view: StoreView, command: commands.AnyCommand
) -> tuple[StackObject | None, StackObject] | None:
    """The object that a command creates or replaces, before and after; None for other commands."""
    match command:
        case commands.PutService(service=service):
            return view.service(service.id), service
        case commands.PutNetwork(network=network):
            return view.network(network.id), network
        case commands.PutSecret(secret=secret):
            return view.secrets.get(secret.id), secret
        case commands.PutConfig(config=config):
            return view.configs.get(config.id), config
        case _:
            return None


def _changed_objects(
    view: StoreView, caller: Caller, command: commands.AnyCommand
) -> Iterable[StackObject | None]:
    """The objects that a command removes, or whose status or tasks it changes; None if gone."""
    match command:
        case commands.DeleteService() | commands.SetUpdateStatus() | commands.SetStopped():
            return [view.service(command.id)]
        case commands.CreateTasks() | commands.UpdateSchedule():
            return [view.service(command.service_id)]
        case commands.AttachContainer() if one_off := command.container.one_off:
            return [view.service(one_off.service_id)]
        case commands.ChangeTasks():
            tasks = filter(None, (view.task(change.id) for change in command.changes))
            return [view.service(task.service_id) for task in tasks]
        case _:
            raise NotAllowed(f"client {caller.name} may not make this change: it needs an admin")


def noun_of(stored: StackObject) -> str:
    return type(stored).__name__.lower()


def _title(stored: StackObject) -> str:
    return f"{noun_of(stored)} {stored.spec.name}"


def _outside(caller: Caller, subject: str) -> NotAllowed:
    return NotAllowed(
        f"{subject}, and client {caller.name} may change only {caller.describe_stacks()}",
        advice=f"an admin can add a stack: swarmlet client update {caller.name} --stack-add STACK",
    )


def _require_own_object(caller: Caller, stored: StackObject | None) -> None:
    if stored is not None and not caller.sees(stored.spec.labels):
        raise _outside(caller, f"{_title(stored)} belongs to none of your stacks")


def _require_own_write(caller: Caller, old: StackObject | None, new: StackObject) -> None:
    stack = new.spec.labels.get(STACK_LABEL, "")
    if old is not None:
        _require_own_object(caller, old)
        if stack != (old_stack := old.spec.labels[STACK_LABEL]):
            raise NotAllowed(
                f"label {STACK_LABEL}: only an admin can move {_title(old)} "
                f"out of stack {old_stack}"
            )
    elif not stack:
        raise _outside(caller, f"{_title(new)} has no label {STACK_LABEL}")
    else:
        require_own_stack(caller, stack)


def require_own_stack(caller: Caller, stack: str) -> None:
    """Raise NotAllowed unless a stack is the caller's, whether or not it exists."""
    if caller.sees_stack(stack):
        return
    original = stack.rpartition("_")[0]
    if stack == copy_name(original) and caller.has_stack(original):
        raise NotAllowed(
            f"only an admin can change stack {stack[:80]}, in which {original[:80]} is rehearsed",
            advice="a copy goes by itself, or at the next swarmlet compose up --rehearse --replace",
        )
    if stack_patterns.is_near_miss(caller.stacks, stack):
        raise NotAllowed(
            f"stack {stack[:80]} is none of the {caller.describe_stacks()} of client {caller.name}",
            advice=f"choose another name: {stack_patterns.RULE}",
        )
    raise _outside(caller, f"this request is for stack {stack[:80]}")


def require_may_end(caller: Caller, stack: str, plan: Plan) -> None:
    """Raise NotAllowed if a deployer would end an admin's plan, and so leave it half done."""
    if not (caller.is_admin or plan.by_deployer):
        raise NotAllowed(
            f"an admin's {plan.kind} of {stack} is under way",
            advice="wait for its end, or ask an admin to cancel it",
        )


def _require_admins_plan_spared(
    view: StoreView, caller: Caller, command: commands.AnyCommand
) -> None:
    """Refuse a deployer's change of a stack's history while an admin's plan runs.

    A rollback, like each other such change, can end that plan.
    """
    match command:
        case (
            commands.BeginDeployment()
            | commands.SetDeploymentState()
            | commands.DeleteDeployments()
        ):
            if caller.has_stack(command.stack) and (plan := running_plan(view, command.stack)):
                require_may_end(caller, command.stack, plan)
        case _:
            pass


def _names_in(view: StoreView, command: commands.BeginDeployment) -> list[str]:
    """The names of the services that a deployment would watch, remove or restore."""
    deployment = command.deployment
    names = [*deployment.services, *deployment.obsolete]
    if deployment.returns_to is not None:
        for later in view.deployments.get(command.stack, ()):
            names += later.changes if later.number > deployment.returns_to else ()
    return names


def _require_own_names(view: StoreView, caller: Caller, names: Iterable[str]) -> None:
    owners = Owners(view)
    for name in names:
        if not caller.sees_stack(owners.owner(SERVICE, name)):
            raise _outside(caller, f"service {name[:80]} belongs to none of your stacks")


def require_unshared(view: StoreView, caller: Caller, kind: GrantKind, name: str) -> None:
    """Refuse to remove an object that another stack uses, or has a grant for."""
    owners = Owners(view)
    if not all(map(caller.sees_stack, owners.users(kind, name) | owners.grantees(kind, name))):
        raise NotAllowed(
            f"{kind.name} {name} is in use by {FOREIGN_SERVICE}, or granted to another stack, "
            "so only an admin can remove it"
        )


def sees_volume(owners: Owners, caller: Caller, name: str, label: str = "") -> bool:
    """Whether the caller has access to every stack that could own a volume."""
    return all(map(caller.sees_stack, owners.claimants(VOLUME, name, label)))


def require_own_volume(view: StoreView, caller: Caller, name: str, label: str = "") -> None:
    """Refuse a change of a volume, unless it and its whole group belong to the caller's stacks."""
    owners = Owners(view)
    if not caller.sees_stack(owners.owner(VOLUME, name, label)):
        if sees_volume(owners, caller, name, label):
            raise NotAllowed(f"volume {name} is the admin's: its name does not fit one stack")
        raise Concealed(
            f"no node has a volume {name} in {caller.describe_stacks()}",
            about=About("volume", (name,)),
        )
    group = view.volumes.get(name) or VolumeGroup(names=())
    stacks = [owners.owner(VOLUME, member) for member in group.names]
    stacks += (stack_of(s.spec) for ident, _ in group.owners if (s := view.service(ident)))
    if not all(map(caller.sees_stack, stacks)):
        raise _outside(caller, f"volume {name} is also used outside of your stacks")
