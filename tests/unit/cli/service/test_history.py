"""How ``service history`` compares two specs and sums up their differences."""

from swarmlet.display.changes import summarize_fields
from swarmlet.model.json_types import Json
from swarmlet.model.spec_diff import diff_specs


def test_service_history_needs_a_service_name(cli):
    assert cli("service", "history").status == 2


def test_change_summary_lists_image_and_replicas_first():
    before: Json = {
        "Labels": {"com.docker.stack.image": "a"},
        "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {"ContainerSpec": {"Image": "a", "Env": ["A=1"]}},
    }
    after: Json = {
        "Labels": {"com.docker.stack.image": "b", "zone": "x"},
        "Mode": {"Replicated": {"Replicas": 3}},
        "TaskTemplate": {"ContainerSpec": {"Image": "b", "Env": ["A=2"]}, "ForceUpdate": 1},
    }
    assert summarize_fields(diff_specs(before, after)) == (
        "image a → b, replicas 2 → 3, tasks restarted, Labels.zone, Env"
    )
    pinned: Json = {"TaskTemplate": {"ContainerSpec": {"Image": "a@sha256:0"}}}
    newer: Json = {"TaskTemplate": {"ContainerSpec": {"Image": "a@sha256:1"}}}
    assert summarize_fields(diff_specs(pinned, newer)) == "image a (another digest)"


def test_lists_are_compared_by_item_and_a_new_order_is_a_change():
    first, second, third = (
        {"Env": env} for env in (["A=1", "B=1"], ["A=1", "B=2"], ["B=1", "A=1"])
    )
    assert [(d.before, d.after) for d in diff_specs(first, second)] == [(["B=1"], ["B=2"])]
    assert [(d.before, d.after) for d in diff_specs(first, third)] == [(first["Env"], third["Env"])]
