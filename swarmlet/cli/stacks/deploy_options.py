"""The options of a deployment, apart from the stack's files."""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from swarmlet.cli.service.registry import PinnedImage
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.stack_plans import Goal, PlanKind


class DeployOptions(NamedTuple):
    """The options of ``stack deploy``, and those that only other commands use.

    Services are named in full, as in ``shop_web``.
    """

    prune: bool = False
    #: None: as the file says.
    atomic: bool | None = None
    dry: bool = False
    diff: bool = False
    auth: bool = False
    resolve: str = "always"
    goal: Goal = Goal.SERVING
    #: Whether it ends the plans that run or wait, in place of waiting for them.
    replaces: bool = False
    timeout: float | None = 600.0
    is_default_timeout: bool = True
    #: Whether it may leave a required variable empty that has a value in the running version.
    accepts_inputs: bool = False
    #: The manager's answer, if the command has asked for it after it has read the services.
    turns: StackTurns | None = None
    #: See :attr:`.Turn.check_again`.
    check_again: Callable[[], object] = lambda: None

    #: Services of the stack that are not obsolete, although this deployment lacks them.
    spared: Collection[str] = ()
    #: By service: an image that is not looked up. None keeps the one that the service has.
    known_images: Mapping[str, PinnedImage | None] = {}
    #: By service; the others get what the file says.
    treatments: Mapping[str, Treatment] = {}
    kind: PlanKind = PlanKind.DEPLOYMENT
    #: What does not change is neither printed nor entered into the history.
    is_brief: bool = False
    #: The Compose project that an import stops first, so the stack may have its data and ports.
    imported: str = ""

    @property
    def manager_plans(self) -> bool:
        """Whether the manager computes the plan. An older one leaves that to the command."""
        return self.turns is not None and self.turns.computes_plans
