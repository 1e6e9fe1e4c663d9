"""A restic repository that opens quickly.

``restic init`` makes a key that takes half a second to derive from its password, and every later
command pays that again. This repository has restic's format (its manual, "Keys, Encryption and
MAC"), with the cheapest key that restic accepts.
"""

import hashlib
import json
import os
from base64 import b64encode
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

#: An irreducible polynomial of degree 53, with which restic cuts files into chunks.
CHUNKER_POLYNOMIAL = "3da3358b4dc173"


def create_repository(folder: Path, password: str) -> bytes:
    """Returns the master key, for :func:`add_key`."""
    key = os.urandom(64)
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    add_key(folder, key, password)
    config = {"version": 1, "id": os.urandom(32).hex(), "chunker_polynomial": CHUNKER_POLYNOMIAL}
    (folder / "config").write_bytes(_seal(key, config))
    return key


def add_key(folder: Path, key: bytes, password: str) -> None:
    salt = os.urandom(64)
    keys = {"encrypt": _text(key[:32]), "mac": {"k": _text(key[32:48]), "r": _text(key[48:])}}
    key_of_password = hashlib.scrypt(password.encode(), salt=salt, n=2, r=1, p=1, dklen=64)
    key_file = {"kdf": "scrypt", "N": 2, "r": 1, "p": 1, "salt": _text(salt)}
    content = json.dumps(key_file | {"data": _text(_seal(key_of_password, keys))}).encode()
    (folder / "keys" / hashlib.sha256(content).hexdigest()).write_bytes(content)


def _seal(key: bytes, document: dict) -> bytes:
    """Encrypt with AES-256 in counter mode, and sign with Poly1305-AES."""
    nonce, plain = os.urandom(16), json.dumps(document).encode()
    secret = Cipher(algorithms.AES(key[:32]), modes.CTR(nonce)).encryptor().update(plain)
    pad = Cipher(algorithms.AES(key[32:48]), modes.ECB()).encryptor().update(nonce)
    return nonce + secret + Poly1305.generate_tag(key[48:] + pad, secret)


def _text(data: bytes) -> str:
    return b64encode(data).decode()
