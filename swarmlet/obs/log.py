"""Structured logs: events in kebab-case with key-value pairs, on stderr, for people or as JSON."""

import logging
import sys

import structlog

from swarmlet.plain_text import escape_controls


def configure(*, form: str, level: str) -> None:
    """Set up logging for the daemon. ``form`` is ``console`` or ``json``."""
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if form == "json"
        # Plain: rich's tracebacks print local variables, and those may hold keys and tokens.
        else structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info if form == "json" else _escape_controls,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(
            logging.getLevelNamesMapping()[level.upper()]
        ),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )


def _escape_controls(
    _logger: object, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """The console's renderer prints a text without spaces as it is, whoever wrote it."""
    return {key: escape_controls(v) if isinstance(v, str) else v for key, v in event.items()}
