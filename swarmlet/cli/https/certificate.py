"""``certificate``: the certificates of routes."""

from functools import partial
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.options import ObjectNameType, list_options
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.api import quote_segment
from swarmlet.model.json_types import Json

_PATH: Final = "/swarmlet/certificates"
_CERTIFICATE: Final = ObjectNameType("certificate")

_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("STATE", "State"),
    Column("ISSUER", "Issuer", 2),
    Column("EXPIRES", "Expires"),
    Column("RENEWAL", "Renewal", 1),
    Column("DETAILS", "Details", 3),
)


@click.command(epilog=example("swarmlet certificate ls", "swarmlet certificate ls --no-trunc"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the certificates of routes, and why one is missing."""
    rows = [_row(certificate) for certificate in app.client.get(_PATH)]
    print_table(app, _COLUMNS, rows, key="Name")


def _row(certificate: Json) -> TableRow:
    return {
        "Name": certificate["Host"],
        "State": certificate["State"],
        "Source": certificate["Source"],
        "Issuer": certificate["Issuer"],
        "Fingerprint": certificate["Fingerprint"],
        "Expires": (certificate["ExpiresAt"] or "").partition("T")[0],
        "Renewal": (certificate["RenewAt"] or "").partition("T")[0],
        "Details": certificate["Message"],
    }


@click.command(
    epilog=example(
        "swarmlet certificate root > root.pem", "curl --cacert root.pem https://shop.localhost"
    )
)
@pass_app
def root(app: App) -> None:
    """Print the root certificate of the cluster's own CA for routes.

    A browser that trusts it accepts any site that the cluster signs, under any name. So trust it
    only for single commands, or in a browser profile for this purpose.
    """
    app.out(app.client.get(f"{_PATH}/root")["Certificate"].strip())


@click.command(epilog=example("swarmlet certificate retry shop.example.com"))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=_CERTIFICATE)
@pass_app
def retry(app: App, names: tuple[str, ...]) -> None:
    """Order the certificates of names again now, after a failure."""
    for_each_name(app, names, partial(_ask_leader, app, "retry", "the leader tries again"))


@click.command(epilog=example("swarmlet certificate renew shop.example.com"))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=_CERTIFICATE)
@pass_app
def renew(app: App, names: tuple[str, ...]) -> None:
    """Replace certificates and their keys now, such as after a node was broken into.

    The old certificates are not revoked. Let's Encrypt issues five a week for one name.
    """
    for_each_name(app, names, partial(_ask_leader, app, "renew", "its renewal is due"))


def _ask_leader(app: App, action: str, outcome: str, name: str) -> None:
    reply = app.client.post(f"{_PATH}/{quote_segment(name)}/{action}") or {}
    ordered = reply.get("Host", name)  # the wildcard, for a name that uses its certificate
    app.note(f"{ordered}: {outcome}; swarmlet certificate ls shows the result")
