"""Reads the label with the paths that a route redirects: ``PATH=TARGET,…``."""

import re
from typing import Final
from urllib.parse import quote

from swarmlet.model.https.names import parse_path
from swarmlet.model.quantities import quote_input

#: The most bytes of the label.
MAX_REDIRECT_TEXT: Final = 4000

_ENTRY: Final = re.compile(r"(/.*?)= *((?:/(?!/)|https?://[^/\s])[^\x00-\x1f\ud800-\udfff]*)")
_URL_PUNCTUATION: Final = "!#$%&'()*+,/:;=?@[]"


def parse_redirects(text: str) -> dict[str, str]:
    """The targets by path, both percent-encoded. A path counts with and without a last slash."""
    if len(text.encode(errors="replace")) > MAX_REDIRECT_TEXT:
        raise ValueError(f"the redirects may have {MAX_REDIRECT_TEXT} bytes together")
    targets: dict[str, str] = {}
    for entry in re.split(r"[,\n]\s*(?=/)", text.strip()):
        path, target = _parse_entry(entry.strip())
        sources = [path, f"{path}/"]
        if not path:
            sources = ["/"]
        elif _without_query(target) == f"{path}/":  # it only adds the slash
            sources = [path]
        for source in sources:
            if targets.setdefault(source, target) != target:
                raise ValueError(f"{source} has two targets; keep one of them")
    if circular := circular_path(targets):
        raise ValueError(f"{circular} would be redirected endlessly; give it another target")
    return targets


def _parse_entry(entry: str) -> tuple[str, str]:
    match = _ENTRY.fullmatch(entry)
    if match is None:
        raise ValueError(
            "a path and its target are wanted, such as /old=/new or /help=https://example.com/, "
            f"not {quote_input(entry)}"
        )
    if "*" in match[1]:
        raise ValueError(f"{quote_input(match[1])}: a redirect has no patterns; list each path")
    return parse_path(match[1]), quote(match[2], safe=_URL_PUNCTUATION)


def _without_query(target: str) -> str:
    return re.split("[?#]", target)[0]


def circular_path(targets: dict[str, str], origin: str = "") -> str:
    """A path whose redirects never end, on the site with the URL ``origin``; "" if none does."""
    following = {
        path: _without_query(target).removeprefix(origin) or "/" for path, target in targets.items()
    }
    while following:
        path, step = following.popitem()
        visited = {path}
        while step in following:
            visited.add(step)
            step = following.pop(step)
        if step in visited:
            return step
    return ""
