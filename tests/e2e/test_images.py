"""The cluster's own copies of images. The last worker runs Podman, if this machine has it."""

import json
import platform
import re
import shutil
import sys
from pathlib import Path
from random import Random

import pytest
from swarmlet.cli.images import new_layers
from swarmlet.model.constraints import normalize_architecture
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e import registry
from tests.e2e.cluster import IMAGE, eventually
from tests.fakes.images import image_blobs, index_of, oci_archive, tar_of

HOSTS = (1, 2)
PODMAN = {"w2": str(Path(__file__).with_name("podman_engine"))} if shutil.which("podman") else {}
OPTIONS = PlaygroundOptions(engines=PODMAN)

STACK = """
services:
  app:
    build: .
    command: sleep 100000
    stop_grace_period: 0s
    deploy: {mode: global, update_config: {parallelism: 0, monitor: 1ms}}
"""


@pytest.fixture(autouse=True)
def nobody(tmp_path, monkeypatch):
    """Use an empty Docker config, so that the user's registry logins have no effect."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "nobody"))
    monkeypatch.delenv("DOCKER_HOST", raising=False)


def layer_with(word):
    return tar_of({"bin/busybox": Path("/bin/busybox").read_bytes(), "word": word})


def stored(cluster, repository):
    return [i for i in cluster.get("m1", "/swarmlet/images") if i["Repository"] == repository]


def received(cluster, host):
    text = b"".join(cluster.client(host).stream("/swarmlet/metrics")).decode()
    return float(re.search(r"\nswarmlet_image_received_bytes_total (\S+)", text)[1])


def word_on(cluster, host, service):
    (container,) = eventually(
        lambda: cluster.containers_on(host, service),
        f"{service} runs on {host}",
        seen=lambda: [task["Status"] for task in cluster.tasks(service)],
    )
    pid = cluster.client(host).get(f"/containers/{container['Id']}/json")["State"]["Pid"]
    return Path(f"/proc/{pid}/root/word").read_text().strip()


def run_on(cluster, host, service, image, *options):
    """Run an image as a service on a host; returns the content of its file /word."""
    options = (*options, f"--constraint=node.hostname=={host}", "--stop-grace-period=0s")
    command = ("/bin/busybox", "sleep", "100000")
    cluster.docker("m1", "service", "create", "-d", f"--name={service}", *options, image, *command)
    return word_on(cluster, host, service)


def test_a_rebuilt_stack_transfers_only_the_changed_layer(cluster, tmp_path):
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY big /\nCOPY word /\n")
    (tmp_path / "big").write_bytes(Random(1).randbytes(3_000_000))
    (tmp_path / "stack.yml").write_text(STACK)
    totals = []
    for word in ("one", "two"):
        (tmp_path / "word").write_text(word)
        cluster.swarmlet("m1", "stack", "deploy", "--build", "-c", f"{tmp_path}/stack.yml", "s")
        assert {word_on(cluster, host, "s_app") for host in cluster.hosts} == {word}
        totals.append(received(cluster, "w1") + received(cluster, "w2"))
    assert totals[0] > 6_000_000
    assert 0 < totals[1] - totals[0] < 20_000
    old, new = sorted(stored(cluster, "s_app"), key=lambda image: image["Tags"])
    spec = cluster.get("m1", "/services/s_app")["Spec"]
    assert spec["TaskTemplate"]["ContainerSpec"]["Image"] == f"s_app:latest@{new['Digest']}"

    refusal = cluster.swarmlet("m1", "image", "rm", f"s_app@{old['Digest']}", check=False)
    assert "can roll back to it: s_app" in refusal.stderr
    cluster.remove("s_app")
    assert "IMAGE STORE" in cluster.swarmlet("m1", "system", "df").stdout
    cluster.swarmlet("m1", "system", "prune", "--yes")
    assert [image["Digest"] for image in stored(cluster, "s_app")] == [new["Digest"]]
    cluster.swarmlet("m1", "update", "--image-keep=1s")
    eventually(
        lambda: not any(cluster.get(h, "/swarmlet/images/usage")["Size"] for h in cluster.hosts),
        "the unused image leaves all disks",
    )
    cluster.swarmlet("m1", "update", "--image-keep=")


def declared_volumes(cluster, image):
    return cluster.client("m1").get("/swarmlet/images/volumes", {"image": image})["Volumes"]


def test_a_multi_platform_image_gives_each_engine_its_platform(cluster, tmp_path):
    own = normalize_architecture(platform.machine())
    layer = layer_with(b"native")
    native, foreign = image_blobs(layer, architecture=own), image_blobs(b"x", architecture="s390x")
    index = index_of(**{"s390x": foreign[-1], own: native[-1]})
    (tmp_path / "multi.tar").write_bytes(oci_archive(*native, *foreign, index))
    cluster.swarmlet("m1", "image", "push", "--input", f"{tmp_path}/multi.tar", "team/multi:2")
    (image,) = stored(cluster, "team/multi")
    assert image["Platforms"] == ["linux/s390x", f"linux/{own}"]
    assert declared_volumes(cluster, "team/multi:2") == []  # from the store: no engine has it yet
    assert run_on(cluster, "w1", "pinned", "team/multi:2") == "native"
    assert run_on(cluster, "w2", "unpinned", "team/multi:2", "--no-resolve-image") == "native"


def test_the_image_cache_resolves_a_tag_while_the_registry_is_down(cluster, tmp_path):
    with registry.running(cluster.playground.record.gateway, tmp_path) as public:
        public.push(cluster, "open:1", "open", "--change=VOLUME /cache")
        assert declared_volumes(cluster, f"{public.address}/open:1") == ["/cache"]
        assert declared_volumes(cluster, f"{public.address}/open:2") is None
        cluster.swarmlet("m1", "update", "--image-cache", f"http://{public.address}")
        assert run_on(cluster, "w1", "first", f"{public.address}/open:1") == "open"
    assert run_on(cluster, "w2", "second", f"{public.address}/open:1") == "open"


def deploy_on(cluster, folder, host, image, *options, stack="shop", check=True):
    service = {
        "image": image,
        "command": "sleep 100000",
        "stop_grace_period": "0s",
        "deploy": {
            "placement": {"constraints": [f"node.hostname=={host}"]},
            "update_config": {"monitor": "1ms"},
        },
    }
    (folder / "stack.yml").write_text(json.dumps({"services": {"app": service}}))
    words = ("stack", "deploy", *options, "-c", f"{folder}/stack.yml", stack)
    return cluster.swarmlet("m1", *words, check=check)


def test_a_private_image_starts_anywhere_without_its_registry_but_only_for_its_stack(
    cluster, tmp_path, monkeypatch
):
    with registry.running(cluster.playground.record.gateway, tmp_path, login=True) as private:
        monkeypatch.setenv("DOCKER_CONFIG", str(private.login(tmp_path / "login")))
        image = f"{private.address}/shut:latest"
        for word in ("one", "two"):
            digest = private.push(cluster, "shut:latest", word)
            deploy_on(cluster, tmp_path, "w1", image, "--with-registry-auth")
    assert "which release" in deploy_on(cluster, tmp_path, "m1", image, check=False).stderr

    deploy_on(cluster, tmp_path, "m1", f"{image}@{digest}", "--detach", stack="other")
    eventually(
        lambda: any(
            "No such image" in t["Status"].get("Err", "") for t in cluster.tasks("other_app")
        ),
        "another stack does not get the copy",
    )
    cluster.remove("other_app")

    deploy_on(cluster, tmp_path, "w2", image, "--resolve-image=changed")
    assert word_on(cluster, "w2", "shop_app") == "two"
    deploy_on(cluster, tmp_path, "w1", image, "--resolve-image=changed")
    cluster.swarmlet("m1", "system", "prune", "--yes")
    cluster.docker("w2", "image", "prune", "--all", "--force")
    assert "/shut " in cluster.engine("w2", "images", "--all", "--digests").stdout
    assert cluster.engine("w1", "images", "--all", "--digests").stdout.count("/shut ") == 2
    cluster.swarmlet("m1", "stack", "rollback", "--to=1", "shop")
    assert word_on(cluster, "w1", "shop_app") == "one"


def test_a_stack_keeps_its_build_and_sends_only_the_changed_layer_of_a_large_image(
    cluster, tmp_path
):
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY big /\nCOPY word /\n")
    (tmp_path / "big").write_bytes(bytes(new_layers.WORTH_FROM))
    (tmp_path / "stack.yml").write_text(STACK.replace("global", "replicated") + "    image: big\n")

    def deploy(stack, *options):
        words = ("-m", "swarmlet", "stack", "deploy", *options, f"-c{tmp_path}/stack.yml", stack)
        return cluster.playground.run("m1", sys.executable, *words).stderr

    for stack in ("prod", "staging"):
        (tmp_path / "word").write_text(stack)
        sent = re.findall(r"([0-9a-f]{12}): sending", deploy(stack, "--build"))
    assert len(sent) == 2, "the word's layer, and the configuration"
    assert max(image["Size"] for image in stored(cluster, "big")) < new_layers.WORTH_FROM / 10
    assert not re.search("127.0.0.1:37700|swarmlet-build", cluster.engine("m1", "images").stdout)
    assert "prod_app  unchanged" in deploy("prod")
    assert "staging_app  unchanged" in deploy("staging", "--build")
    assert cluster.swarmlet("m1", "exec", "prod_app", "cat", "/word").stdout == "prod"


@pytest.mark.spoils_cluster
def test_docker_push_needs_a_login_and_the_image_survives_the_loss_of_its_node(hosts, tmp_path):
    name = "127.0.0.1:377/app:2"
    (tmp_path / "root.tar").write_bytes(layer_with(b"stock"))
    hosts.engine("w1", "import", f"{tmp_path}/root.tar", name)
    assert "only managers accept images" in hosts.docker("w1", "push", name, check=False).stderr
    hosts.swarmlet("m1", "update", "--image-worker-push=true")
    assert "no basic auth credentials" in hosts.engine("w1", "push", name, check=False).stderr
    assert hosts.swarmlet("w1", "image", "login").stdout == "127.0.0.1:377\n"
    hosts.engine("w1", "push", name)
    hosts.use_default_timers()
    hosts.playground.kill("w1")
    hosts.wait_state("w1", "down")
    assert {run_on(hosts, host, f"on-{host}", "app:2") for host in ("m1", "w2")} == {"stock"}
    eventually(
        lambda: sum(node["Up"] for node in stored(hosts, "app")[0]["Nodes"]) == 2,
        "the lost copy is replaced",
    )


@pytest.mark.spoils_cluster
def test_a_leaving_node_hands_over_the_only_copy_of_an_image(hosts, tmp_path):
    own = normalize_architecture(platform.machine())
    for name, architecture in (("kept", own), ("foreign", "s390x")):
        blobs = image_blobs(layer_with(name.encode()), architecture=architecture)
        (tmp_path / name).write_bytes(oci_archive(*blobs))
    hosts.swarmlet("m1", "update", "--image-copies=1", "--image-worker-push=true")
    hosts.swarmlet("w2", "image", "push", "--input", f"{tmp_path}/kept", "kept:1")
    hosts.swarmlet("w2", "leave")
    hosts.swarmlet("m1", "node", "rm", "w2")
    assert run_on(hosts, "m1", "app", "kept:1") == "kept"

    pushed = hosts.swarmlet("m1", "image", "push", "--input", f"{tmp_path}/foreign", "kept:2")
    refused = hosts.docker("m1", "service", "update", "-d", "--image=kept:2", "app", check=False)
    assert "is for linux/s390x" in pushed.stderr
    assert "is for linux/s390x" in refused.stderr
    assert len(hosts.tasks("app")) == 1
