"""Which engines are asked for an image's volumes if its registry does not answer."""

from contextlib import ExitStack
from functools import partial

import pytest


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=2)


def engines_asked(cluster, image: str) -> tuple[list[str], list[str]]:
    """The volumes of an image, and the machines whose engines were asked for them."""
    asked: list[str] = []
    with ExitStack() as stack:
        for name, machine in cluster.machines.items():
            stack.enter_context(
                machine.engine.fault("/images/.*/json", partial(asked.append, name))
            )
        volumes = cluster.get(f"/swarmlet/images/volumes?image={image}")["Volumes"]
    return volumes, sorted(asked)


def test_one_engine_that_runs_a_digest_answers_for_all_but_a_tag_may_differ_on_each(cluster):
    cluster.ok("update", "--image-mirror=false")
    image = cluster.world.registry.push("db:17", volumes=["/data"])
    cluster.ok("service", "create", "--name=db", "--constraint=node.hostname==n2", "db:17")
    cluster.world.registry.throttled = {"daemon"}
    assert engines_asked(cluster, image) == (["/data"], ["n2"])
    assert engines_asked(cluster, "db:17")[1] == ["n1", "n2", "n3"]
