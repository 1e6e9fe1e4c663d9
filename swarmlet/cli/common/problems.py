"""Fetches the cluster's list of problems, and prints its entries for all commands alike."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common import ago
from swarmlet.client.api import is_unknown_route
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.model.api.problems import LIST_PROBLEMS, ApiProblem
from swarmlet.model.problems import ProblemKind, Severity
from swarmlet.runtime import console
from swarmlet.runtime.plain_text import one_line

#: Timeout in seconds. The leader waits some seconds for a silent node.
_TIMEOUT: Final = 20.0

_RANKS: Final = {severity.name.lower(): severity.value for severity in Severity}


class ProblemReport(NamedTuple):
    """The problems, worst first, and why the list may be old or incomplete."""

    found: Sequence[ApiProblem] = ()
    doubt: str = ""
    lacks_leader: bool = False

    def lines(
        self, app: App, shown: Callable[[ApiProblem], bool] = bool, running: str = ""
    ) -> Iterator[str]:
        """Each problem's title, cause and advice. Omits advice that is the ``running`` command."""
        for problem in filter(shown, self.found):
            label = problem.severity or "problem"
            colour = "yellow" if label == "warning" else "red"
            age = ago.describe_age(problem.since or "")
            title = one_line(f": {problem.title}{f' (began {age})' if age else ''}")
            yield console.join(app.colorize(label, colour), app.local_times(title))
            details = [("why:", problem.reason)]
            details += (("from:", p.title) for p in self.found if p.id in problem.caused_by)
            details.append(("next:", "" if problem.advice == running else problem.advice))
            for key, text in details:
                if text:
                    yield f"  {key:<6}{app.local_times(one_line(text))}"

    def has(self, kind: ProblemKind, name: str) -> bool:
        """Whether a problem of this kind is listed for the object with this name."""
        return any(problem.kind == kind and problem.object == name for problem in self.found)

    def explains(self, message: str, service: str) -> bool:
        """Whether printing a line about a service would repeat the words of a listed problem.

        Both texts come from one function of the daemon, so no wording is expected here.
        """
        return any(p.service == service and message in p.reason for p in self.found)


def fetch_problems(app: App, *, is_older: bool = False) -> ProblemReport:
    """Fetch the problems that the caller may see. Raises SwarmletError.

    ``is_older``: the manager runs 0.3, which marks its nodes as stale, but never its problems.
    """
    doubts: list[str] = []
    with closing(app.client_with_timeout(timeout=_TIMEOUT)) as client:
        client.on_stale = doubts.append
        found = ask(client, LIST_PROBLEMS)
        if is_older:
            client.get("/nodes")
    # The daemon lists effects beside their cause, where a warning can precede another outage.
    found.sort(key=lambda problem: _RANKS.get(problem.severity, 0), reverse=True)
    return ProblemReport(found, "; ".join(doubts), client.saw_no_leader)


def fetch_problems_or_doubt(app: App) -> ProblemReport:
    """Fetch the problems; on failure, ``doubt`` has the reason, unless there is no such list."""
    try:
        return fetch_problems(app)
    except SwarmletError as error:
        return ProblemReport(doubt="" if is_unknown_route(error) else error.message)
