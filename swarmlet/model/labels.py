"""How a feature declares its labels. :mod:`.service_labels` lists all of them."""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from swarmlet.model.quantities import quote_input
from swarmlet.model.since import SwarmletRelease

_T = TypeVar("_T")

#: Checks a ``ServiceSpec`` and yields (label, message). ``Any``, because specs import this module.
SpecCheck = Callable[[Any], Iterable[tuple[str, str]]]


class Place(enum.Enum):
    """A kind of object that has labels. The value is its name in messages."""

    SERVICE = "services"
    CONTAINER = "containers"
    PLAIN_CONTAINER = "containers outside services"
    CLUSTER = "the cluster"
    NODE = "nodes"
    NETWORK = "networks"
    VOLUME = "volumes"
    SECRET = "secrets"  # noqa: S105 - no password
    CONFIG = "configs"
    IMAGE = "images"


def _always(_value: object) -> bool:
    return True


def never(_value: object) -> bool:
    """For ``Label.needs_upgrade``: no harm is done if the label acts only after the upgrade."""
    return False


class Label(NamedTuple, Generic[_T]):
    """A label that users set: its name, its parser and its command-line option ("" for none).

    ``parse`` raises ValueError with a message for the user. An option without a ``metavar`` is a
    switch with a ``--no-`` form.
    """

    name: str
    parse: Callable[[str], _T]
    flag: str = ""
    metavar: str = ""
    help: str = ""
    #: Where the label has an effect: on a service, on its containers, on the cluster.
    places: tuple[Place, ...] = (Place.SERVICE,)
    #: Mixing up a service and its containers is an error for this label, not only a warning.
    strict: bool = False
    #: The value is a list with commas, so its option can be repeated.
    is_list: bool = False
    #: Makes the label's text of the values of a repeated option.
    join: Callable[[Sequence[str]], str] = ",".join
    #: The release that has brought it. An earlier one would store the label, and ignore it.
    since: SwarmletRelease = "0.1"
    #: Whether a parsed value is refused while a manager runs a release before ``since``.
    needs_upgrade: Callable[[object], bool] = _always

    def read(self, labels: Mapping[str, str]) -> _T | None:
        """The parsed value; None if absent or malformed (older versions store any text)."""
        try:
            return self.parse(labels[self.name]) if self.name in labels else None
        except ValueError:
            return None

    def get(self, labels: Mapping[str, str], default: _T) -> _T:
        """The parsed value, or ``default`` if it is absent or malformed."""
        value = self.read(labels)
        return default if value is None else value

    def validated(self, text: str) -> str:
        """Return ``text`` unchanged. Raises ValueError if it is no valid value."""
        self.parse(text)
        return text

    def problem(self, labels: Mapping[str, str]) -> str:
        """Why the label's value is malformed; "" if it is valid or absent."""
        try:
            if self.name in labels:
                self.parse(labels[self.name])
        except ValueError as exc:
            return str(exc)
        return ""


class LabelGroup(NamedTuple):
    """The labels of one feature, and its checks of the whole spec.

    The checks run if the service or its containers have one of the labels, or ``applies`` returns
    true. They are skipped while one of the labels is malformed.
    """

    labels: tuple[Label[Any], ...]
    problems: SpecCheck = lambda _: ()
    warnings: SpecCheck = lambda _: ()
    applies: Callable[[Any], bool] = lambda _: False

    def on(self, place: Place) -> list[Label[Any]]:
        """The feature's labels that apply to one kind of object, such as a service."""
        return [label for label in self.labels if place in label.places]


def one_of(*words: str) -> Callable[[str], str]:
    """A parser that accepts only these words."""

    def parse(text: str) -> str:
        if text not in words:
            raise ValueError(f"one of {', '.join(words)} is wanted, not {quote_input(text)}")
        return text

    return parse
