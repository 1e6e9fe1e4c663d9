"""Finds the images that a Dockerfile uses. Pure.

Nothing else is parsed; the builder reports the errors in the file.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Final

_ESCAPE: Final = re.compile(r"(?:#.*=.*\n)*?#[ \t]*escape[ \t]*=[ \t]*`", re.IGNORECASE)
_HEREDOC: Final = re.compile(r"""\d*<<-?["']?([A-Za-z_][\w.-]*)""")
_WORD: Final = re.compile(r"""(?:"[^"]*"|'[^']*'|\S)+""")
_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?:(:?)([-+?])((?:[^${}]|\$\w)*))?\})")
_SOURCE: Final = re.compile(r"--(?:from|mount=(?:.*,)?from)=([^,]+)", re.IGNORECASE)

#: Levels of ``${A:-${B}}`` that are filled in.
_MAX_NESTING: Final = 8


def used_images(dockerfile: str, args: Mapping[str, str], target: str = "") -> list[str]:
    """The images that ``FROM``, ``COPY --from`` and ``RUN --mount`` name, except build stages.

    Only stages that ``target`` (or else the last stage) depends on count. A variable that only the
    builder can expand stays in the name.
    """
    stages = _stages(dockerfile, args)
    names = [name for name, _ in stages]
    if not stages:
        return []
    needed = [names.index(target.lower()) if target and target.lower() in names else len(names) - 1]
    images: dict[str, None] = {}
    for stage in needed:
        for position, source in enumerate(stages[stage][1]):
            visible = names if position else names[:stage]  # FROM sees only earlier stages
            if source.isdecimal() and position:
                other = min(int(source[:9]), stage)
            elif source.lower() in visible:
                other = visible.index(source.lower())
            else:
                images[source] = None
                continue
            if other not in needed:
                needed.append(other)
    return [image for image in images if image != "scratch"]


def _stages(dockerfile: str, args: Mapping[str, str]) -> list[tuple[str, list[str]]]:
    """List a Dockerfile's stages as (name, [``FROM`` image, then ``--from`` sources])."""
    stages: list[tuple[str, list[str]]] = []
    variables: dict[str, str] = {}
    for instruction, *words in _instructions(dockerfile):
        match instruction.upper():
            case "ARG" if not stages:
                for name, _, default in (word.partition("=") for word in words):
                    if name in args or default:
                        variables[name] = args.get(name, _expand(default, variables))
            case "FROM":
                base, *rest = [word for word in words if not word.startswith("--")] or [""]
                name = rest[1].lower() if len(rest) > 1 else ""
                stages.append((name, [_expand(base, variables) or "scratch"]))
            case "COPY" | "RUN" if stages:
                sources = filter(None, (_SOURCE.match(_unquote(word)) for word in words))
                stages[-1][1].extend(_expand(m[1], {**args, **variables}) for m in sources)
    return stages


def _instructions(dockerfile: str) -> Iterator[list[str]]:
    """The words of each instruction, without comments and here-documents."""
    text = dockerfile.removeprefix("\ufeff")
    escape = "`" if _ESCAPE.match(text) else "\\"
    lines, pending = iter(text.splitlines()), ""
    for line in lines:
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        pending += line.rstrip()
        if pending.endswith(escape):
            pending = pending[:-1]
            continue
        words, pending = _WORD.findall(pending), ""
        yield words
        if words[0].upper() in {"RUN", "COPY", "ADD"}:
            for heredoc in filter(None, map(_HEREDOC.match, words)):
                next((inner for inner in lines if inner.strip() == heredoc[1]), None)
    if words := _WORD.findall(pending):
        yield words


def _expand(word: str, variables: Mapping[str, str]) -> str:
    def value(match: re.Match[str]) -> str:
        name, (colon, operator, other) = match[1] or match[2], match.group(3, 4, 5)
        if name not in variables and name.startswith(("TARGET", "BUILD")) and not operator:
            return match[0]  # the builder sets TARGETARCH and the like
        is_set = bool(variables.get(name)) if colon else name in variables
        if operator == "+":
            return other if is_set else ""
        return other if operator == "-" and not is_set else variables.get(name, "")

    for _ in range(_MAX_NESTING):
        word = _VARIABLE.sub(value, word)[:1000]
    return _unquote(word)


def _unquote(word: str) -> str:
    return word.replace('"', "").replace("'", "")
