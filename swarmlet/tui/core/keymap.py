"""The dashboard's key bindings. The help page and the docs are generated from them."""

from string import digits
from typing import Final, NamedTuple

from swarmlet.model.access.roles import ClientRole
from swarmlet.tui.core.lists import TABLES
from swarmlet.tui.core.state import VIEWS

#: The contexts of bindings, named after the list with the cursor. A pager's is one of _PAGERS.
LISTS: Final = tuple(TABLES)
_PAGERS: Final = ("text", "log")


class KeyBinding(NamedTuple):
    """A key binding of the dashboard. ``hint`` is its word in the footer, "" if only in help.

    ``where``: the lists in which it works, () for all. ``changes``: it needs write permission.
    """

    action: str
    keys: tuple[str, ...]
    help: str
    hint: str = ""
    where: tuple[str, ...] = ()
    changes: bool = False


#: The lists whose rows stand for a service.
OF_SERVICES: Final = ("services", "routes", "jobs", "problems")
_RUNNABLE: Final = ("services", "stacks")
_FILES: Final = ("secrets", "configs")
_WITHOUT_PAGE: Final = ("backups", "images", "contexts", "forwards", "work")

#: A narrow footer leaves out the later hints.
KEYS: Final = (
    KeyBinding(
        "open",
        ("enter",),
        "open the selected row",
        "open",
        tuple(name for name in LISTS if name not in _WITHOUT_PAGE),
    ),
    KeyBinding("open", ("enter",), "show the cluster of this context", "switch", ("contexts",)),
    KeyBinding("logs", ("l",), "show the logs", "logs", (*OF_SERVICES, "tasks", "stacks")),
    KeyBinding(
        "why", ("W",), "explain why it does not run as asked", "why", (*OF_SERVICES, "tasks")
    ),
    KeyBinding(
        "shell",
        ("e",),
        "open a shell in the task, on any node",
        "shell",
        ("tasks", "services"),
        changes=True,
    ),
    KeyBinding("scale", ("s",), "set the number of replicas", "scale", ("services",), changes=True),
    KeyBinding(
        "edit", ("E",), "change it in your editor", "edit", ("services", "jobs"), changes=True
    ),
    KeyBinding(
        "forward", ("F",), "bring a port to this computer", "forward", ("services",), changes=True
    ),
    KeyBinding("end", ("x", "ctrl-d"), "close the local port", "end", ("forwards",)),
    KeyBinding("image", ("u",), "update to another image", "update", ("services",), changes=True),
    KeyBinding(
        "back",
        ("b",),
        "roll back to the previous version",
        "roll back",
        ("services",),
        changes=True,
    ),
    KeyBinding("force", ("f",), "restart all tasks", "restart", _RUNNABLE, changes=True),
    KeyBinding(
        "stop", ("x",), "stop all tasks, until it is started", "stop", _RUNNABLE, changes=True
    ),
    KeyBinding("start", ("X",), "start it again", "start", _RUNNABLE, changes=True),
    KeyBinding("restart", ("f",), "replace the task with a new one", "", ("tasks",), changes=True),
    KeyBinding("run", ("R",), "run the job now", "run", ("jobs",), changes=True),
    KeyBinding("suspend", ("P",), "suspend the schedule", "suspend", ("jobs",), changes=True),
    KeyBinding("resume", ("A",), "resume the schedule", "resume", ("jobs",), changes=True),
    KeyBinding("cancel", ("x",), "cancel the work", "cancel", ("work",), changes=True),
    KeyBinding("backup", ("b",), "back up the volume now", "back up", ("volumes",), changes=True),
    KeyBinding("drain", ("D",), "move all tasks to other nodes", "drain", ("nodes",), changes=True),
    KeyBinding(
        "activate", ("A",), "let the node run new tasks again", "activate", ("nodes",), changes=True
    ),
    KeyBinding("promote", ("P",), "make the node a manager", "", ("nodes",), changes=True),
    KeyBinding("demote", ("M",), "make the node a worker", "", ("nodes",), changes=True),
    KeyBinding(
        "lead", ("T",), "make the manager the leader", "lead", ("members", "nodes"), changes=True
    ),
    KeyBinding("describe", ("d",), "show the details", "describe", ("services", "nodes")),
    KeyBinding("history", ("h",), "show the changes, and who made them", "", ("services",)),
    KeyBinding(
        "raw",
        ("y",),
        "show everything as JSON",
        "",
        ("services", "nodes", "tasks", "networks", "volumes", *_FILES),
    ),
    KeyBinding(
        "remove",
        ("ctrl-d",),
        "remove the selected object",
        "",
        ("services", "nodes", "stacks", "networks", "images", *_FILES),
        changes=True,
    ),
    KeyBinding("past", ("h",), "show or hide ended tasks", "history", ("tasks",)),
    KeyBinding("mark", ("space",), "mark the row; actions apply to all marked rows", "", LISTS),
    KeyBinding("follow", ("f",), "follow new lines", "follow", _PAGERS),
    KeyBinding(
        "period",
        ("s",),
        "show a log since 1m, 5m, 15m, 1h, 6h or 24h ago, in turn",
        "since",
        ("log",),
    ),
    KeyBinding("times", ("t",), "show or hide timestamps", "times", _PAGERS),
    KeyBinding("wrap", ("w",), "wrap long lines", "wrap", _PAGERS),
    KeyBinding(
        "filter", ("/",), "filter: words, !without, ~pattern, column=word, label=word", "filter"
    ),
    KeyBinding("troubled", ("ctrl-z",), "show only rows with problems", "", LISTS),
    KeyBinding("sort", ("o",), "sort by the next column", "sort", LISTS),
    KeyBinding("reverse", ("O",), "reverse the sort order", "", LISTS),
    KeyBinding("wide", ("w",), "show more columns", "", LISTS),
    KeyBinding(
        "command", (":",), "type a command: work, configs, forwards, task web.1, ctx prod", "cmd"
    ),
    KeyBinding("view", tuple(VIEWS), "show the view with this key"),
    KeyBinding("details", ("i",), "show all details above the list, if some are left out"),
    KeyBinding("pane", ("tab",), "go to the next list on the page"),
    KeyBinding("leave", ("esc", "backspace"), "go back"),
    KeyBinding("left", ("left",), "show the beginning of long lines", "", _PAGERS),
    KeyBinding("right", ("right",), "show the rest of long lines", "", _PAGERS),
    KeyBinding("up", ("up", "k"), "go up"),
    KeyBinding("down", ("down", "j"), "go down"),
    KeyBinding("pgup", ("pgup", "ctrl-b"), "go up one page"),
    KeyBinding("pgdn", ("pgdn", "ctrl-f"), "go down one page"),
    KeyBinding("first", ("home", "g"), "go to the beginning"),
    KeyBinding("last", ("end", "G"), "go to the end"),
    KeyBinding("freeze", ("z",), "freeze the screen, or continue"),
    KeyBinding("save", ("ctrl-s",), "save the screen as a picture (SVG), a log as text"),
    KeyBinding("redraw", ("ctrl-l",), "redraw the screen"),
    KeyBinding("retry", ("r",), "connect again now, if the connection is lost"),
    KeyBinding("help", ("?", "f1"), "show these keys", "help"),
    KeyBinding("quit", ("q",), "quit", "quit"),
)


def format_keys(bind: KeyBinding) -> str:
    """Format a binding's keys for the help; the digits become ``0 to 9``."""
    return " ".join(bind.keys).replace(" ".join(digits), "0 to 9")


def may_change(role: ClientRole, context: str) -> bool:
    """Whether a role may change the objects of a list."""
    if role is ClientRole.DEPLOYER:
        return context not in {"nodes", "members"}
    return role is ClientRole.ADMIN


def bindings_for(context: str, role: ClientRole) -> list[KeyBinding]:
    """A role's key bindings for ``context`` (a list or a pager), global ones last."""
    return [
        bind
        for bind in KEYS
        if (not bind.where or context in bind.where)
        and (not bind.changes or may_change(role, context))
    ]


def find_binding(key: str, context: str, role: ClientRole) -> KeyBinding | None:
    return next((bind for bind in bindings_for(context, role) if key in bind.keys), None)
