"""The entries that the API's requests leave in the audit log."""

import base64
import subprocess

import h11
import pytest
import trio
from swarmlet.api.local_user import ssh_client_of
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import NoQuorum
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.obs import audit_log as log_module
from swarmlet.obs.audit_entry import MAX_FIELDS, MAX_TEXT, AuditQuery
from swarmlet.obs.audit_log import AuditLog
from swarmlet.state import formats

from tests.unit.api.http_client import ask, ask_as, connected

VALUE = "hunter2"
DEPLOYER = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",), address="192.0.2.7")
VIEWER = Caller(role=ClientRole.VIEWER, name="eve", stacks=("shop",), address="192.0.2.8")


@pytest.fixture
def log(tmp_path):
    return AuditLog(tmp_path / "audit")


@pytest.fixture
def api(engine, backend, log):
    engine_client = EngineHttpClient(unix_connector(engine.path))
    return Api(backend, engine_client, FEATURE_ROUTES, audit_log=log)


def entries(log):
    with log.snapshot() as snapshot:
        return [snapshot.read(position) for position in snapshot.find(AuditQuery())]


def summary(log):
    return [(entry.action, entry.object, entry.result) for entry in entries(log)]


def service(stack="shop", **container):
    return {
        "Name": f"{stack}_web",
        "Labels": {STACK_LABEL: stack},
        "TaskTemplate": {"ContainerSpec": {"Image": "nginx", **container}},
    }


def secret(name):
    data = base64.b64encode(VALUE.encode()).decode()
    return {"Name": name, "Labels": {STACK_LABEL: "shop"}, "Data": data}


async def update(api, spec):
    stored = (await ask(api, "GET", f"/services/{spec['Name']}")).json
    target = f"/services/{stored['ID'][:8]}/update?version={stored['Version']['Index']}"
    assert (await ask(api, "POST", target, spec)).status == 200


async def test_an_update_is_recorded_with_its_service_stack_and_changed_fields(api, log):
    await ask(api, "POST", "/services/create", service())
    await update(api, service(Env=[f"PASSWORD={VALUE}"]))
    assert summary(log) == [
        ("service.create", "shop_web", "ok"),
        ("service.update", "shop_web", "ok"),
    ]
    entry = entries(log)[1]
    assert (entry.stack, entry.fields) == ("shop", ("TaskTemplate.ContainerSpec.Env",))


async def test_a_remote_client_is_recorded_with_its_role_and_address(api, log):
    await ask_as(api, DEPLOYER, "POST", "/secrets/create", secret("shop_key"))
    [entry] = entries(log)
    assert (entry.client, entry.role, entry.address) == ("ci", "deployer", "192.0.2.7")
    assert (entry.object, entry.result, entry.status) == ("shop_key", "ok", 201)


async def test_plain_reads_leave_no_file(api, log):
    for target in ("/_ping", "/services", "/services/none", "/nodes", "/containers/x/logs"):
        await ask(api, "GET", target)
    await ask(api, "POST", "/containers/x/resize?h=1&w=1")
    assert not log.directory.exists()


@pytest.mark.parametrize(
    ("method", "target", "action", "name"),
    [
        ("GET", "/v1.41/swarm", "token.read", ""),
        ("GET", "/%73warm/unlockkey", "unlock-key.read", ""),
        ("GET", "/swarmlet/backup", "swarm.backup", ""),
        ("POST", "/swarmlet/images/login", "image.login", ""),
        ("GET", "/containers/box/archive?path=/etc", "container.cp.out", "box"),
        ("GET", "/containers/box%2Farchive?path=/etc", "container.cp.out", "box"),
        ("PUT", "/containers/box/archive?path=/etc", "container.cp.in", "box"),
        ("GET", "/containers/box/export", "container.export", "box"),
        ("GET", "/containers/box/attach/ws", "container.attach", "box"),
        ("POST", "/containers/box/exec", "container.exec", "box"),
        ("POST", "/v4.0.0/libpod/containers/box/exec", "container.exec", "box"),
        ("POST", "/containers/create?name=box", "container.create", "box"),
        ("DELETE", "/containers/stop", "container.remove", "stop"),
        ("DELETE", "/images/team/app:1", "image.remove", "team/app:1"),
        ("POST", "/images/create?fromImage=team/app", "image.pull", "team/app"),
        ("POST", "/services/web/update?rollback=previous", "service.rollback", "web"),
        ("POST", "/swarmlet/volumes/data/backup", "volume.backup", "data"),
        ("POST", "/swarmlet/nodes/w9/images/prune", "node.image.prune", "w9"),
        ("DELETE", "/swarmlet/clients/ci", "client.remove", "ci"),
        ("POST", "/anything/else", "unknown", ""),
    ],
)
async def test_a_request_is_named_by_its_action_and_object(api, log, method, target, action, name):
    await ask(api, method, target)
    assert [(entry.action, entry.object) for entry in entries(log)] == [(action, name)]


