"""The names that our chains and sets have in the kernel.

nft refuses a name that is a word of its grammar, also in quotes, and new versions add words. So a
plan may use any name, and each gets a prefix on its way to the kernel.
"""

import re
from typing import Final

PREFIX: Final = "swl_"

#: What comes before a name in a rule. A set's name has no comma, unlike the bits ``@th,96,24``.
#: A device's name in quotes never matches, because it has no space.
_BEFORE_NAME: Final = re.compile(r"\b(?:goto|jump) | @(?=\w+(?: |$))")


def kernel_name(name: str) -> str:
    return PREFIX + name


def planned_name(name: str) -> str:
    """Strip the prefix from the kernel's name of a chain or set, to get its name in the plan.

    Names from releases up to 0.4 have no prefix.
    """
    return name.removeprefix(PREFIX)


def with_kernel_names(text: str) -> str:
    """A rule or a list of elements, with the kernel's names of the chains and sets in it."""
    return _BEFORE_NAME.sub(lambda before: before[0] + PREFIX, text)
