"""The leader's runs of lego in virtual time, and what a stand-in for the program is given."""

import json
import os
import sys
from types import SimpleNamespace

import pytest
import trio
from swarmlet.control.https import certificate_orders
from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.control.https.certificate_upkeep import put_command
from swarmlet.features.https.certificates import lego
from swarmlet.features.https.certificates.acme_types import AcmeAccount, AcmeFailed
from swarmlet.features.https.certificates.lego_programs import InstalledLego
from swarmlet.security import ca

from tests.fakes.acme import DIRECTORY, MemorySession

WILDCARD, DAYS = "*.example.com", 86_400
TOKEN = "s3cr3t/t0ken+of=the-provider"


@pytest.fixture
async def dns(rig, monkeypatch):
    """A cluster whose lego needs ``seconds`` for a run, and accepts only its ``token``."""
    program = rig.lego = SimpleNamespace(seconds=60, token=TOKEN, runs=[], running=0, most=0)

    async def order(_programs, account, host, key, provider):
        program.runs.append(host)
        program.running += 1
        program.most = max(program.most, program.running)
        try:
            await trio.sleep(program.seconds)
        finally:
            program.running -= 1
        if provider.variables["TOKEN"] != program.token:
            raise AcmeFailed(AcmeProblem("lego failed: forbidden", is_refusal=True))
        return MemorySession(rig.ca, account.directory)._sign(host, key)

    monkeypatch.setattr(lego, "order", order)
    await rig.secret("dns", f"TOKEN={TOKEN}".encode())
    await rig.configure(directory=DIRECTORY, dns="example.com=desec:dns")
    return rig


async def test_dns_challenges_run_one_at_a_time_and_do_not_delay_http_challenges(
    dns, autojump_clock
):
    hosts = [WILDCARD, "example.com", *(f"{name}.eu.example.com" for name in "abc")]
    await dns.route(",".join([*hosts, "zexample.com"]))
    await trio.sleep(30)
    assert dns.ca.issued() == {"zexample.com": 1}
    await trio.sleep(600)
    assert (sorted(dns.lego.runs), dns.lego.most) == (sorted(hosts), 1)
    assert {dns.status(host).issuer for host in hosts} == {"Memory CA"}


async def test_a_new_leader_repeats_the_dns_challenge_of_a_lost_one(dns, autojump_clock):
    await dns.route(WILDCARD)
    await trio.sleep(30)
    dns.elect()
    await trio.sleep(100)
    assert (dns.status(WILDCARD).state, len(dns.lego.runs), dns.lego.most) == ("ready", 2, 1)


@pytest.mark.parametrize("remedy", ["renew", "settings"])
async def test_a_renewal_or_a_new_setting_ends_a_run_of_lego_that_hangs(
    dns, autojump_clock, remedy
):
    dns.lego.seconds = DAYS
    await dns.route(WILDCARD)
    await trio.sleep(30)
    dns.lego.seconds = 1
    if remedy == "renew":
        row = certificate_orders.renewed_early(dns.view.certificates[WILDCARD])
        await dns.proposer.propose(put_command(dns.view, WILDCARD, row))
    else:
        await dns.configure(dns="example.com=gandiv5:dns")
    await trio.sleep(30)
    assert dns.status(WILDCARD).state == "ready"


async def test_a_revoked_dns_credential_causes_a_warning_until_a_new_secret_is_configured(
    dns, autojump_clock
):
    await dns.route(WILDCARD)
    await trio.sleep(100)
    first, dns.lego.token = dns.served(WILDCARD), "new"
    await trio.sleep(61 * DAYS)
    status = dns.status(WILDCARD)
    assert (status.state, status.fingerprint) == ("warning", first.fingerprint)
    assert "lego failed: forbidden" in status.message
    assert len(dns.lego.runs) < 12
    await dns.secret("dns-2", b"TOKEN=new")
    await dns.configure(dns="example.com=desec:dns-2")
    await trio.sleep(100)
    assert dns.status(WILDCARD).state == "ready"


async def test_wildcard_keeps_its_certificate_without_the_setting_and_warns(dns, autojump_clock):
    await dns.route(WILDCARD)
    await trio.sleep(100)
    await dns.configure(dns="example.net=desec:dns")
    await trio.sleep(100)
    status = dns.status(WILDCARD)
    assert (status.issuer, status.state) == ("Memory CA", "warning")
    assert status.message == "--acme-dns lacks its domain"