async def test_the_preview_of_a_rollback_is_not_recorded_as_a_rollback(api, log):
    for is_dry in (True, False):
        await ask(api, "POST", "/swarmlet/stacks/shop/rollback", {"DryRun": is_dry})
    actions = sorted(entry.action for entry in entries(log))
    assert actions == ["stack.rollback", "stack.rollback.dry-run"]


async def test_no_secret_or_variable_value_reaches_the_audit_log(api, log):
    await ask(api, "POST", "/secrets/create", secret("shop_key"))
    await ask(api, "POST", "/services/create", service())
    await update(api, service(Env=[f"A={VALUE}"], Args=[VALUE], Labels={"a": VALUE}))
    refused = await ask(api, "POST", "/services/create", service(Mounts=[{"Type": VALUE}]))
    assert VALUE in refused.message
    await ask(api, "POST", "/containers/box/exec", {"Cmd": [VALUE], "Env": [f"A={VALUE}"]})
    await ask(api, "POST", "/containers/box/update", {"CpusetCpus": VALUE})
    await ask(api, "POST", f"/build?buildargs={VALUE}", X_Registry_Config=VALUE)
    await ask(api, "POST", f"/images/create?fromSrc=https://a:{VALUE}@example.org")
    await ask(api, "POST", "/swarm/unlock", {"UnlockKey": VALUE})
    await ask(api, "POST", "/auth", {"password": VALUE})
    await ask(api, "POST", f"/{VALUE}")
    assert len(entries(log)) == 11
    text = "".join(path.read_text() for path in log.directory.iterdir())
    assert VALUE not in text
    assert secret("")["Data"] not in text


async def test_refused_reads_and_changes_are_recorded(api, log):
    await ask(api, "POST", "/services/create", service("bank"))
    await ask_as(api, VIEWER, "GET", "/swarmlet/clients")
    await ask_as(api, VIEWER, "GET", "/services/bank_web")
    await ask_as(api, VIEWER, "GET", "/services/shop_none")
    await ask_as(api, DEPLOYER, "DELETE", "/services/bank_web")
    await ask_as(api, DEPLOYER, "POST", "/services/create", service("blog"))
    assert summary(log)[1:] == [
        ("client.read", "", "refused"),
        ("service.read", "bank_web", "refused"),
        ("service.remove", "bank_web", "refused"),
        ("service.create", "blog_web", "refused"),
    ]


async def test_a_deployer_cannot_give_its_service_a_viewer_socket(api, log):
    spec = service(Labels={"swarmlet.viewer-socket": "true"})
    assert "all stacks" in (await ask_as(api, DEPLOYER, "POST", "/services/create", spec)).message
    assert summary(log) == [("service.create", "shop_web", "refused")]


async def test_a_viewer_socket_is_refused_while_an_older_manager_could_lead(api, backend):
    backend.store.format = formats.V0_2
    spec = service(Labels={"swarmlet.viewer-socket": "true"})
    assert "older release" in (await ask(api, "POST", "/services/create", spec)).message


