"""A node's TLS context, while the password of its key changes."""

import ssl

import pytest
from swarmlet.security.identity import IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context

from tests.fakes import identity


def test_a_key_that_is_still_sealed_with_the_previous_password_is_loaded(tmp_path):
    """A full disk or a crash came between the new keyring and the new file."""
    files, _ = identity.manager(tmp_path)
    IdentityFiles(tmp_path, lambda: ("old",)).save(files.load())
    client_context(IdentityFiles(tmp_path, lambda: ("new", "old")), AlpnProtocol.AGENT)
    with pytest.raises(ssl.SSLError):
        client_context(IdentityFiles(tmp_path, lambda: ("new", "other")), AlpnProtocol.AGENT)
