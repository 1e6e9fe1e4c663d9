"""A cluster on which the stack ``shop`` is not deployed yet."""

from tests.commands.stacks.conftest import shop  # noqa: F401 - a fixture