async def test_a_flood_of_refusals_neither_evicts_audited_changes_nor_changes_the_state(
    api, backend, log, monkeypatch
):
    monkeypatch.setattr(log_module, "FILE_BYTES", 1000)
    await ask(api, "POST", "/secrets/create", secret("first"))
    await ask_as(api, DEPLOYER, "POST", "/secrets/create", secret("shop_second"))
    index = backend.view().index
    for _ in range(50):
        await ask_as(api, VIEWER, "DELETE", "/secrets/first")
        await ask_as(api, DEPLOYER, "POST", "/services/create", service("bank"))
        await ask(api, "POST", "/secrets/create", b"{")
    assert [entry.object for entry in entries(log) if entry.result == "ok"] == [
        "first",
        "shop_second",
    ]
    assert sum(path.stat().st_size for path in log.directory.iterdir()) < 3000
    assert backend.view().index == index


async def test_a_change_is_on_the_disk_before_it_is_proposed(api, backend, log, monkeypatch):
    after_crash = []

    async def crash(*_commands):
        await trio.lowlevel.checkpoint()
        after_crash.extend(summary(AuditLog(log.directory)))

    monkeypatch.setattr(backend, "propose", crash)
    await ask(api, "POST", "/secrets/create", secret("key"))
    assert after_crash == [("secret.create", "key", "unknown")]


async def test_a_change_without_a_quorum_has_an_unknown_result(api, backend, log, monkeypatch):
    async def lose_quorum(*_commands):
        await trio.lowlevel.checkpoint()
        raise NoQuorum(reachable=1, needed=2, proposed=True)

    monkeypatch.setattr(backend, "propose", lose_quorum)
    await ask(api, "POST", "/secrets/create", secret("key"))
    assert [(entry.result, entry.error) for entry in entries(log)] == [("unknown", "no-quorum")]


async def test_a_download_is_ok_if_the_client_hangs_up_before_its_last_byte(api, engine, log):
    async def send_archive(visit):
        await visit.send(h11.Response(status_code=200, headers=[]), h11.Data(data=b"archive"))
        await visit.stream.receive_some(1)

    engine.scripts["/v1.41/containers/web/archive"] = send_archive
    request = h11.Request(method="GET", target="/containers/web/archive", headers=[("Host", "x")])
    async with connected(api.http) as client:
        await client.send(request, h11.EndOfMessage())
        await client.event()
    assert summary(log) == [("container.cp.out", "web", "ok")]


async def test_an_unwritable_log_refuses_only_changes_of_limited_clients(api, backend, log):
    log.directory.write_text("not a directory")
    refused = await ask_as(api, DEPLOYER, "POST", "/secrets/create", secret("shop_a"))
    assert (refused.status, backend.view().secrets.by_name("shop_a")) == (503, None)
    assert (await ask_as(api, DEPLOYER, "GET", "/secrets")).status == 200
    assert (await ask(api, "POST", "/secrets/create", secret("shop_b"))).status == 201

    log.directory.unlink()
    assert (await ask_as(api, DEPLOYER, "POST", "/secrets/create", secret("shop_a"))).status == 201
    assert sorted(result for _, _, result in summary(log)) == ["ok", "ok", "refused"]


async def test_long_names_and_many_fields_are_cut(api, log):
    await ask(api, "DELETE", "/services/" + "x" * 50_000)
    await ask(api, "POST", "/services/create", service())
    await update(api, service(Labels={f"label{number}": "a" for number in range(1000)}))
    assert max(len(entry.object) for entry in entries(log)) == MAX_TEXT
    assert max(len(entry.fields) for entry in entries(log)) == MAX_FIELDS + 1


async def test_a_name_cannot_forge_an_entry(api, log):
    await ask(api, "DELETE", "/services/a%0A%7B%22Action%22:%22x%22%7D%1B[2J")
    assert summary(log) == [("service.remove", 'a\n{"Action":"x"}\x1b[2J', "failed")]


async def test_a_new_join_token_is_recorded_by_its_name(api, log):
    swarm = (await ask(api, "GET", "/swarm")).json
    target = f"/swarm/update?version={swarm['Version']['Index']}&rotateWorkerToken=true"
    await ask(api, "POST", target, swarm["Spec"] | {"Labels": {"team": VALUE}})
    [entry] = [entry for entry in entries(log) if entry.action == "swarm.update"]
    assert entry.fields == ("Labels.team", "JoinTokens.Worker")


