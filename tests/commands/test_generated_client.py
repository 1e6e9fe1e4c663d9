"""A client that openapi-python-client makes of the OpenAPI document does real work."""

import importlib
import pkgutil
import subprocess
import sys
from contextlib import closing

import httpx
import pytest
from scripts.reference_pages import openapi
from swarmlet.client.connections import dial

from tests.commands.documented_answers import document
from tests.sim.cluster.archivist import PLACE
from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.users import service_spec

PACKAGE = "generated_swarmlet"
STACK = {"com.docker.stack.namespace": "shop"}


@pytest.fixture(scope="module")
def generator_output(tmp_path_factory):
    """Generates the client, and lets it be imported."""
    folder = tmp_path_factory.mktemp("client")
    (folder / "openapi.json").write_text(openapi.document())
    (folder / "settings.yml").write_text("post_hooks: []")  # they only format the code
    options = ["--path=openapi.json", "--config=settings.yml", f"--output-path={PACKAGE}"]
    command = [sys.executable, "-m", "openapi_python_client", "generate", "--meta=none", *options]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield done.stdout + done.stderr


class Program:
    """Calls the generated functions by their operations' IDs, against a simulated manager."""

    def __init__(self, cluster) -> None:
        self.cluster = cluster
        self.models = importlib.import_module(f"{PACKAGE}.models")
        transport = httpx.MockTransport(self._send)
        self._client = importlib.import_module(PACKAGE).Client(
            "http://localhost", httpx_args={"transport": transport}
        )
        found = pkgutil.walk_packages(
            importlib.import_module(f"{PACKAGE}.api").__path__, f"{PACKAGE}.api."
        )
        self.operations = {m.name.rpartition(".")[2]: m.name for m in found if not m.ispkg}

    def answer_to(self, operation, *segments, **arguments):
        module = importlib.import_module(self.operations[operation])
        return module.sync_detailed(*segments, client=self._client, **arguments)

    def ask(self, operation, *segments, **arguments):
        """The typed reply to a request that must succeed without a warning."""
        answer = self.answer_to(operation, *segments, **arguments)
        assert answer.status_code < 300, answer.content
        assert "Warning" not in answer.headers
        return answer.parsed

    def _send(self, request):
        with self.cluster.app() as app, closing(dial(app.client.path, 60)) as connection:
            target = request.url.raw_path.decode()
            connection.request(request.method, target, request.read(), dict(request.headers))
            answer = connection.getresponse()
            return httpx.Response(answer.status, headers=answer.getheaders(), content=answer.read())

    def deploy(self, *specs, plan_id=""):
        """Submit the specs of the stack ``shop``, and return the answer."""
        models = self.models
        services = [models.WantedService(spec=models.ServiceSpec.from_dict(s)) for s in specs]
        request = models.DeployRequest(services=services, id=plan_id)
        return self.answer_to("post_stack_deploy", "shop", body=request)

    def follow(self, answer):
        """Poll the plan that an answer names, and return its last progress."""
        assert answer.status_code == 200, answer.content
        plan_id = answer.parsed.progress.id
        ends = {self.models.PlanState.SUCCEEDED, self.models.PlanState.FAILED}
        self.cluster.until(lambda: self.ask("get_stack_plan", "shop", plan_id).state in ends, 300)
        return self.ask("get_stack_plan", "shop", plan_id)


@pytest.fixture
def program(generator_output, cluster):
    return Program(cluster)


def web(image="serves:1"):
    return service_spec("shop_web", image, Labels=STACK)


def test_the_client_has_each_operation_and_the_generator_omits_nothing(generator_output, program):
    assert generator_output.split()[0] == "Generating"
    assert len(generator_output.splitlines()) == 1, generator_output
    ids = [each["operationId"] for path in document()["paths"].values() for each in path.values()]
    assert sorted(program.operations) == sorted(ids)


