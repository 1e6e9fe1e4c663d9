"""``update``: the settings of the cluster."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster.autolock import print_unlock_key
from swarmlet.cli.cluster.encryption import set_encryption
from swarmlet.cli.common.generated_options import GeneratedValues, as_generated
from swarmlet.cli.common.known_settings import removed_headers_note, require_known
from swarmlet.cli.common.options import AUTOLOCK
from swarmlet.cli.common.services import list_services
from swarmlet.cli.common.times import parse_duration_option
from swarmlet.cli.daemon_ports import set_ports, with_switches
from swarmlet.cli.errors import UsageError, parse_option
from swarmlet.cli.https.dns_check import check_dns_settings
from swarmlet.client.system import get_editable_swarm, write_swarm
from swarmlet.model import daemon_ports, encryption, newer_settings, quantities
from swarmlet.model.basic_labels import DOWN_AFTER, SUSPECT_AFTER
from swarmlet.model.cluster_name import parse_name
from swarmlet.model.https.settings import PROXY_PROTOCOL, TRUSTED_PROXIES
from swarmlet.model.json_types import Json
from swarmlet.model.labels import Label, Place
from swarmlet.model.service_guards import loosened_by_settings
from swarmlet.model.service_labels import SETTINGS

HISTORY: Final = click.option(
    "--task-history-limit",
    type=int,
    help="Number of tasks to keep for each slot, the present one included.",
)
HEARTBEAT: Final = click.option(
    "--dispatcher-heartbeat", metavar="TIME", help="Time between two heartbeats of a node."
)
CERT_EXPIRY: Final = click.option(
    "--cert-expiry", metavar="TIME", help="Validity of node certificates."
)


class ClusterSpecOptions(TypedDict):
    """The options that ``init`` and ``update`` share."""

    task_history_limit: int | None
    dispatcher_heartbeat: str | None
    cert_expiry: str | None


class _UpdateOptions(ClusterSpecOptions):
    suspect_after: str | None
    down_after: str | None
    remote_access: bool | None
    metrics: bool | None
    web: bool | None
    generated: GeneratedValues


@click.command(
    epilog=example(
        "swarmlet update --remote-access --metrics",
        "swarmlet update --task-history-limit 3",
        "swarmlet update --suspect-after 3s --down-after 10s",
        "swarmlet update --placement-strategy pack --rebalance-after 1m",
    )
)
@click.option(
    "--name", metavar="NAME", help="Name of the cluster in the dashboard, web page and messages."
)
@HISTORY
@HEARTBEAT
@CERT_EXPIRY
@AUTOLOCK
@click.option("--no-autolock", is_flag=True, help="Managers need no key after a restart.")
@click.option(
    "--suspect-after", metavar="TIME", help="Time without heartbeats after which a node is suspect."
)
@click.option(
    "--down-after", metavar="TIME", help="Time without heartbeats after which a node is down."
)
@click.option(
    "--remote-access/--no-remote-access",
    default=None,
    help="Managers serve clients with a certificate, on port 2376.",
)
@click.option(
    "--metrics/--no-metrics",
    default=None,
    help="Nodes serve metrics without a password, on port 9377 of their advertised address.",
)
@click.option("--web/--no-web", default=None, help="Managers serve the web page, on port 9378.")
@pass_app
def update(
    app: App,
    /,
    *,
    name: str | None,
    autolock: bool | None,
    no_autolock: bool,
    **given: Unpack[_UpdateOptions],
) -> None:
    """Change settings of the cluster itself.

    To change a service, use service update. To install a new version of swarmlet, use upgrade.
    """
    encrypt = given["generated"].switches.get(encryption.LABEL.flag)
    autolock = False if no_autolock else autolock
    new_name = "" if name is None else parse_option("--name", parse_name, name)
    labels = _label_values(given)
    switches = {
        daemon_ports.API: given["remote_access"],
        daemon_ports.METRICS: given["metrics"],
        daemon_ports.WEB: given["web"],
    }
    sections = spec_sections(given)
    if autolock is not None:
        sections["EncryptionConfig"] = {"AutoLockManagers": autolock}
    port_labels = with_switches(app, daemon_ports.select_labels(labels), switches)
    labels = {name: text for name, text in labels.items() if name not in port_labels}
    if not (sections or labels or port_labels or new_name) and encrypt is None:
        raise UsageError("nothing to change", advice="give at least one option; --help lists them")
    require_known(app, newer_settings.of_cluster(labels))
    check_dns_settings(app, labels)
    if encrypt is not None:
        set_encryption(app, enabled=encrypt)
    if sections or labels or new_name:
        _update_spec(app, sections, labels, new_name)
    if autolock:
        app.out(print_unlock_key(app))
    if port_labels:  # last, because it may close the port that this command uses
        set_ports(app, port_labels)


def _update_spec(app: App, sections: Json, labels: dict[str, str], new_name: str) -> None:
    swarm = get_editable_swarm(app.client)
    spec = swarm.spec_json
    if new_name:
        spec["Name"] = new_name
    for name, fields in sections.items():
        spec[name] = (spec.get(name) or {}) | fields
    old_labels = swarm.details.spec.labels
    if labels:
        merged = old_labels | labels
        spec["Labels"] = {name: text for name, text in merged.items() if text or name not in labels}
    if labels.keys() & {SUSPECT_AFTER.name, DOWN_AFTER.name}:
        _warn_of_times(app, spec["Labels"])
    if labels.keys() & {TRUSTED_PROXIES.name, PROXY_PROTOCOL.name}:
        services = (service.spec for service in list_services(app))
        for text in loosened_by_settings(old_labels, spec["Labels"], services):
            app.warn(text)
    write_swarm(app.client, swarm)
    app.note("The cluster's settings were changed.")
    if labels.get(TRUSTED_PROXIES.name):
        for line in removed_headers_note(app):
            app.note(line)


def _label_option(label: Label[Any]) -> click.Option:
    return click.Option(
        [label.flag if label.metavar else f"{label.flag}/--no-{label.flag.strip('-')}"],
        metavar=label.metavar or None,
        default=None,
        multiple=label.is_list,
        help=label.help,
    )


_LABELS_WITH_FLAG: Final = [label for label in SETTINGS[Place.CLUSTER].values() if label.flag]
update.params += [as_generated(_label_option(label)) for label in _LABELS_WITH_FLAG]


def _label_values(given: _UpdateOptions) -> dict[str, str]:
    """Validate the options that are cluster labels. "" removes a label."""
    labels = {}
    for name, flag, time in (
        (SUSPECT_AFTER.name, "--suspect-after", given["suspect_after"]),
        (DOWN_AFTER.name, "--down-after", given["down_after"]),
    ):
        if time is not None:
            labels[name] = f"{parse_duration_option(flag, time) / quantities.NANOS:g}"
    for label in _LABELS_WITH_FLAG:
        if label is encryption.LABEL:  # changed in stages, by set_encryption
            continue
        value = given["generated"].by_flag.get(label.flag)
        if isinstance(value, tuple):
            value = ",".join(value)
        if isinstance(value, str) and value and label.metavar == "FILE":
            value = parse_option(label.flag, partial(_read_setting, label), value)
        if (text := str(value).lower() if isinstance(value, bool) else value) is not None:
            labels[label.name] = text
        if text:
            parse_option(label.flag, label.parse, text)
    return labels


def _read_setting(label: Label[str], path: str) -> str:
    """The label's value from a file. Raises ValueError."""
    try:
        with click.open_file(path, "rb") as file:
            return label.parse(file.read(1 << 20).decode(errors="ignore"))
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error


def _warn_of_times(app: App, labels: Mapping[str, str]) -> None:
    suspect, down = labels.get(SUSPECT_AFTER.name), labels.get(DOWN_AFTER.name)
    if suspect and down and float(down) < float(suspect):
        app.warn(f"--down-after is shorter than --suspect-after: {suspect}s is used for both")


def spec_sections(given: ClusterSpecOptions) -> Json:
    """The fields of the cluster's spec that the options of both ``init`` and ``update`` set."""
    sections: Json = {}
    if (limit := given["task_history_limit"]) is not None:
        sections["Orchestration"] = {"TaskHistoryRetentionLimit": limit}
    if (text := given["dispatcher_heartbeat"]) is not None:
        period = parse_duration_option("--dispatcher-heartbeat", text)
        sections["Dispatcher"] = {"HeartbeatPeriod": period}
    if (text := given["cert_expiry"]) is not None:
        sections["CAConfig"] = {"NodeCertExpiry": parse_duration_option("--cert-expiry", text)}
    return sections
