"""``client``: the certificates and rights of those who use the API from other machines."""

import contextlib
import datetime as dt
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click
import msgspec
from msgspec import UNSET

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import CLIENT, FOLDER, FORMAT, STACK, list_options
from swarmlet.cli.common.output import print_object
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
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.dial import TlsAddress
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.api import clients
from swarmlet.model.api.clients import (
    CallerReport,
    CertificateRequest,
    ClientChange,
    ClientReport,
    NewClient,
    SignedClient,
)
from swarmlet.model.daemon_ports import API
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


class _CertificateOptions(TypedDict):
    expiry: str | None
    managers: tuple[str, ...]
    credential: bool
    out: str | None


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
    help="A stack, or a pattern such as 'pr-*'. Without this option, a viewer sees all stacks.",
)  # fmt: skip
@click.option("--deploy-only", is_flag=True, help=_DEPLOY_ONLY)
@_certificate_options
@click.option(
    "--remote-access", is_flag=True, help="Also turn on remote access, as swarmlet update does."
)
@click.argument("name")
@pass_app
def create(
    app: App,
    /,
    name: str,
    *,
    role: str,
    stacks: tuple[str, ...],
    deploy_only: bool,
    remote_access: bool,
    **options: Unpack[_CertificateOptions],
) -> None:
    """Create a key and a certificate for using the API from another machine.

    A viewer sees state, events and logs. A deployer can also change its stacks and run commands in
    their tasks. An admin controls the cluster and its hosts. The key is created here, and is not
    sent to the cluster. You can use a NAME again when its certificate has expired or is void.
    """

    def sign(request: CertificateRequest) -> SignedClient:
        new = NewClient(
            signing_request=request.signing_request,
            life=request.life,
            name=name,
            role=role,
            stacks=stacks,
            deploy_only=deploy_only,
        )
        return _register(app, new, opens_port=remote_access)

    _issue(app, name, sign, remote_access=remote_access, **options)


@click.command(
    epilog=example(
        "swarmlet client renew ci --credential", "swarmlet client renew ann --out ann-new"
    )
)
@_certificate_options
@click.argument("name", type=CLIENT)
@pass_app
def renew(app: App, /, name: str, **options: Unpack[_CertificateOptions]) -> None:
    """Create another key and certificate for a client, with the same rights.

    The earlier certificate works until it expires, or until you run client update --revoke-earlier.
    """

    def sign(request: CertificateRequest) -> SignedClient:
        with if_route_is_unknown(_older_manager("there is no client renew")):
            return ask(app.client, clients.RENEW, request, id=name)

    _issue(app, name, sign, **options)


