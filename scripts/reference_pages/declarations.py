"""The pages of labels, settings and metrics, from the objects that declare them."""

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import swarmlet
from scripts.reference_pages.markdown import Undescribed, code, codes, prose, table
from swarmlet import config, daemon_command
from swarmlet.cli.system.man import ENVIRONMENT
from swarmlet.model.labels import Label, Place
from swarmlet.model.service_labels import SETTINGS
from swarmlet.obs.metrics import Metric

PACKAGE: Final = Path(swarmlet.__file__).parent

_HOW_TO_SET: Final = {
    Place.SERVICE: (
        "Set them with the option of `swarmlet service create` and `service update`, with "
        "`--label`, or in a stack file below `deploy.labels` or "
        "[`deploy.x-swarmlet`](../stack-files.md#the-x-swarmlet-settings)."
    ),
    Place.CONTAINER: (
        "Set them with the option, with `--container-label`, or in a stack file below a service's "
        "`labels` or `deploy.x-swarmlet`."
    ),
    Place.CLUSTER: "Set them with the options of [`swarmlet update`](commands.md#swarmlet-update).",
}


def labels_page() -> Iterator[str]:
    yield "# Labels"
    yield "Labels carry the settings that Docker's API lacks, so they work with every client."
    for place, labels in SETTINGS.items():
        if labels:
            yield f"## Labels of {place.value}"
            if place in _HOW_TO_SET:
                yield _HOW_TO_SET[place]
            rows = (_label_row(labels[name]) for name in sorted(labels))
            yield table(("label", "option", "meaning"), rows)


def _label_row(label: Label[Any]) -> tuple[str, str, str]:
    if not label.help:
        raise Undescribed(f"the Label {label.name} needs a help text")
    option = f"{label.flag} {label.metavar}".strip() if label.flag else ""
    return code(label.name), code(option), prose(label.help)


def settings_page() -> Iterator[str]:
    yield "# Settings"
    yield (
        "The settings of the whole cluster are the options of "
        "[`swarmlet update`](commands.md#swarmlet-update). This page has those of one machine."
    )
    yield "## The daemon"
    yield (
        f'Each setting is a line in `{config.DEFAULT_FILE}`, such as `log_level = "debug"`. '
        f"A variable such as `{config.ENV_PREFIX}LOG_LEVEL` overrides the file, and an option such "
        "as `swarmlet daemon --log-level` overrides both. Restart the daemon after a change."
    )
    options = {param.name: param for param in daemon_command.command.params}
    rows = (_setting_row(options[name]) for name in sorted(config.DaemonConfig.__struct_fields__))
    yield table(("setting", "value", "default", "meaning"), rows)
    yield "## The command line"
    rows = ((codes(names.split(", ")), prose(meaning)) for names, meaning in ENVIRONMENT)
    yield table(("variable", "meaning"), rows)


def _setting_row(option: click.Option) -> tuple[str, str, str, str]:
    values = getattr(option.type, "choices", [option.metavar])
    default = getattr(config.DaemonConfig(), option.name)
    return code(option.name), codes(values), code(default), prose(option.help)


def metrics_page() -> Iterator[str]:
    yield "# Metrics"
    yield (
        "Each node [serves its own](../operating.md#metrics), beside the usual `process_…` metrics "
        'of its daemon. Those marked "leader only" describe the whole cluster.'
    )
    rows = (
        (code(metric.name), _metric_type(metric), codes(metric.labels), prose(metric.help))
        for metric in sorted(_metrics())
    )
    yield table(("metric", "type", "labels", "meaning"), rows)


def _metrics() -> set[Metric]:
    paths = (path for path in PACKAGE.rglob("*.py") if "Metric(" in path.read_text())
    names = (".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts) for path in paths)
    values = (value for name in names for value in vars(importlib.import_module(name)).values())
    return {value for value in values if isinstance(value, Metric)}


def _metric_type(metric: Metric) -> str:
    if metric.buckets:
        return "histogram"
    return "counter" if metric.name.endswith("_total") else "gauge"
