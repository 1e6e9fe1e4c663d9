"""Removes secrets from a reason before it leaves the cluster."""

import re
from typing import Final

from swarmlet.model.notifications.receiver_urls import HIDDEN
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime.plain_text import one_line, remove_escape_sequences
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView

#: The limit of a reason in a message, in bytes.
MAX_REASON: Final = 600

#: Shorter values, such as ``true`` or a port, are words of ordinary reasons.
MIN_SECRET: Final = 8

_LOGIN: Final = re.compile(r"(?<=://)[^/\s]+(?=@)")


def without_secrets(view: StoreView, problem: ClusterProblem) -> str:
    """A reason as a short line, without logins in URLs and its service's variables and secrets."""
    values: set[str] = set()
    services = [view.service_by_name(problem.service)]
    if problem.kind is ProblemKind.STACK_ROLLBACK:
        services += stack_services(view, problem.stack)
    for service in filter(None, services):
        # The failed tasks may have a version that was rolled back.
        containers = {id(t.spec): t.spec.container for t in view.tasks_of_service(service.id)}
        for container in (service.spec.task_template.container, *containers.values()):
            values.update(variable.partition("=")[2] for variable in container.env)
            secrets = (view.secrets.get(reference.secret_id) for reference in container.secrets)
            for secret in filter(None, secrets):
                values.update(secret.data.decode(errors="replace").splitlines())
    reason = _plain(problem.reason)
    for value in sorted(set(map(_plain, values)), key=lambda value: (-len(value), value)):
        if len(value) >= MIN_SECRET and value not in problem.object:
            reason = reason.replace(value, HIDDEN)
    return shorten(_LOGIN.sub(HIDDEN, reason), MAX_REASON)


def _plain(text: str) -> str:
    return " ".join(one_line(remove_escape_sequences(text)).split())


def shorten(text: str, limit: int) -> str:
    """Cut a text to at most ``limit`` bytes of UTF-8."""
    encoded = text.encode()
    return text if len(encoded) <= limit else encoded[: limit - 3].decode(errors="ignore") + "…"
