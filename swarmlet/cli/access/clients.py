"""``client``: the certificates and rights of those who use the API from other machines."""

import contextlib
import datetime as dt
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import CLIENT, FOLDER, FORMAT, STACK, list_options
from swarmlet.cli.common.output import print_object, print_warnings
from swarmlet.cli.common.removal import remove_each
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_duration_option
from swarmlet.cli.contexts import CREDENTIAL, TCP_PORT, format_host, parse_host
from swarmlet.cli.credential import encode_credential
from swarmlet.cli.daemon_ports import (
    remote_access_urls,
    set_ports,
    warn_if_no_remote_access,
    with_switches,
)
from swarmlet.cli.errors import BadValue, UsageError
from swarmlet.client.api import if_route_is_unknown, quote_segment
from swarmlet.client.dial import TlsAddress
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.daemon_ports import API
from swarmlet.model.json_types import Json
from swarmlet.runtime import durable
from swarmlet.security import ca

COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("CREATED", "CreatedAt"),
    Column("EXPIRES", "ExpiresAt"),
    Column("STATE", "State"),
    Column("ROLE", "Role"),
    Column("STACKS", "Stacks"),
    Column("LIMIT", "Limit"),
    Column("LAST USED", "LastUsedAt"),
)

#: The file names that Docker's clients expect in DOCKER_CERT_PATH.
_KEY, _CERT, _CA = "key.pem", "cert.pem", "ca.pem"

_ROLES: Final = click.Choice(("viewer", "deployer", "admin"))
_NO_LIMIT: Final = "every deployer may enter tasks and remove data"
_DEPLOY_ONLY: Final = "The deployer may neither enter tasks nor remove data."


def _certificate_options(command: Callable[..., None]) -> Callable[..., None]:
    """The options of :func:`_issue`."""
    for option in (
        click.option("--expiry", metavar="TIME", help="Validity (default 90d, or as before)."),
        click.option(
            "--manager", "managers", metavar="HOST[:PORT]", multiple=True,
            help="A manager in the credential (default: all with remote access).",
        ),
        click.option(
            "--credential", is_flag=True,
            help="Print one line for SWARMLET_CREDENTIAL; write no files.",
        ),
        click.option(
            "--out", metavar="DIR", type=FOLDER,
            help="Folder for the files (default: a new folder NAME).",
        ),
    ):  # fmt: skip
        command = option(command)
    return command


@click.command(
    epilog=example(
        "swarmlet client create laptop --out ~/.docker",
        "swarmlet client create ci --role deployer --stack shop --deploy-only --credential",
        "swarmlet client create ann --role viewer --expiry 30d",
    )
)
@click.option(
    "--role", type=_ROLES, default="admin", help="What the client may do (default admin)."
)
@click.option(
    "--stack", "stacks", metavar="STACK", type=STACK, multiple=True,
    help="A stack, or a pattern such as 'pr-*'; a viewer without any sees all.",
)  # fmt: skip
@click.option("--deploy-only", is_flag=True, help=_DEPLOY_ONLY)
@_certificate_options
@click.option(
    "--remote-access", is_flag=True, help="Also turn on remote access, as swarmlet update does."
)
@click.argument("name")
@pass_app
def create(app: App, /, name: str, **options: Json) -> None:
    """Create a key and a certificate for using the API from another machine.

    A viewer sees state, events and logs. A deployer also changes and enters its stacks. An admin
    controls the cluster and its hosts. The key is created here, and is not sent to the cluster.
    You can use a NAME again when its certificate has expired or is void.
    """
    rights = {"Name": name, "Role": options.pop("role"), "Stacks": options.pop("stacks")}
    rights["DeployOnly"] = options.pop("deploy_only")
    opens_port = options["remote_access"]
    _issue(app, name, lambda body: _register(app, body | rights, opens_port=opens_port), **options)


@click.command(
    epilog=example(
        "swarmlet client renew ci --credential", "swarmlet client renew ann --out ann-new"
    )
)
@_certificate_options
@click.argument("name", type=CLIENT)
@pass_app
def renew(app: App, /, name: str, **options: Json) -> None:
    """Create another key and certificate for a client, with the same rights.

    The earlier certificate works until it expires, or until client update --revoke-earlier.
    """
    _issue(app, name, lambda body: _post(app, name, "renew", body), **options)


