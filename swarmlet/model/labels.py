"""How a feature declares its service labels. :mod:`.service_labels` lists all of them.

The command line imports the declarations at its start. So a module that declares labels imports
msgspec and :mod:`.specs` only for type checking.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from swarmlet.model.sizes import quote_input

if TYPE_CHECKING:
    from swarmlet.model.specs import ServiceSpec

_T = TypeVar("_T")

#: Finds what is wrong with a spec: pairs of a label's name and a message.
SpecCheck = Callable[["ServiceSpec"], Iterable[tuple[str, str]]]


class ServiceLabel(NamedTuple, Generic[_T]):
    """A label, and its option of ``service create`` and ``service update`` ("" for none).

    ``parse`` raises ValueError with a message for the user. An option without a ``metavar`` is a
    switch with a ``--no-`` form.
    """

    name: str
    parse: Callable[[str], _T]
    flag: str = ""
    metavar: str = ""
    help: str = ""

    def read(self, labels: Mapping[str, str]) -> _T | None:
        """The value; None if it is absent or malformed (an older release stores any text)."""
        try:
            return self.parse(labels[self.name]) if self.name in labels else None
        except ValueError:
            return None

    def get(self, labels: Mapping[str, str], default: _T) -> _T:
        """The value, or ``default`` if it is absent or malformed."""
        value = self.read(labels)
        return default if value is None else value

    def problem(self, labels: Mapping[str, str]) -> str:
        """Why the value is malformed; "" if it is valid or absent."""
        try:
            if self.name in labels:
                self.parse(labels[self.name])
        except ValueError as exc:
            return str(exc)
        return ""


class LabelGroup(NamedTuple):
    """The labels of one feature, and its checks of the whole spec.

    The checks run if the service has one of the labels or ``applies`` says so, and none of the
    labels is malformed.
    """

    labels: tuple[ServiceLabel[Any], ...]
    problems: SpecCheck = lambda _: ()
    warnings: SpecCheck = lambda _: ()
    applies: Callable[["ServiceSpec"], bool] = lambda _: False


def one_of(*words: str) -> Callable[[str], str]:
    """A parser that accepts only these words."""

    def parse(text: str) -> str:
        if text not in words:
            raise ValueError(f"one of {', '.join(words)} is wanted, not {quote_input(text)}")
        return text

    return parse