def _issue(  # noqa: PLR0913 - the commands' options
    app: App,
    name: str,
    sign: Callable[[CertificateRequest], SignedClient],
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
    body = CertificateRequest(signing_request=ca.signing_request(key).decode(), life=life)
    if credential:
        _print_credential(app, lambda: sign(body), key, managers, opens_port=remote_access)
        return
    directory = Path(out or name).expanduser()
    with _new_directory(directory):
        durable.replace_file(directory / _KEY, key)
        answer = sign(body)
        durable.replace_file(directory / _CERT, answer.certificate.encode())
        durable.replace_file(directory / _CA, answer.ca.encode())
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
        host = get_info(app.client).swarm.node_addr
    return str(TlsAddress(host or "MANAGER", TCP_PORT, Path()))


def _register(app: App, body: NewClient, *, opens_port: bool) -> SignedClient:
    """Have a client's certificate signed, then turn on remote access if ``opens_port``.

    The client is revoked if that fails, or if an older manager has given it more rights.
    """
    answer = ask(app.client, clients.CREATE, body)
    try:
        if not answer.role and (body.role != "admin" or body.stacks):
            raise _older_manager("every client is an admin")
        if body.deploy_only and not answer.deploy_only:
            raise _older_manager(_NO_LIMIT)
        if opens_port:
            set_ports(app, with_switches(app, {}, {API: True}), app.note)
            if not remote_access_urls(app):
                raise FailedPrecondition(
                    "the daemons' own settings keep remote access off on all managers",
                    advice="remove api_addr from their settings, and restart them",
                )
    except SwarmletError:
        ask(app.client, clients.REMOVE, id=body.name)
        raise
    for warning in answer.warnings:
        app.warn(warning)
    return answer


def _older_manager(fact: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"this manager has an older release of swarmlet, in which {fact}",
        advice="upgrade swarmlet on all managers, then try again",
    )


def _print_credential(
    app: App,
    sign: Callable[[], SignedClient],
    key: bytes,
    managers: tuple[str, ...],
    *,
    opens_port: bool,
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
    files = {_KEY: key, _CERT: answer.certificate.encode(), _CA: answer.ca.encode()}
    app.out(encode_credential(answer.name, hosts, files))
    app.note(
        f"{_summary(answer)}, for {', '.join(hosts)}.\n"
        f"Store this line as the secret variable {CREDENTIAL}; it is not shown again."
    )


def _rights(client: ClientReport | CallerReport) -> str:
    """A client's rights as text, such as ``deployer of shop``."""
    role = client.role or "admin"
    role += " (deploy only)" if role == "deployer" and client.deploy_only else ""
    return role if role == "admin" else f"{role} of {', '.join(client.stacks) or 'all stacks'}"


def _summary(client: ClientReport) -> str:
    return f"Valid as {_rights(client)} until {client.expires_at[:10]}"


def _last_use(used_at: str | None) -> str:
    if used_at:
        return f"{dt.datetime.fromisoformat(used_at).astimezone():%Y-%m-%d %H:%M}"
    return "-"


def _validity(expires_at: str, used_at: str | None) -> str:
    return f"expires {expires_at[:10]}, last used {_last_use(used_at)}"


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
    listed = ask(app.client, clients.LIST)
    rows = [
        {
            "Name": client.name,
            "CreatedAt": client.created_at[:10],
            "ExpiresAt": client.expires_at[:10],
            "LastUsedAt": _last_use(client.last_used_at),
            "State": "expired" if client.expired else "void" if client.void else "valid",
            "Role": client.role or "admin",
            "Stacks": ",".join(client.stacks) or "all",
            "Limit": "deploy-only" if client.deploy_only else "-",
        }
        for client in listed
    ]
    print_table(app, COLUMNS, rows, key="Name")
    for client in listed:
        for earlier in client.earlier:
            validity = _validity(earlier.expires_at, earlier.last_used_at)
            app.note(f"{client.name} also has an earlier certificate: {validity}")


@click.command(epilog=example("swarmlet client rm laptop"))
@click.argument("name", nargs=-1, required=True, type=CLIENT)
@pass_app
def rm(app: App, name: tuple[str, ...]) -> None:
    """Revoke the certificates of clients. Their connections end within a second."""
    remove_each(app, clients.REMOVE, name)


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
def update(  # noqa: PLR0913 - its options
    app: App,
    name: str,
    *,
    role: str | None,
    stack: tuple[str, ...],
    stack_add: tuple[str, ...],
    stack_rm: tuple[str, ...],
    all_stacks: bool,
    deploy_only: bool | None,
    revoke_earlier: bool,
) -> None:
    """Change the role or the stacks of a client.

    Its certificate stays valid, and its open connections end within a second.
    """
    if all_stacks and (stack or stack_add or stack_rm):
        raise UsageError(
            "--all-stacks contradicts the options that name stacks", advice="give only one"
        )
    change = ClientChange(
        role=role or "",
        stacks=stack if stack or all_stacks else None,
        add_stacks=stack_add,
        remove_stacks=stack_rm,
        deploy_only=deploy_only,
        revoke_earlier=revoke_earlier,
    )
    if change == ClientChange():
        raise UsageError("there is nothing to change", advice="give --role, or a --stack option")
    if deploy_only and any(c.deploy_only is UNSET for c in ask(app.client, clients.LIST)):
        raise _older_manager(_NO_LIMIT)  # it would apply all but this limit
    with if_route_is_unknown(_older_manager("there is no client update")):
        changed = ask(app.client, clients.UPDATE, change, id=name)
    app.out(name)
    for warning in changed.warnings:
        app.warn(warning)
    app.note(f"{name} is now {_rights(changed)}")


@click.command(epilog=example("swarmlet client whoami"))
@FORMAT
@pass_app
def whoami(app: App) -> None:
    """Show your client name and your rights in the cluster, and when they expire."""
    # In releases without roles, every client is an admin.
    caller = find(app.client, clients.WHOAMI) or CallerReport(name="", role="admin")
    if app.style != "table":
        print_object(app, msgspec.json.decode(msgspec.json.encode(caller)))
        return
    app.out(f"{caller.name}: {_rights(caller)}" if caller.name else _rights(caller))
    if caller.expires_at:
        app.out(f"this certificate {_validity(caller.expires_at, caller.last_used_at or None)}")
