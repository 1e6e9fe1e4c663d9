"""Removes the names of other stacks' services from the refusals of the state machine."""

import re
from typing import Final

from swarmlet.control.access.client_rights import FOREIGN_SERVICE
from swarmlet.control.access.ownership import SERVICE, Owners
from swarmlet.model.access.roles import Caller
from swarmlet.state.store import StoreView

#: The end of a refusal of the state machine that names the users of a port, route or other object.
_USERS: Final = re.compile(
    r"(?<=is in use by ).*|(?<=already in use by ).*|(?<= used by )service [\w.-]+"
)


def without_foreign_names(view: StoreView, caller: Caller, message: str) -> str:
    """Hide the services that a caller may not see in an error message. ``view`` is unfiltered."""
    message = _USERS.sub(lambda users: _without_foreign_users(view, caller, users[0]), message)
    for name in re.findall(r"service ([\w-]+)", message):
        service = view.service_by_name(name)
        if service and not caller.sees(service.spec.labels):
            mention = rf"(service |(?<=from )|(?<=let )){name}(?![\w-])"
            message = re.sub(mention, FOREIGN_SERVICE, message)
    return message


def _without_foreign_users(view: StoreView, caller: Caller, text: str) -> str:
    """Replace a list of services, tasks or containers by a placeholder if one is not visible."""
    names = {word.partition(".")[0] for word in re.findall(r"[\w.-]+", text)}
    services = filter(None, map(view.service_by_name, names))
    seen = [caller.sees(service.spec.labels) for service in services]
    owners = Owners(view)  # the tasks of a removed service
    is_own = all(seen) if seen else any(caller.sees_stack(owners.owner(SERVICE, n)) for n in names)
    return text if is_own else FOREIGN_SERVICE
