"""Validation problems with the paths of their fields, and the checks that validators share."""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from swarmlet.errors import InvalidInput
from swarmlet.model.ids import MAX_NAME_LENGTH, is_service_name
from swarmlet.model.quantities import LARGEST
from swarmlet.model.specs import Labels

NOT_YET: Final = "not supported yet by swarmlet"


class FieldProblem(msgspec.Struct, frozen=True):
    """What is wrong with one field. ``path`` is spelled as in the API."""

    path: str
    message: str

    def __str__(self) -> str:
        return f"{self.path}: {self.message}" if self.path else self.message


def raise_problems(problems: Sequence[FieldProblem]) -> None:
    if problems:
        raise InvalidInput("; ".join(str(problem) for problem in problems))


FieldProblems = Iterator[FieldProblem]


def name_problems(name: str) -> FieldProblems:
    if not name:
        yield FieldProblem(
            "Name", "name must be provided (name must be valid as a DNS name component)"
        )
    elif len(name) > MAX_NAME_LENGTH:
        yield FieldProblem("", f"name must be {MAX_NAME_LENGTH} characters or fewer")
    elif not is_service_name(name):
        yield FieldProblem("", "name must be valid as a DNS name component")


def label_problems(path: str, labels: Labels) -> FieldProblems:
    if any(not key.strip() for key in labels):
        yield FieldProblem(path, "a label needs a name")


def api_name(struct: msgspec.Struct, field: str) -> str:
    """Docker's spelling of a field of a struct."""
    names = zip(struct.__struct_fields__, struct.__struct_encode_fields__, strict=True)
    return dict(names)[field]


def integer_problems(
    path: str, struct: msgspec.Struct | None, *fields: str, option: str | None = None
) -> FieldProblems:
    """A problem for each of these fields that is negative or does not fit 63 bits.

    ``option`` is the prefix of the client's options for the fields, which Docker's messages name.
    """
    for field in fields:
        value = getattr(struct, field, None)
        if struct is not None and value is not None and not 0 <= value <= LARGEST:
            description = "negative" if value < 0 else value
            name = "" if option is None else f"{option}-{field.replace('_', '-')} "
            yield FieldProblem(
                f"{path}.{api_name(struct, field)}", f"{name}cannot be {description}"
            )
