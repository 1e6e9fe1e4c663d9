"""Which CA a name gets, and that only the real daemon has a public one as its default."""

import subprocess
import sys

import pytest
from swarmlet import daemon
from swarmlet.config import DaemonConfig
from swarmlet.model.https import acme_settings
from swarmlet.model.https.acme_settings import AcmeSettings
from swarmlet.playground.provision import daemon_environ

PUBLIC = AcmeSettings.of({}, "letsencrypt")
LOCAL_NAMES = ("shop", "shop.test", "nas.lan", "a.home.arpa", "example.com", "shop.example.org")


@pytest.mark.parametrize("host", LOCAL_NAMES)
def test_name_that_public_cas_refuse_goes_only_to_a_private_one(host):
    for directory in ("https://acme.zerossl.com/v2/DV90", "https://8.8.8.8/", PUBLIC.directory):
        assert AcmeSettings(directory).source_of(host, "auto") == "internal"
    for private in (
        AcmeSettings("https://10.0.0.5:14000/dir"),
        AcmeSettings("https://ca.internal/acme"),
        AcmeSettings("https://ca.shop.de/acme", ca_bundle="PEM"),
    ):
        assert private.source_of(host, "auto") == private.directory
        assert private.source_of(f"*.{host}", "auto") == "internal"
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
    ],
)
def test_malformed_setting_is_refused(label, text):
    assert label.problem({label.name: text})


def test_daemon_imports_no_acme_library_at_its_start():
    code = "import sys, swarmlet.daemon; print({'acme', 'requests', 'josepy'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
