"""The trial of a setting with the installed lego, and the choice between programs."""

from types import SimpleNamespace
from unittest import mock

import pytest
from swarmlet.errors import NotFound
from swarmlet.features.https.certificates.lego import DnsProvider
from swarmlet.features.https.certificates.lego_check import check
from swarmlet.features.https.certificates.lego_programs import (
    ContainerLego,
    InstalledLego,
    LegoOutput,
)
from swarmlet.model.https.acme_settings import OFFICIAL_LEGO, PINNED_LEGO, LegoVerdict
from swarmlet.runtime.clock import wall_clock

from tests.fakes.nodes import feature_context
from tests.needs import needs

pytestmark = needs("lego")

USABLE = DnsProvider("rfc2136", {"RFC2136_NAMESERVER": "127.0.0.1:1"})


def printing(log):
    return SimpleNamespace(image="other", run=mock.AsyncMock(return_value=LegoOutput(log, [])))


async def test_no_image_is_run_if_the_installed_lego_supports_the_provider():
    image = printing("")
    assert await check([InstalledLego(), image], USABLE, wall_clock()) == LegoVerdict()
    assert not image.run.called


@pytest.mark.parametrize(
    ("code", "variables", "words"),
    [
        ("clodflare", {}, "lacks the provider clodflare"),
        ("desec", {"TOKEN": "misnamed"}, "missing: DESEC_TOKEN"),
        ("httpreq", {"HTTPREQ_ENDPOINT": "::no-url"}, 'parse "$HTTPREQ_ENDPOINT"'),
        ("hetzner", {"HETZNER_API_KEY": "old-key"}, "retired"),
    ],
)
async def test_an_unusable_dns_provider_setting_is_detected_without_ordering_a_certificate(
    code, variables, words
):
    verdict = await check([InstalledLego()], DnsProvider(code, variables), wall_clock())
    assert words in verdict.problem


@pytest.mark.parametrize(
    "log",
    [
        "flag provided but not defined: -always-deactivate-authorizations",
        "unrecognized DNS provider: rfc2136",
        "rfc2136: some credentials information are missing: OLD_NAME",
    ],
)
async def test_a_lego_that_is_too_old_is_skipped_for_the_next_program(log):
    verdict = await check([printing(log), InstalledLego()], USABLE, wall_clock())
    assert verdict.summary.startswith("orders use the installed lego (the image other: ")


async def test_hetzners_old_key_is_withheld_if_the_secret_has_a_token():
    program = printing("")
    provider = DnsProvider("hetzner", {"HETZNER_API_KEY": "old", "HETZNER_API_TOKEN": "new"})
    await check([program], provider, wall_clock())
    assert "HETZNER_API_KEY" not in program.run.call_args.args[0].environ


@pytest.mark.parametrize(
    ("image", "words"), [(OFFICIAL_LEGO, "cannot be pulled"), ("own/lego:5", "with its digest")]
)
async def test_an_image_pushed_to_the_cluster_is_not_run_as_lego_with_the_dns_credentials(
    image, words
):
    node = feature_context(engine=mock.AsyncMock(), agent=mock.AsyncMock())
    node.engine.image.side_effect = NotFound("no such image")
    node.manager().replica.view.images.resolve.return_value = mock.Mock(cached=False)
    verdict = await check([ContainerLego(node, image)], USABLE, wall_clock())
    assert words in verdict.problem
    assert not node.agent.open_images.called


@pytest.mark.parametrize(
    ("present", "pulled"), [("", [PINNED_LEGO]), (PINNED_LEGO, []), (OFFICIAL_LEGO, [])]
)
async def test_the_official_image_is_pulled_by_its_digest_unless_the_engine_has_it(present, pulled):
    async def image(name):
        if name != present:
            raise NotFound("no such image")
        return {"Id": "sha256:1"}

    node = feature_context(engine=mock.AsyncMock(image=image), agent=mock.AsyncMock())
    node.engine.create_shielded.side_effect = NotFound("the test ends here")
    await check([ContainerLego(node, OFFICIAL_LEGO)], USABLE, wall_clock())
    assert [call.args[0] for call in node.engine.pull.call_args_list] == pulled
