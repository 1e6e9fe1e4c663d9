"""Autoscaled services for tests."""

from tests.fakes.world import a_network, a_service


def scale_labels(**values):
    """``swarmlet.scale.*`` labels; None leaves one out."""
    return {
        f"swarmlet.scale.{key.replace('_', '-')}": str(value)
        for key, value in values.items()
        if value is not None
    }


def autoscaled(replicas=2, **values):
    """A service in the network ``net`` that reserves one CPU."""
    labels = scale_labels(**{"max": 20} | values) | {"swarmlet.prometheus": "http://127.0.0.1:1"}
    return a_service(replicas=replicas, labels=labels, cpus=1, networks=(a_network().id,))
