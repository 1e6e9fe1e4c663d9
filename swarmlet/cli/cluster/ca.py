"""``ca``: shows the cluster's certificate authority, and rotates it without downtime."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import DETACH, HUSH, TIMEOUT
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.times import parse_duration_option, parse_timeout
from swarmlet.cli.errors import DidNotConverge, UsageError
from swarmlet.client.objects import list_objects
from swarmlet.client.system import get_editable_swarm, get_swarm, write_swarm
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_first
from swarmlet.runtime.plain_text import file_text, one_line

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)

_REPLACED: Final = (
    "The CA was replaced.\n"
    "The join tokens are new: swarmlet join-token worker\n"
    "Old certificates of clients are void: swarmlet client ls shows who needs a new one"
)


class _CaOptions(TypedDict):
    rotate: bool
    wait: bool
    ca_cert: Path | None
    ca_key: Path | None
    cert_expiry: str
    detach: bool
    timeout: str


@click.command(
    epilog=example(
        "swarmlet ca",
        "swarmlet ca --rotate",
        "swarmlet ca --wait",
        "swarmlet ca --rotate --ca-cert ca.pem --ca-key ca.key",
    )
)
@click.option(
    "--rotate", is_flag=True, help="Replace the CA, all certificates and the join tokens."
)
@click.option("--wait", is_flag=True, help="Wait for a replacement that has already started.")
@click.option("--ca-cert", type=_FILE, help="Your own root certificate (PEM) for --rotate.")
@click.option("--ca-key", type=_FILE, help="Key of --ca-cert (PEM, not encrypted).")
@click.option("--cert-expiry", default="", metavar="TIME", help="Validity of node certificates.")
@DETACH
@HUSH
@TIMEOUT
@pass_app
def ca(app: App, /, **given: Unpack[_CaOptions]) -> None:
    """Show the certificate of the cluster's CA, or replace the CA while everything runs.

    A replacement waits for every node, also for those that are down: start them or remove them.
    Until it is complete, both CAs are valid. Afterwards the old join tokens and the old
    certificates of clients are not valid any more (see client ls).
    """
    limit = parse_timeout(given["timeout"])
    if not given["rotate"]:
        if given["ca_cert"] or given["ca_key"] or given["cert_expiry"]:
            raise UsageError("these options replace the CA", advice="add --rotate")
        if given["wait"]:
            app.note(_REPLACED if _wait(app, limit) else "The CA is not being replaced.")
        else:
            _show(app)
        return
    ca_config = _ca_config(given["ca_cert"], given["ca_key"], given["cert_expiry"])
    swarm = get_editable_swarm(app.client)
    config = swarm.spec_json.get("CAConfig") or {}
    if "SigningCACert" not in ca_config:
        ca_config["ForceRotate"] = config.get("ForceRotate", 0) + 1
    swarm.spec_json["CAConfig"] = config | ca_config
    write_swarm(app.client, swarm)
    if given["detach"]:
        app.note("The CA is being replaced; swarmlet ca --wait shows the progress.")
        return
    try:
        _wait(app, limit)
    except KeyboardInterrupt:
        app.note("the replacement continues; follow it with: swarmlet ca --wait")
        raise
    app.note(_REPLACED)


def _show(app: App) -> None:
    """Print the root certificate to stdout, and the progress of any rotation to stderr."""
    app.out(get_swarm(app.client).tls_info.trust_root.rstrip())
    if line := _rotation_status(app):
        app.note(
            one_line(f"The CA is being replaced; swarmlet ca --wait shows the progress.\n{line}")
        )


def _ca_config(ca_cert: Path | None, ca_key: Path | None, cert_expiry: str) -> Json:
    """Return the fields of ``CAConfig`` that the options change."""
    if (ca_cert is None) is not (ca_key is None):
        raise UsageError(
            "a CA needs a certificate and its key", advice="add both --ca-cert and --ca-key"
        )
    config: Json = {}
    if cert_expiry:
        config["NodeCertExpiry"] = parse_duration_option("--cert-expiry", cert_expiry)
    if ca_cert and ca_key:
        config["SigningCACert"] = file_text(ca_cert.read_bytes())
        config["SigningCAKey"] = file_text(ca_key.read_bytes())
    return config


def _wait(app: App, limit: float | None) -> bool:
    """Wait until a CA rotation has finished on all nodes; False if none was in progress."""
    before = ""
    for line in poll(app, lambda: _rotation_status(app), limit):
        if not line:
            return bool(before)
        if line != before:
            before = line
            app.note(one_line(line))
    raise DidNotConverge(
        f"the CA was not replaced within {limit:g} s",
        why=before,
        advice="the replacement continues, and swarmlet ca --wait shows the progress; start any "
        "node that is down, or only if it is lost for good, run swarmlet node rm NODE",
    )


def _rotation_status(app: App) -> str:
    """Describe the progress of a CA rotation; "" if there is none."""
    swarm, nodes = get_swarm(app.client), list_objects(app.client, NODES)
    pending = [node for node in nodes if node.description.tls_info != swarm.tls_info]
    in_progress = pending or swarm.root_rotation_in_progress
    return _progress(pending, len(nodes)) if in_progress else ""


def _progress(pending: Sequence[ApiNode], total: int) -> str:
    names = [f"{node.name} ({node.status.state})" for node in pending]
    waits = f"; waiting for {name_first(names)}" if pending else ""
    return f"certificates replaced: {total - len(pending)} of {total} nodes{waits}"