async def test_leader_checks_the_secret_again_before_each_run(dns, autojump_clock):
    await dns.secret("bad", b"LD_PRELOAD=/lib.so")
    await dns.configure(dns="example.com=desec:bad")
    await dns.route(WILDCARD)
    assert "may not set LD_PRELOAD" in (await dns.wait_state(WILDCARD, "failed")).message
    assert not dns.lego.runs


# --- the program ----------------------------------------------------------------------------------


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Installs a lego that runs some code. It notes what it was given in the file ``given``."""
    monkeypatch.setenv("PATH", str(tmp_path))

    def write(code, usage="--csr"):
        (tmp_path / "lego").write_text(
            f"#!{sys.executable} -IS\nimport json, os, sys, time\n"
            f"if '--help' in sys.argv: sys.exit({usage!r})\n"
            "given = sys.argv[1:], dict(os.environ), os.getcwd(), os.getpid()\n"
            f"open('{tmp_path}/new', 'w').write(json.dumps(given))\n"
            f"os.rename('{tmp_path}/new', '{tmp_path}/given')\n{code}"
        )
        (tmp_path / "lego").chmod(0o755)

    return write


async def failure(**variables):
    account = AcmeAccount(DIRECTORY, ca.new_key().decode(), binding=("kid", "hmac-key"))
    provider = lego.DnsProvider("desec", variables)
    with pytest.raises(AcmeFailed) as raised:
        await lego.order([InstalledLego()], account, WILDCARD, ca.new_key().decode(), provider)
    return raised.value.problem


async def test_a_missing_lego_is_reported_with_the_advice_to_set_an_image(install):
    problem = await failure()
    assert ("--acme-lego-image" in problem.message, problem.is_refusal) == (True, False)


@pytest.mark.parametrize(("usage", "is_run_first"), [("--csr FILE", False), ("run", True)])
async def test_credentials_are_only_in_the_environment_and_no_file_stays(
    install, tmp_path, monkeypatch, usage, is_run_first
):
    monkeypatch.setenv("AWS_PROFILE", "of the daemon")
    monkeypatch.setenv("https_proxy", "of the daemon")
    install("", usage)
    await failure(TOKEN=TOKEN)
    arguments, environ, folder, _ = json.loads((tmp_path / "given").read_text())
    assert (arguments[0] == "run") is is_run_first
    assert ("--dns.propagation.disable-rns" in arguments) is is_run_first
    assert not [word for word in arguments if TOKEN in word or "hmac-key" in word]
    assert environ["TOKEN"] == TOKEN
    assert ("AWS_PROFILE" in environ, "https_proxy" in environ) == (False, True)
    assert not await trio.Path(folder).exists()


@pytest.mark.parametrize(
    ("value", "printed"),
    [
        (TOKEN, TOKEN),
        (TOKEN, "s3cr3t%2Ft0ken%2Bof%3Dthe-provider"),
        ("pw!", "pw%21"),
        ("a.test:first-long-token,b.test:other", "first-long-token"),
        ("https://ann:pw@dns.test", "pw"),
    ],
)
async def test_a_failure_shows_the_last_entry_of_legos_log_without_credentials(
    install, value, printed
):
    log = f"2030/01/01 00:00:00 [INFO] early\n2030/01/01 00:00:01 failed:\n\t?key={printed} 60"
    install(f"sys.exit({log!r})")
    problem = await failure(TOKEN=value, DESEC_TTL="60")
    assert (problem.message, problem.is_refusal) == ("lego failed: failed: ?key=$TOKEN 60", True)


async def test_provider_that_the_distribution_left_out_is_explained(install):
    install("sys.exit('unrecognized DNS provider: desec')")
    assert "lacks the provider desec" in (await failure()).message


async def test_program_that_hangs_is_ended(install, tmp_path, mock_clock):
    install("time.sleep(600)")

    async def let_time_pass():
        while not os.path.exists(tmp_path / "given"):  # noqa: ASYNC240, PTH110
            await trio.to_thread.run_sync(os.sched_yield)
        mock_clock.jump(lego.TIMEOUT)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(let_time_pass)
        assert "did not finish within 30 min" in (await failure()).message
    *_, pid = json.loads((tmp_path / "given").read_text())
    assert not await trio.Path(f"/proc/{pid}").exists()
