"""The route of the dashboard's stream."""

from typing import Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiQuery, Lines, TypedRoute
from swarmlet.model.dashboard import Board


class BoardQuery(ApiQuery, frozen=True, kw_only=True):
    #: "1" adds the problems that swarmlet 0.3 knows, and "2" those of 0.4.
    problems: str = ""
    #: With ``problems``: those of the release that reads this format of the log.
    format: str = ""
    #: A line with all rows comes first, without waiting for usage and the figures of routes.
    eager: bool = False


#: The query for all problems that this release knows; the number is the newest format of the log.
ALL_PROBLEMS: Final = BoardQuery(problems="2", format="10")

STREAM_BOARD: Final = TypedRoute(
    "GET", "/swarmlet/board", Permission.VIEW, BoardQuery, Lines[Board], "0.1"
)