@pytest.mark.parametrize(
    ("target", "body", "details"),
    [
        ("volumes/data/restore", {"name": "copy", "Secret": VALUE}, ("name=copy",)),
        ("volumes/data/restore", {"Name": "", "Repository": VALUE}, ()),
        ("volumes/data/move", {"Node": "w1", "Force": False}, ("Node=w1",)),
        ("stacks/shop/rollback", {"To": 3}, ("To=3",)),
        ("stacks/shop/grants", {"Add": {"port": ["80", "81"]}}, ("Add.port=80", "Add.port=81")),
    ],
)
async def test_an_audit_entry_has_the_options_of_its_request_but_no_secret(
    api, log, target, body, details
):
    await ask(api, "POST", f"/swarmlet/{target}", body)
    assert [entry.details for entry in entries(log)] == [details]


async def test_an_update_shows_its_new_image_but_no_variable(api, log):
    await ask(api, "POST", "/services/create", service())
    await update(api, service(Image="nginx:2", Env=[f"A={VALUE}"]))
    assert [entry.details for entry in entries(log)] == [("Image=nginx",), ("Image=nginx:2",)]


@pytest.mark.parametrize(("state", "kept"), [("converging", []), ("failed", ["stack.progress"])])
async def test_the_progress_of_a_deployment_is_audited_only_if_it_fails(api, log, state, kept):
    path = "/swarmlet/stacks/shop/deployments"
    ident = (await ask(api, "POST", path, {"Services": ["shop_web"]})).json["ID"]
    assert (await ask(api, "POST", f"{path}/{ident}", {"State": state})).status == 200
    assert [entry.action for entry in entries(log)] == ["stack.deploy", *kept]
    assert len(entries(AuditLog(log.directory))) == 1 + len(kept)


@pytest.mark.parametrize("before", [{}, {"MY_SSH_CONNECTION": "192.0.2.8 1", "X": "x" * 100_000}])
def test_the_ssh_client_address_is_found_even_if_a_child_clears_its_environment(before):
    script = "env -i sh -c 'echo $$; read line'; true"
    env = before | {"SSH_CONNECTION": "192.0.2.9 50000 192.0.2.1 22"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["/bin/sh", "-c", script], env=env, **pipes) as shell:
        assert ssh_client_of(int(shell.stdout.readline())) == "192.0.2.9"


def test_the_ssh_address_is_searched_once_for_a_process_and_anew_if_its_id_is_reused(monkeypatch):
    def address(started: int, client: bytes) -> str:
        files = {
            "stat": b"5000000 (a b) S" + b" 0" * 18 + b" %d 0" % started,
            "environ": b"SSH_CONNECTION=%s 1" % client,
        }
        monkeypatch.setattr("swarmlet.api.local_user._read_proc", lambda _, name: files[name])
        return ssh_client_of(5_000_000)

    assert address(100, b"192.0.2.1") == "192.0.2.1"
    assert address(100, b"192.0.2.2") == "192.0.2.1"
    assert address(200, b"192.0.2.2") == "192.0.2.2"


def test_a_log_of_an_earlier_release_opens(log):
    log.directory.mkdir()
    line = (
        '{"Time":"2026-12-01T00:00:00Z","Action":"client.update","Fields":["Role"],"Result":"ok"}'
    )
    (log.directory / "changes.jsonl").write_text(f"{line}\n")
    assert [(entry.fields, entry.details) for entry in entries(log)] == [(("Role",), ())]


def test_the_last_use_of_a_certificate_is_saved_until_the_certificate_is_gone(log):
    log.note_use("a1", 10**18)
    log.note_use("b2", 10**18)
    assert AuditLog(log.directory).last_uses({"a1"}) == {"a1": 10**18}
    assert AuditLog(log.directory).last_uses({"a1", "b2"}) == {"a1": 10**18}
