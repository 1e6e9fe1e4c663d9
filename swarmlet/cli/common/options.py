"""Options that many commands share, parameter types for completion, and the filters of lists."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from typing import Any, Final, TypeVar

import click
from click.shell_completion import CompletionItem

from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue, parse_option
from swarmlet.model.quantities import quote_input

F = TypeVar("F", bound=Callable[..., Any])

#: The parsed ``-f`` options: the values for each filter key.
FilterValues = Mapping[str, list[str]]


class ObjectNameType(click.types.StringParamType):
    """The name of an object, which shells complete (:mod:`.completion`)."""

    def __init__(self, *names: str) -> None:
        self.names = names
        self.name = names[0]

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        from swarmlet.cli.common import completion  # noqa: PLC0415 - it imports every noun

        return completion.complete_names(ctx, self.names, incomplete)


class OpenChoiceType(click.types.StringParamType):
    """A string parameter that completes some known words, but accepts any value."""

    name = "word"

    def __init__(self, *words: str) -> None:
        self.words = words

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        return [CompletionItem(word) for word in self.words if word.startswith(incomplete)]


SERVICE, NODE, TASK, STACK = map(ObjectNameType, ("service", "node", "task", "stack"))
NETWORK, CONTEXT, CLIENT = map(ObjectNameType, ("network", "context", "client"))
FILE, FOLDER = map(ObjectNameType, ("file", "dir"))


def _set_on_app(context: click.Context, param: click.Parameter, value: object) -> None:
    if value:
        setattr(context.ensure_object(App), str(param.name), value)


#: An option of the output. It sets the attribute of its name on the App, which prints.
_output_option: Final = partial(click.option, expose_value=False, callback=_set_on_app)

FORMAT: Final = _output_option(
    "--format", "style", default="", metavar="FORMAT", type=OpenChoiceType("table", "json"),
    help="Output format: table, json or a template.",
)  # fmt: skip
#: The ``--format`` of ``inspect`` commands, which has the short form ``-f`` as in Docker.
INSPECT_FORMAT: Final = _output_option(
    "-f", "--format", "style", default="", metavar="FORMAT", type=OpenChoiceType("json"),
    help="Output format: json (one object on each line) or a template.",
)  # fmt: skip
QUIET: Final = _output_option("-q", "--quiet", is_flag=True, help="Show identifiers only.")
NO_TRUNC: Final = _output_option("--no-trunc", is_flag=True, help="Do not shorten values.")
WATCH: Final = click.option("-w", "--watch", is_flag=True, help="Keep running and show changes.")
HUSH: Final = _output_option("-q", "--quiet", is_flag=True, help="Do not show progress.")
DETACH: Final = click.option("-d", "--detach", is_flag=True, help="Do not wait for the result.")
TIMEOUT: Final = click.option(
    "--timeout", default="", metavar="TIME", help="Stop waiting after this time, such as 90s."
)
AUTOLOCK: Final = click.option(
    "--autolock",
    is_flag=False,
    flag_value="true",
    type=click.BOOL,
    metavar="[true|false]",
    help="Managers stay locked after a restart until you enter a key.",
)
YES: Final = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
NO_RESOLVE: Final = click.option(
    "--no-resolve", is_flag=True, help="Show identifiers of services and nodes, not names."
)

ENV_FILE: Final = click.option(
    "--env-file", "env_files", multiple=True, metavar="FILE", type=FILE,
    help="File with variables for the stack files, instead of .env. "
    "The environment takes precedence.",
)  # fmt: skip
PROFILE: Final = click.option(
    "--profile", "profiles", multiple=True, metavar="NAME",
    help="Include the services of this profile; * is every profile.",
)  # fmt: skip


def filter_option(*keys: str, flags: Sequence[str] = ("-f", "--filter")) -> Callable[[F], F]:
    """Return the option ``-f KEY=VALUE``, which passes :data:`FilterValues` to the command."""
    return click.option(
        *flags, "wanted", multiple=True, metavar="KEY=VALUE",
        callback=lambda _context, _param, values: _parse_filters(values, keys),
        shell_complete=partial(_complete_filter, keys),
        help=f"Filter by {', '.join(keys)}.",
    )  # fmt: skip


def list_options(*keys: str) -> Callable[[F], F]:
    """Add the options of list commands: ``--format``, ``-q``, ``--no-trunc``, ``-w``, ``-f``."""

    def decorate(function: F) -> F:
        @wraps(function)
        def run(*args: Any, watch: bool, **kwargs: Any) -> object:  # noqa: ANN401 - click's
            if not watch:
                return function(*args, **kwargs)
            from swarmlet.cli.common import watch as watching  # noqa: PLC0415 - only -w needs it

            watching.watch(partial(function, *args, **kwargs))
            return None

        options = (FORMAT, QUIET, NO_TRUNC, WATCH, *((filter_option(*keys),) if keys else ()))
        for option in options:
            run = option(run)
        return run  # type: ignore[return-value]  # the same, with -w

    return decorate


def parse_pair(text: str) -> tuple[str, str]:
    """Parse ``KEY=VALUE``; a bare key has an empty value."""
    key, _, value = text.partition("=")
    if not key:
        raise ValueError(f"expected KEY=VALUE, not {quote_input(text)}")
    return key, value


def parse_pairs(flag: str, texts: Sequence[str]) -> dict[str, str]:
    """Parse the values of a repeated ``KEY=VALUE`` option. Raises BadValue."""
    return dict(parse_option(flag, parse_pair, text) for text in texts)


def _parse_filters(terms: Sequence[str], allowed: Sequence[str]) -> FilterValues:
    """Parse ``-f KEY=VALUE`` options. Raises BadValue for an unknown key."""
    criteria: dict[str, list[str]] = {}
    for term in terms:
        key, equals, value = term.partition("=")
        if not equals or key not in allowed:
            raise BadValue(
                f"cannot filter by {term!r}",
                why="" if equals else "a filter is written KEY=VALUE",
                advice=f"the keys are {', '.join(allowed)}",
            )
        criteria.setdefault(key, []).append(value)
    return criteria


def _complete_filter(
    keys: Sequence[str], ctx: click.Context, _param: click.Parameter, incomplete: str
) -> "list[CompletionItem]":
    from swarmlet.cli.common import completion  # noqa: PLC0415 - it imports every noun

    return completion.complete_filters(ctx, keys, incomplete)
