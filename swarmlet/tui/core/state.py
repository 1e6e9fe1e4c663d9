"""The dashboard's state, messages and effects. Pure."""

from typing import Final, NamedTuple

import msgspec

from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ReadResult
from swarmlet.display.table import ListScope
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.cluster_name import UNNAMED
from swarmlet.model.dashboard import Board, BoardRow
from swarmlet.tui.core.line_editor import TextInput
from swarmlet.tui.core.table import Viewport

#: The views, by the key that opens them.
VIEWS: Final = {
    "0": "problems",
    "1": "overview",
    "2": "nodes",
    "3": "services",
    "4": "tasks",
    "5": "stacks",
    "6": "networks",
    "7": "events",
    "8": "raft",
    "9": "routes",
    "V": "volumes",
    "J": "jobs",
    "I": "images",
    "S": "secrets",
    "C": "contexts",
}
VIEW_NAMES: Final = (*VIEWS.values(), "configs", "forwards", "work")


class Pane(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one list on a dashboard page: its filters, scroll position and rows.

    ``widths`` has the longest text of each column, ``height`` the number of rows last drawn.
    """

    table: str
    scope: ListScope = ListScope()
    query: str = ""
    only_problems: bool = False
    viewport: Viewport = Viewport(cursor=0)
    rows: tuple[BoardRow, ...] = ()
    widths: tuple[int, ...] = ()
    height: int = 1

    @property
    def row(self) -> BoardRow | None:
        return self.rows[self.viewport.cursor] if self.rows else None


class PagerLine(msgspec.Struct, frozen=True):
    """A line in the pager. ``source`` names its task in a log of several tasks."""

    text: str
    source: str = ""
    time: str = ""
    err: bool = False
    #: ``text`` in the colours that its program has chosen; empty if it has chosen none.
    coloured: tuple[Span, ...] = ()


class Pager(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the pager that shows a log or text. ``number`` is the ID of its stream.

    ``top`` is the first line to show, or -1 to follow the end; ``first`` and ``height`` give the
    lines last drawn. ``sources`` are the names of the tasks in the log, in order of appearance.
    """

    number: int = 0
    lines: tuple[PagerLine, ...] = ()
    sources: tuple[str, ...] = ()
    query: str = ""
    #: The filter with which the lines of a log were requested.
    searched: str = ""
    #: How far back a log was requested, in nanoseconds; 0 for its last lines.
    period: int = 0
    top: int = 0
    left: int = 0
    first: int = 0
    height: int = 1
    times: bool = False
    wrap: bool = False
    #: Why the stream ended; "" while it is open.
    ended: str = ""


class Page(msgspec.Struct, frozen=True, kw_only=True):
    """A page of the dashboard: a view, or the details or log of the object in ``scope``."""

    name: str
    scope: ListScope = ListScope()
    title: str = ""
    panes: tuple[Pane, ...] = ()
    focus: int = 0
    pager: Pager | None = None


class Dialog(msgspec.Struct, frozen=True, kw_only=True):
    """A dialog that confirms ``action`` on ``rows`` (:mod:`.actions`)."""

    action: str
    rows: tuple[BoardRow, ...]
    consequences: tuple[str, ...]
    field: TextInput | None = None
    error: str = ""


class Notice(msgspec.Struct, frozen=True):
    """A temporary message in the footer, shown until the state's clock reaches ``until``."""

    text: str
    style: str
    until: float


class Disconnected(msgspec.Struct, frozen=True):
    """The message that the connection to the daemon is lost, with the time of the next retry."""

    why: str
    retry_at: float


class DashboardState(msgspec.Struct, frozen=True, kw_only=True):
    """The whole state of the dashboard. ``clock`` and ``received_at`` are monotonic seconds.

    ``pages`` is the navigation stack, with the visible page last. ``left`` saves the other views by
    name. ``frozen`` is the snapshot of the cluster that is shown while updates are paused.
    """

    size: tuple[int, int] = (80, 24)
    clock: float = 0.0
    received_at: float = 0.0
    lost: Disconnected | None = None
    cluster: ClusterModel = ClusterModel()
    frozen: ClusterModel | None = None
    pages: tuple[Page, ...] = ()
    left: dict[str, Page] = {}
    #: The open prompt in the footer: ``/`` for a filter, ``:`` for a command.
    prompt: str = ""
    field: TextInput = TextInput()
    dialog: Dialog | None = None
    notice: Notice | None = None
    #: The user has dismissed the banner about a lost quorum.
    hidden: bool = False
    readonly: bool = False
    pager_count: int = 0
    #: The saved context by which the cluster is reached, if any; and the machine that is asked.
    context: str = ""
    host: str = ""

    @property
    def cluster_title(self) -> str:
        """The cluster's title in the header: its context and its name, or else its host."""
        name = "" if self.cluster.name == UNNAMED else self.cluster.name
        if self.context and name not in ("", self.context):
            return f"{self.context} ({name})"
        return self.context or name or self.host

    @property
    def page(self) -> Page:
        return self.pages[-1]

    @property
    def displayed_cluster(self) -> ClusterModel:
        return self.frozen or self.cluster

    @property
    def role(self) -> ClientRole:
        """The role whose actions are offered: the client's, or a viewer's with ``--readonly``."""
        return ClientRole.VIEWER if self.readonly else self.cluster.role

    @property
    def is_offline(self) -> bool:
        """Whether the connection or the quorum is lost, so that actions are disabled."""
        return bool(self.lost or self.cluster.stale_reason)


# -- messages --------------------------------------------------------------------------------------


class KeyPressed(msgspec.Struct, frozen=True):
    """The message for a key press, by name: ``a``, ``A``, ``space``, ``up``, ``ctrl-s``."""

    name: str


class Pasted(msgspec.Struct, frozen=True):
    text: str


class RowClicked(msgspec.Struct, frozen=True):
    pane: int
    row: int


class Resized(msgspec.Struct, frozen=True):
    """The message that the terminal has a new size, in columns and lines."""

    width: int
    height: int


class Ticked(msgspec.Struct, frozen=True):
    """The message that advances the dashboard's clock, once a second."""

    clock: float


class BoardReceived(msgspec.Struct, frozen=True):
    board: Board
    clock: float


class Rendered(msgspec.Struct, frozen=True):
    """The message after drawing: the first visible row and row count of each pane or pager."""

    windows: tuple[tuple[int, int], ...]


class ActionFinished(msgspec.Struct, frozen=True):
    text: str
    ok: bool
    warned: bool = False


class LinesReceived(msgspec.Struct, frozen=True):
    """The message with new lines for the pager; ``ended`` is why the stream ended, or ""."""

    number: int
    lines: tuple[PagerLine, ...]
    ended: str = ""


class ReadFinished(msgspec.Struct, frozen=True):
    """The message with the result of an API request that a page has made."""

    path: str
    result: ReadResult


DashboardMessage = (
    KeyPressed
    | Pasted
    | RowClicked
    | Resized
    | Ticked
    | BoardReceived
    | Disconnected
    | Rendered
    | ActionFinished
    | LinesReceived
    | ReadFinished
)


class ClickTarget(NamedTuple):
    """A clickable range of cells on one screen line, and the message that a click sends."""

    y: int
    left: int
    right: int
    message: DashboardMessage


# -- effects ---------------------------------------------------------------------------------------


class RunCommands(msgspec.Struct, frozen=True):
    """The effect that runs swarmlet commands in turn, and reports each outcome."""

    commands: tuple[tuple[str, ...], ...]


class RunInTerminal(msgspec.Struct, frozen=True):
    """The effect that hands the terminal to a swarmlet command. ``pause``: wait for Enter."""

    command: tuple[str, ...]
    pause: bool = True


class CaptureCommand(msgspec.Struct, frozen=True):
    """The effect that runs a swarmlet command, and sends its output to a pager."""

    number: int
    command: tuple[str, ...]


class FollowLog(msgspec.Struct, frozen=True):
    """The effect that streams a log. With a filter, it goes further back.

    ``text`` is a word of the filter, for which the nodes search the whole log. With an instant
    ``since``, no earlier line is wanted.
    """

    number: int
    kind: str
    id: str
    is_filtered: bool = False
    text: str = ""
    since: int = 0


class StopLog(msgspec.Struct, frozen=True):
    """The effect that stops streaming the current log."""


class SaveFile(msgspec.Struct, frozen=True):
    """The effect that saves ``text`` to a file, or a screenshot if it is empty."""

    name: str
    text: str = ""


class Redraw(msgspec.Struct, frozen=True):
    """The effect that redraws the whole screen, after another program wrote on it."""


class Reconnect(msgspec.Struct, frozen=True):
    """The effect that retries the connection to the daemon at once."""


class StartForward(msgspec.Struct, frozen=True):
    """The effect that runs ``swarmlet forward`` to a service until it is ended."""

    service: str
    command: tuple[str, ...]


class EndForward(msgspec.Struct, frozen=True):
    id: str


class SwitchContext(msgspec.Struct, frozen=True):
    """The effect that leaves this cluster, and shows the cluster of a context."""

    name: str


class Quit(msgspec.Struct, frozen=True):
    """The effect that ends the dashboard."""


Effect = (
    RunCommands
    | RunInTerminal
    | CaptureCommand
    | FollowLog
    | StopLog
    | SaveFile
    | Redraw
    | Reconnect
    | StartForward
    | EndForward
    | SwitchContext
    | Quit
)
