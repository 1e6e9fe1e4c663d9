"""Which CA a name gets, and that only the real daemon has a public one as its default."""

import subprocess
import sys

import pytest
from msgspec.structs import replace
from swarmlet import daemon
from swarmlet.config import DaemonConfig
from swarmlet.model.https import acme_settings
from swarmlet.model.https.acme_settings import AcmeSettings, DnsDomain, dns_variables
from swarmlet.model.naming import STACK_LABEL
from swarmlet.playground.provision import daemon_environ

from tests.fakes.world import a_secret

PUBLIC = AcmeSettings.of({}, "letsencrypt")
LOCAL_NAMES = ("shop", "shop.test", "nas.lan", "a.home.arpa", "example.com", "shop.example.org")


@pytest.mark.parametrize("host", LOCAL_NAMES)
def test_host_name_that_public_cas_refuse_uses_acme_only_with_a_private_ca(host):
    for directory in ("https://acme.zerossl.com/v2/DV90", "https://8.8.8.8/", PUBLIC.directory):
        assert AcmeSettings(directory).source_of(host, "auto") == "internal"
    for private in (
        AcmeSettings("https://10.0.0.5:14000/dir"),
        AcmeSettings("https://ca.internal/acme"),
        AcmeSettings("https://ca.shop.de/acme", ca_bundle="PEM"),
    ):
        assert private.source_of(host, "auto") == private.directory
        assert private.source_of("*.shop.test", "auto") == "internal"
        with_dns = private._replace(dns=(DnsDomain(host, "rfc2136", "key"),))
        assert with_dns.source_of(f"*.{host}", "auto") == private.directory
        assert private.source_of("shop.localhost", "auto") == "internal"


def test_public_name_follows_its_tls_setting():
    modes = ("auto", "internal", "secret:site", "off")
    sources = [PUBLIC.source_of("myexample.com", tls) for tls in modes]
    assert sources == [PUBLIC.directory, "internal", "secret:site", ""]


def test_only_the_daemon_command_outside_a_playground_defaults_to_a_public_ca(monkeypatch):
    def directory(config):
        return AcmeSettings.of({}, config.default_acme_directory).directory

    assert directory(DaemonConfig()) == "internal"
    assert directory(daemon._with_public_ca(DaemonConfig())) == PUBLIC.directory
    monkeypatch.setenv("SWARMLET_DEFAULT_ACME_DIRECTORY", "letsencrypt")
    assert daemon_environ()["SWARMLET_DEFAULT_ACME_DIRECTORY"] == "internal"


@pytest.mark.parametrize(
    ("label", "text"),
    [
        *((acme_settings.DIRECTORY, url) for url in ("http://ca/dir", "lets", "https://a:b@ca/")),
        *((acme_settings.DIRECTORY, url) for url in ("https://", "https://ca:x/", "https://a b")),
        (acme_settings.EMAIL, "a@b.de,c@d.de"),
        (acme_settings.CA_BUNDLE, "/etc/ssl/ca.pem"),
        (acme_settings.EAB_SECRET, "kid:key"),
        *((acme_settings.DNS, text) for text in ("a.de", "a.de=ovh", "=ovh:s", "a.de=--x y:s")),
        *((acme_settings.DNS, f"a.de={provider}:s") for provider in ("exec", "manual", "EXEC")),
        (acme_settings.DNS, "a.de=ovh:s,*.A.de=desec:t"),
    ],
)
def test_malformed_setting_is_refused(label, text):
    assert label.problem({label.name: text})


def test_host_name_gets_the_dns_provider_of_its_most_specific_domain():
    settings = AcmeSettings.of({"swarmlet.acme.dns": "*.A.de=ovh:s, lab.a.de=desec:t"}, "")
    hosts = ("a.de", "*.a.de", "x.y.a.de", "*.lab.a.de", "aa.de", "*.de")
    providers = [getattr(settings.dns_of(host), "provider", "") for host in hosts]
    assert providers == ["ovh", "ovh", "ovh", "desec", "", ""]


def test_secret_is_read_like_a_file_of_variables():
    data = b"\xef\xbb\xbf# ours\r\nexport A_KEY='x y'\r\n\nB=c==\nLEGO_DISABLE_CNAME_SUPPORT=true"
    expected = {"A_KEY": "x y", "B": "c==", "LEGO_DISABLE_CNAME_SUPPORT": "true"}
    assert dns_variables("s", a_secret("s", data=data)) == expected


@pytest.mark.parametrize(
    "start", ["", "a=", "A=\0", "LD_PRELOAD=", "LEGO_PRE_HOOK=", "AWS_CONFIG_FILE=", "PATH="]
)
def test_unusable_line_is_refused_by_its_number_without_its_value(start):
    with pytest.raises(ValueError, match="line 2 of secret s") as raised:
        dns_variables("s", a_secret("s", data=f"A=b\n{start}hunter2".encode()))
    assert "hunter2" not in str(raised.value)


def test_secret_of_a_stack_is_refused():
    secret = a_secret("s", data=b"A=b")
    secret = replace(secret, spec=replace(secret.spec, labels={STACK_LABEL: "shop"}))
    with pytest.raises(ValueError, match="deployers of stack shop can read"):
        dns_variables("s", secret)


def test_daemon_imports_no_acme_library_at_its_start():
    code = "import sys, swarmlet.daemon; print({'acme', 'requests', 'josepy'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