def _issue(  # noqa: PLR0913 - the commands' options
    app: App,
    name: str,
    sign: Callable[[Json], Json],
    *,
    out: str | None,
    credential: bool,
    managers: tuple[str, ...],
    expiry: str | None,
    remote_access: bool = False,
) -> None:
    """Make a key, have its certificate signed, and write or print both."""
    if credential and out:
        raise UsageError("--credential writes no files", advice="leave out --out or --credential")
    if managers and not credential:
        raise UsageError("--manager has no effect without --credential", advice="add --credential")
    life = parse_duration_option("--expiry", expiry) if expiry else 0
    if expiry and not life:  # the API would take it for the default
        raise BadValue("--expiry: the time must be more than 0", advice="give a longer time")
    key = ca.new_key()
    body = {"Life": life, "SigningRequest": ca.signing_request(key).decode()}
    if credential:
        _print_credential(app, lambda: sign(body), key, managers, opens_port=remote_access)
        return
    directory = Path(out or name).expanduser()
    with _new_directory(directory):
        durable.replace_file(directory / _KEY, key)
        answer = sign(body)
        durable.replace_file(directory / _CERT, answer["Certificate"].encode())
        durable.replace_file(directory / _CA, answer["CA"].encode())
    app.out(str(directory))
    host, certs = shlex.quote(_manager_url(app)), shlex.quote(str(directory.absolute()))
    app.note(
        f"{_summary(answer)}. To use it with swarmlet and docker:\n\n"
        f"    export SWARMLET_HOST={host} SWARMLET_CERT_PATH={certs} "
        f"DOCKER_HOST={host} DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH={certs}"
    )
    warn_if_no_remote_access(app)


def _manager_url(app: App) -> str:
    """The URL of a manager with remote access; else the URL that this manager would have."""
    host = ""
    with contextlib.suppress(SwarmletError):  # the certificate is issued, so do not fail now
        if urls := remote_access_urls(app):
            return urls[0]
        host = app.swarm_info().get("NodeAddr")
    return str(TlsAddress(host or "MANAGER", TCP_PORT, Path()))


def _register(app: App, body: Json, *, opens_port: bool) -> Json:
    """Have a client's certificate signed, then turn on remote access if ``opens_port``.

    The client is revoked if that fails, or if an older manager has given it more rights.
    """
    answer = app.client.post("/swarmlet/clients/create", body)
    try:
        if "Role" not in answer and (body["Role"] != "admin" or body["Stacks"]):
            raise _older_manager("every client is an admin")
        if body["DeployOnly"] and not answer.get("DeployOnly"):
            raise _older_manager(_NO_LIMIT)
        if opens_port:
            set_ports(app, with_switches(app, {}, {API: True}), app.note)
            if not remote_access_urls(app):
                raise FailedPrecondition(
                    "the daemons' own settings keep remote access off on all managers",
                    advice="remove api_addr from their settings, and restart them",
                )
    except SwarmletError:
        app.client.delete(f"/swarmlet/clients/{quote_segment(body['Name'])}")
        raise
    print_warnings(app, answer)
    return answer


def _older_manager(fact: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"this manager has an older release of swarmlet, in which {fact}",
        advice="upgrade swarmlet on all managers, then try again",
    )


def _post(app: App, name: str, verb: str, body: Json) -> Json:
    with if_route_is_unknown(_older_manager(f"there is no client {verb}")):
        return app.client.post(f"/swarmlet/clients/{quote_segment(name)}/{verb}", body)


def _print_credential(
    app: App, sign: Callable[[], Json], key: bytes, managers: tuple[str, ...], *, opens_port: bool
) -> None:
    addresses = (parse_host(f"tcp://{host.removeprefix('tcp://')}", Path()) for host in managers)
    hosts = list(map(format_host, addresses))
    if not (hosts or opens_port or remote_access_urls(app)):
        raise FailedPrecondition(
            "a credential names its managers, and none has remote access",
            advice="turn it on with swarmlet update --remote-access, or add --manager HOST",
        )
    answer = sign()
    hosts = hosts or remote_access_urls(app)
    files = {_KEY: key, _CERT: answer["Certificate"].encode(), _CA: answer["CA"].encode()}
    app.out(encode_credential(answer["Name"], hosts, files))
    app.note(
        f"{_summary(answer)}, for {', '.join(hosts)}.\n"
        f"Store this line as the secret variable {CREDENTIAL}; it is not shown again."
    )


def _rights(client: Json) -> str:
    """A client's rights as text, such as ``deployer of shop``."""
    role = str(client.get("Role", "admin"))
    role += " (deploy only)" if role == "deployer" and client.get("DeployOnly") else ""
    return role if role == "admin" else f"{role} of {', '.join(client['Stacks']) or 'all stacks'}"


def _summary(client: Json) -> str:
    return f"Valid as {_rights(client)} until {client['ExpiresAt'][:10]}"


def _last_use(certificate: Json) -> str:
    if used_at := certificate.get("LastUsedAt"):
        return f"{dt.datetime.fromisoformat(used_at).astimezone():%Y-%m-%d %H:%M}"
    return "-"


def _validity(certificate: Json) -> str:
    return f"expires {certificate['ExpiresAt'][:10]}, last used {_last_use(certificate)}"


