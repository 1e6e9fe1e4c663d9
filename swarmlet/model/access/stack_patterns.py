"""Patterns such as ``pr-*``, which stand for many stacks in a client's rights and in grants.

A *selector* is a pattern or the name of one stack.
"""

import re
from collections.abc import Iterable
from typing import Final

from swarmlet.errors import InvalidInput
from swarmlet.model.ids import is_service_name
from swarmlet.model.quantities import quote_input

# The prefix ends with a hyphen, or pr* would reach the stack prod.
_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,58}-\*")

# With _, the stacks pr-1 and pr-1_x could both own the volume pr-1_x_data. With capitals, pr-a and
# pr-A could both own the image pr-a_web.
_MATCHABLE: Final = re.compile(r"[a-z0-9-]{0,62}[a-z0-9]")

#: Tells users which names a pattern matches.
RULE: Final = "* stands for lower-case letters, digits and -, and a name cannot end with -"


def is_pattern(selector: str) -> bool:
    return _PATTERN.fullmatch(selector) is not None


def require_selector(text: str) -> None:
    """Raise InvalidInput unless a text is the name of a stack, or a pattern."""
    if is_service_name(text) or is_pattern(text):
        return
    if "*" in text:
        raise InvalidInput(
            f"invalid stack name or pattern {quote_input(text)}",
            advice="a pattern has lower-case letters, digits and -, and ends with -*, as in 'pr-*'",
        )
    raise InvalidInput(
        f"invalid stack name {quote_input(text)}",
        advice="use at most 63 letters, digits, - and _, or a pattern such as 'pr-*'",
    )


def matches(selector: str, stack: str) -> bool:
    """Whether a stack's name equals a selector, or matches it as a pattern.

    A pattern is no stack, so it does not match itself.
    """
    if not is_pattern(selector):
        return selector == stack
    return stack.startswith(selector[:-1]) and _MATCHABLE.fullmatch(stack) is not None


def any_matches(selectors: Iterable[str], stack: str) -> bool:
    return any(matches(selector, stack) for selector in selectors)


def wider_patterns(selector: str) -> list[str]:
    """All other patterns that match a selector's stacks: ``a-*`` and ``a-b-*`` for ``a-b-c``."""
    if not (_MATCHABLE.fullmatch(selector) or is_pattern(selector)):
        return []
    candidates = (f"{selector[: hyphen.end()]}*" for hyphen in re.finditer("-", selector))
    return [each for each in candidates if each != selector and is_pattern(each)]


def includes(selector: str, other: str) -> bool:
    """Whether a stack's name or pattern matches every stack that ``other`` matches."""
    return selector == other or selector in wider_patterns(other)


def intersect(selector: str, other: str) -> bool:
    """Whether two selectors have a stack in common."""
    return includes(selector, other) or includes(other, selector)


def is_near_miss(selectors: Iterable[str], stack: str) -> bool:
    """Whether a stack has the prefix of a pattern, but characters that it does not match."""
    return any(
        stack.lower().startswith(pattern[:-1]) and not matches(pattern, stack)
        for pattern in filter(is_pattern, selectors)
    )
