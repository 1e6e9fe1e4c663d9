"""Removes the names of other stacks' services from the refusals of the state machine."""

import re
from typing import Final

from swarmlet.control.access.client_rights import FOREIGN_SERVICE
from swarmlet.control.access.ownership import SERVICE, Owners
from swarmlet.errors import About, SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.access.roles import Caller
from swarmlet.state.store import StoreView

#: A name or an ID. A host name, an address or an image counts as one word.
_WORD: Final = re.compile(r"[\w-]+(?:[./:@][\w-]+)*")


def visible_message(view: StoreView, caller: Caller, refusal: SwarmletError) -> str:
    """A refusal's message without the objects that a caller may not see. ``view`` is unfiltered."""
    about = refusal.about
    if about is None:
        return without_foreign_names(view, caller, refusal.message)
    if _sees_all(view, caller, about):
        return refusal.message
    # Whole words only: the caller's own service may have a name that begins with the hidden one.
    mention = re.compile(rf"(?<![\w-]){re.escape(about.words)}(?![\w-])")
    if not about.words or not mention.search(refusal.message):
        # The names may stand anywhere in the message, so none of it can be shown.
        return f"this change conflicts with {FOREIGN_SERVICE}"
    return mention.sub(FOREIGN_SERVICE, refusal.message)


def _sees_all(view: StoreView, caller: Caller, about: About) -> bool:
    if about.kind != SERVICE.name:
        return False  # such as a plain container: nothing says whose it is
    owners = Owners(view)  # also knows the stack of a removed service whose tasks still run
    return all(caller.sees_stack(owners.owner(SERVICE, name)) for name in about.names)


def without_foreign_names(view: StoreView, caller: Caller, text: str) -> str:
    """Hide the names of services that a caller may not see, in an unstructured text.

    Such are the refusals of formats up to 8, and the stored failures of deployments, which any
    client may have written. ``view`` is unfiltered.
    """
    text = older_texts.replace_users_in_refusal(
        text, lambda users: _without_foreign_users(view, caller, users)
    )
    for name in older_texts.services_in_refusal(text):
        if _is_foreign(view, caller, name):
            text = older_texts.replace_service_in_refusal(text, name, FOREIGN_SERVICE)

    # Whatever the wording is, no word may remain that is a hidden name. This also hides a plain
    # word after which a service is named, which does less harm than showing the service.
    def visible_word(word: re.Match[str]) -> str:
        return FOREIGN_SERVICE if _is_foreign(view, caller, word[0]) else word[0]

    parts = text.split(FOREIGN_SERVICE)
    return FOREIGN_SERVICE.join(_WORD.sub(visible_word, part) for part in parts)


def _is_foreign(view: StoreView, caller: Caller, word: str) -> bool:
    """Whether a word is the name or the ID of a hidden service, or of one of its tasks."""
    task = view.task(word.rpartition(".")[2])  # a task's name ends with its ID
    name = task.service_name if task else word
    if service := view.service_by_name(name) or view.service(word):
        return not caller.sees(service.spec.labels)
    if task is None:
        return False
    return not caller.sees_stack(Owners(view).owner(SERVICE, name))  # its service was removed


def _without_foreign_users(view: StoreView, caller: Caller, text: str) -> str:
    """Replace a list of services, tasks or containers by a placeholder if one is not visible."""
    names = {word.partition(".")[0] for word in re.findall(r"[\w.-]+", text)}
    services = filter(None, map(view.service_by_name, names))
    seen = [caller.sees(service.spec.labels) for service in services]
    owners = Owners(view)  # the tasks of a removed service
    is_own = all(seen) if seen else any(caller.sees_stack(owners.owner(SERVICE, n)) for n in names)
    return text if is_own else FOREIGN_SERVICE