@contextlib.contextmanager
def _new_directory(directory: Path) -> Iterator[None]:
    """Create a directory for certificates. Refuses to overwrite any; cleans up after an error."""
    files = [directory / name for name in (_KEY, _CERT, _CA)]
    for file in files:
        if file.exists():
            raise BadValue(f"{file} already exists", advice="choose another folder with --out")
    created = not directory.exists()
    with contextlib.ExitStack() as undo:
        undo.callback(_remove, files, directory if created else None)
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            yield
        except OSError as exc:
            raise BadValue(f"cannot write to {directory}", why=exc.strerror or str(exc)) from exc
        undo.pop_all()


def _remove(files: list[Path], directory: Path | None) -> None:
    with contextlib.suppress(OSError):
        for file in files:
            file.unlink(missing_ok=True)
        if directory is not None:
            directory.rmdir()


@click.command(epilog=example("swarmlet client ls"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the clients that have a certificate, with their rights.

    A certificate is void if the CA was replaced after it was created: use client renew.
    """
    clients = app.client.get("/swarmlet/clients") or ()
    rows = [
        {
            "Name": client["Name"],
            "CreatedAt": client["CreatedAt"][:10],
            "ExpiresAt": client["ExpiresAt"][:10],
            "LastUsedAt": _last_use(client),
            "State": "expired" if client["Expired"] else "void" if client["Void"] else "valid",
            "Role": client.get("Role", "admin"),
            "Stacks": ",".join(client.get("Stacks") or ()) or "all",
            "Limit": "deploy-only" if client.get("DeployOnly") else "-",
        }
        for client in clients
    ]
    print_table(app, COLUMNS, rows, key="Name")
    for client in clients:
        for certificate in client.get("Earlier", ()):
            app.note(f"{client['Name']} also has an earlier certificate: {_validity(certificate)}")


@click.command(epilog=example("swarmlet client rm laptop"))
@click.argument("name", nargs=-1, required=True, type=CLIENT)
@pass_app
def rm(app: App, name: tuple[str, ...]) -> None:
    """Revoke the certificates of clients. Their connections end within a second."""
    remove_each(app, "/swarmlet/clients", name)


@click.command(
    epilog=example(
        "swarmlet client update ci --stack-add blog",
        "swarmlet client update ann --role viewer --stack shop",
    )
)
@click.option("--role", type=_ROLES, help="What the client may do.")
@click.option("--stack", metavar="STACK", type=STACK, multiple=True, help="Replace its stacks.")
@click.option("--stack-add", metavar="STACK", type=STACK, multiple=True, help="Add a stack.")
@click.option("--stack-rm", metavar="STACK", type=STACK, multiple=True, help="Remove a stack.")
@click.option("--all-stacks", is_flag=True, help="Let a viewer see all stacks.")
@click.option("--deploy-only/--no-deploy-only", default=None, help=_DEPLOY_ONLY)
@click.option("--revoke-earlier", is_flag=True, help="Revoke all but its newest certificate.")
@click.argument("name", type=CLIENT)
@pass_app
def update(app: App, /, name: str, *, all_stacks: bool, **options: Json) -> None:
    """Change the role or the stacks of a client.

    Its certificate stays valid, and its open connections end within a second.
    """
    stack, deploy_only = options["stack"], options["deploy_only"]
    if all_stacks and (stack or options["stack_add"] or options["stack_rm"]):
        raise UsageError(
            "--all-stacks contradicts the options that name stacks", advice="give only one"
        )
    body = {
        "Role": options["role"] or "",
        "Stacks": stack if stack or all_stacks else None,
        "AddStacks": options["stack_add"],
        "RemoveStacks": options["stack_rm"],
        "DeployOnly": deploy_only,
        "RevokeEarlier": options["revoke_earlier"],
    }
    if not (any(body.values()) or all_stacks) and deploy_only is None:
        raise UsageError("there is nothing to change", advice="give --role, or a --stack option")
    if deploy_only and not all("DeployOnly" in c for c in app.client.get("/swarmlet/clients")):
        raise _older_manager(_NO_LIMIT)  # it would apply all but this limit
    answer = _post(app, name, "update", body)
    app.out(name)
    print_warnings(app, answer)
    app.note(f"{name} is now {_rights(answer)}")


@click.command(epilog=example("swarmlet client whoami"))
@FORMAT
@pass_app
def whoami(app: App) -> None:
    """Show the name and the rights with which the daemon serves you, and when they end."""
    # In releases without roles, every client is an admin.
    caller = app.client.find("/swarmlet/whoami") or {"Name": "", "Role": "admin", "Stacks": []}
    if app.style != "table":
        print_object(app, caller)
    else:
        app.out(f"{caller['Name']}: {_rights(caller)}" if caller["Name"] else _rights(caller))
        if "ExpiresAt" in caller:
            app.out(f"this certificate {_validity(caller)}")
