"""``certificate``: the certificates of routes."""

from functools import partial
from typing import Final

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.options import ObjectNameType, list_options
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.typed import ask
from swarmlet.model.api import https
from swarmlet.model.api.https import (
    ListedCertificate,
    OrderedName,
)
from swarmlet.model.api_routes import Nothing, TypedRoute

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
    """List the certificates of routes. If one is missing, show why."""
    rows = [_row(certificate) for certificate in ask(app.client, https.CERTIFICATES)]
    print_table(app, _COLUMNS, rows, key="Name")


def _row(certificate: ListedCertificate) -> TableRow:
    return {
        "Name": certificate.host,
        "State": certificate.state,
        "Source": certificate.source,
        "Issuer": certificate.issuer,
        "Fingerprint": certificate.fingerprint,
        "Expires": (certificate.expires_at or "").partition("T")[0],
        "Renewal": (certificate.renew_at or "").partition("T")[0],
        "Details": certificate.message,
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
    app.out(ask(app.client, https.ROOT).certificate.strip())


@click.command(epilog=example("swarmlet certificate retry shop.example.com"))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=_CERTIFICATE)
@pass_app
def retry(app: App, names: tuple[str, ...]) -> None:
    """Order the certificates for these host names again now, after a failure."""
    for_each_name(app, names, partial(_ask_leader, app, https.RETRY, "the leader tries again"))


@click.command(epilog=example("swarmlet certificate renew shop.example.com"))
@click.argument("names", metavar="NAME...", nargs=-1, required=True, type=_CERTIFICATE)
@pass_app
def renew(app: App, names: tuple[str, ...]) -> None:
    """Replace certificates and their keys now, such as after a node was broken into.

    The old certificates are not revoked. Let's Encrypt issues at most five certificates a week for
    each name.
    """
    for_each_name(app, names, partial(_ask_leader, app, https.RENEW, "its renewal is due"))


def _ask_leader(app: App, route: TypedRoute[Nothing, OrderedName], outcome: str, name: str) -> None:
    ordered = ask(app.client, route, host=name).host or name
    app.note(f"{ordered}: {outcome}; swarmlet certificate ls shows the result")
