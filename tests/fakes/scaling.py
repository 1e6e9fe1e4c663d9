"""Autoscaled services for tests."""

from swarmlet.model.objects import ScalingStatus
from swarmlet.state.commands import ScaleService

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


def rescale(world, replicas, service_id="web", **status):
    """Set the number of replicas as the autoscaler does."""
    version = world.found(service_id).version
    status = ScalingStatus(**status)
    world.ok(ScaleService(id=service_id, expect=version, replicas=replicas, status=status))
