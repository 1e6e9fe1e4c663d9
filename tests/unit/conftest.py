"""What all unit tests share."""

from structlog.dev import ConsoleRenderer, plain_traceback

# By default, structlog colours the source of each logged traceback, which takes a second or two.
ConsoleRenderer.get_active().exception_formatter = plain_traceback