def test_a_program_deploys_a_stack_follows_its_plan_and_makes_a_backup(program, cluster, tmp_path):
    models = program.models
    progress = program.follow(program.deploy(web(), writer_spec("shop_db", "data", STACK)))
    assert progress.state is models.PlanState.SUCCEEDED
    assert [step.effect for step in progress.taken] == [models.StepEffect.CREATED] * 2
    assert {service.health.state for service in progress.services} == {models.ServiceState.RUNNING}
    assert program.ask("get_problems") == []

    (tmp_path / "keys").write_text("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n")
    cluster.ok("backup", "enable", "--env-file", "keys", PLACE)
    before = program.ask("get_volume_backups", "data").backups
    request = program.ask("post_volume_backup", "data", body=models.VolumeBackupRequest())
    done = models.RequestProgressState.DONE
    cluster.until(lambda: program.ask("get_volume_request", "data", request.id).state is done)
    assert len(program.ask("get_volume_backups", "data").backups) == len(before) + 1

    number = program.ask("post_cluster_backups_now", volumes=True).number
    cluster.until(lambda: program.ask("get_cluster_backups").state.answered >= number)
    assert not program.ask("get_cluster_backups").state.error


def test_a_program_sees_its_plan_fail_and_lists_the_problem(program, cluster):
    models = program.models
    progress = program.follow(program.deploy(web("crashes:1")))
    assert (progress.state, progress.failure.service) == (models.PlanState.FAILED, "shop_web")
    problems = cluster.until(lambda: program.ask("get_problems"), 300)
    assert any(problem.service == "shop_web" for problem in problems)
    assert all(isinstance(problem.kind, models.ProblemKind) for problem in problems)


def test_a_program_tells_a_conflict_by_its_status_and_its_code(program):
    models = program.models
    ahead = models.TurnRequest(kind=models.PlanKind.RESTART)
    program.ask("post_stack_plan_wait", "shop", "ahead", body=ahead)
    answer = program.deploy(web())
    assert (answer.status_code, answer.parsed.code) == (409, models.ErrorCode.CONFLICT)


def test_an_id_that_comes_again_is_harmless_only_with_the_same_request(program, cluster):
    models = program.models
    program.follow(program.deploy(web(), plan_id="build7"))
    again = program.deploy(web(), plan_id="build7").parsed
    assert again.progress.state is models.PlanState.SUCCEEDED
    other = program.deploy(web("serves:2"), plan_id="build7")
    assert (other.status_code, other.parsed.code) == (409, models.ErrorCode.EXISTS)
    stop = models.TurnRequest(kind=models.PlanKind.STOP)
    assert program.answer_to("post_stack_plan_wait", "shop", "build7", body=stop).status_code == 409
    assert len(cluster.get("/swarmlet/stacks/shop/deployments")) == 1


def test_the_client_reads_the_answer_to_each_plain_question(program):
    program.follow(program.deploy(web(), writer_spec("shop_db", "data", STACK)))
    names = {"stacks": "shop", "services": "shop_web", "nodes": "n1", "volumes": "data"}
    for path, operations in document()["paths"].items():
        get = operations.get("get")
        if get and "application/json" in get["responses"]["200"].get("content", ()):
            segments = [names.get(path.split("/")[2], "x")] * path.count("{")
            assert program.answer_to(get["operationId"], *segments).parsed is not None


@pytest.mark.parametrize(
    ("operation", "body"),
    [
        ("deploy", {"Kind": "restart", "Services": [{"Spec": web()}]}),
        ("deploy", {"Services": [{"Spec": web("serves:2")}], "DryRun": True}),
        ("plan", {"Kind": "stop", "Steps": [{"Service": "shop_web"}]}),
        ("plan", {"Kind": "start", "Steps": [], "Obsolete": ["shop_web"]}),
        (
            "plan",
            {"Kind": "stop", "Steps": [{"Service": "shop_web", "Action": "stop", "Spec": {}}]},
        ),
    ],
)
def test_a_request_that_would_be_carried_out_in_part_changes_nothing(
    program, cluster, operation, body
):
    program.follow(program.deploy(web()))
    before = cluster.world.view.plans["shop"]
    if operation == "deploy":
        request = program.models.DeployRequest.from_dict(body)
        answer = program.answer_to("post_stack_deploy", "shop", body=request)
    else:
        request = program.models.PlanRequest.from_dict(body)
        answer = program.answer_to("post_stack_plan", "shop", "next", body=request)
    assert (answer.status_code, cluster.world.view.plans["shop"]) == (400, before)
