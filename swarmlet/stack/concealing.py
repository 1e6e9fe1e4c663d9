"""Takes the values of private variables out of the messages about a stack file. Pure."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from swarmlet.stack.interpolation import references
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostic


def quotable_values(root: YamlNode, stack: str, private: Mapping[str, str]) -> dict[str, str]:
    """The private variables that any message about a stack may quote.

    No message quotes ``environment``. A value that the files or the stack's name show is no secret,
    and to replace it would garble each name that has it.
    """
    written = [stack, *_written_texts(root)]
    used = {name for text in written for name, _, _ in references(text)}
    public = "\n".join(written).lower()
    return {
        name: value
        for name, value in private.items()
        if name in used and value.lower() not in public
    }


def _written_texts(node: YamlNode) -> Iterator[str]:
    yield node.template or node.text
    for item in node.items:
        yield from _written_texts(item)
    for key, field in node.fields.items():
        yield key
        if key != "environment":
            yield from _written_texts(field)


def conceal(problem: Diagnostic, private: Mapping[str, str]) -> Diagnostic:
    """Put ``${NAME}`` for the value of each private variable that the problem's line uses.

    A message may quote only a part of a value, such as the port of an address, so each word of the
    value counts too. Other variables are left alone: their ``1`` or ``true`` would garble it.
    """
    source = problem.mark.source
    line = "".join(source.lines[problem.mark.line : problem.mark.line + 1])
    used = {name for name, _, _ in references(line)}
    if source.is_private:
        used = {problem.path.rpartition(".")[2]}
    names = {
        part.lower(): name
        for name in sorted(used & private.keys())
        for part in (private[name], *re.findall(r"[^\W_]+", private[name]))
        if part
    }
    if not names:
        return problem
    parts = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    # An ellipsis ends a quotation that was cut, in the middle of a word.
    pattern = re.compile(rf"(?<![^\W_])(?:({parts})(?![^\W_])|[^\W_]+(?=…))", re.IGNORECASE)

    def without_values(text: str) -> str:
        return pattern.sub(lambda m: f"${{{names.get(m[1].lower(), '')}}}" if m[1] else "", text)

    return replace(problem, message=without_values(problem.message), path=_path(problem, names))


def _path(problem: Diagnostic, names: Mapping[str, str]) -> str:
    """The path of a problem, in which a network or a volume may be named by a variable."""
    *above, last = problem.path.split(".")
    name = names.get(last.lower()) if above else None
    return ".".join((*above, f"${{{name}}}")) if name else problem.path
