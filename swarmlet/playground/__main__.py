"""``python -m swarmlet.playground``: the playground without the rest of the command line."""

import sys

from swarmlet.errors import SwarmletError
from swarmlet.playground.cli import playground
from swarmlet.runtime import console


def main() -> None:
    """Run the playground command, and print a failure in swarmlet's usual error format."""
    try:
        playground()
    except SwarmletError as exc:
        console.echo(f"error: {exc.message}", err=True)
        reason = getattr(exc, "why", "")
        if reason:
            console.echo(f"  why:  {reason}", err=True)
        if exc.advice:
            console.echo(f"  fix:  {exc.advice}", err=True)
        console.echo(f"  code: {exc.code}   exit status {exc.exit_status}", err=True)
        sys.exit(exc.exit_status)


if __name__ == "__main__":
    main()
