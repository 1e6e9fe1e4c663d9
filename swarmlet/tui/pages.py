"""Pages: the views, and what opens when one enters a row. Pure."""

from typing import Any, Final

from msgspec.structs import replace

from swarmlet.model.board import BoardRow
from swarmlet.tui import keymap, tasks
from swarmlet.tui.actions import row_name
from swarmlet.tui.browsing import refresh_pane
from swarmlet.tui.cluster import ClusterModel
from swarmlet.tui.state import Page, Pager, PagerLine, Pane
from swarmlet.tui.table import ListScope

#: The lists of each view.
_LISTS: Final = {
    "overview": ("services", "nodes", "events"),
    "raft": ("members",),
}
#: What one object of a list is called, and the list that its page has.
INSIDE: Final = {
    "services": ("service", "tasks"),
    "nodes": ("node", "tasks"),
    "stacks": ("stack", "services"),
    "networks": ("network", "services"),
    "members": ("node", "tasks"),
}


def view_page(view_name: str) -> Page:
    """A view as one sees it first. The overview has what is in trouble on top."""
    panes = tuple(Pane(table=table) for table in _LISTS.get(view_name, (view_name,)))
    if view_name == "overview":
        first = panes[0]
        panes = (replace(first, look=first.look._replace(sort="STATE")), *panes[1:])
    return Page(name=view_name, panes=panes)


def object_page(table: str, row: BoardRow) -> Page:
    """The page of an object."""
    kind, inner = INSIDE[table]
    scope = ListScope(kind, row.id)
    return Page(
        name=kind, scope=scope, title=row_name(row), panes=(Pane(table=inner, scope=scope),)
    )


def log_page(table: str, row: Any, cluster: ClusterModel, number: int) -> Page:  # noqa: ANN401 - two kinds
    """The page of a service's log, or of a task."""
    kind = table.removesuffix("s")
    title = tasks.task_name(cluster, row) if table == "tasks" else row.name
    reader = Pager(number=number, top=-1)
    return Page(name="log", scope=ListScope(kind, row.id), title=title, reader=reader)


def help_page(context: str, *, readonly: bool) -> Page:
    """What keys do: those of a place, and those that work everywhere."""
    binds = keymap.bindings_for(context, readonly=readonly)
    page_keys = [PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if bind.where]
    global_keys = [
        PagerLine(bind.help, keymap.format_keys(bind)) for bind in binds if not bind.where
    ]
    lines = (*page_keys, PagerLine(""), *global_keys)
    sources = tuple(dict.fromkeys(line.who for line in lines))
    reader = Pager(lines=lines, speakers=sources, ended="esc: back")
    return Page(name="keys", title=f"keys for {context}", reader=reader)


def refresh_page(page: Page, cluster: ClusterModel) -> Page:
    """A page whose lists have the rows of now."""
    return replace(page, panes=tuple(refresh_pane(pane, cluster) for pane in page.panes))
