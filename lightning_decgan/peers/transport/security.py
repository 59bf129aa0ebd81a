"""Lets two workers prove to each other that they know the run's key, and encrypts what follows.

    caller                       listener
    magic, which key, SPAKE2 ->
                              <- SPAKE2
    <------------- TLS 1.3, both with the certificate of the SPAKE2 secret ------------->
    HMAC(secret, "caller")   ->
                              <- HMAC(secret, "listener")

SPAKE2 (Abdalla and Pointcheval, CT-RSA 2005; the package `spake2`) turns the key into a new random secret for each
connection. An attacker can try one guess per connection, and learns nothing with which to test other guesses.

asyncio keeps what it has read before TLS began, and hands it on as if it had come through TLS. So a SPAKE2 message that
is followed by more bytes ends the call, and the first bytes inside TLS must prove the secret.

A run on one machine listens only at 127.0.0.1 and has a random key. There a challenge and its HMAC are enough. The HMAC
covers the ports of both ends, so that another user's process cannot pass the challenge on and keep the connection.
"""

from __future__ import annotations

import asyncio
import datetime
import enum
import hmac
import os
import secrets
import ssl
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from lightning_decgan.launch.invitation import WrongKey

_MAGIC = b"decgan\x02"
_SPAKE_BYTES, _NONCE_BYTES = 33, 32
_DAY_SECONDS = 86_400.0  # `dial.py` keeps the deadline of a handshake
_ALL_BYTES = 1 << 30  # a read of this size empties asyncio's buffer


class Key(enum.IntEnum):
    """The kind of key that a caller has."""

    SECRET = 0  #: A key that the machines share: from DECGAN_KEY, an invitation or the home folder.
    LOCAL = 1  #: The random key of a run on one machine. The traffic is not encrypted.


async def prove(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, kind: Key, key: str) -> None:
    """Run the caller's half of the handshake. Raises an OSError or EOFError if it fails."""
    opening = _MAGIC + bytes([kind])
    if kind is Key.LOCAL:
        nonce = secrets.token_bytes(_NONCE_BYTES)
        writer.write(opening + nonce)
        challenge = nonce + await reader.readexactly(_NONCE_BYTES) + _ports(writer, "sockname", "peername")
        await _prove_as_caller(reader, writer, key.encode(), challenge)
        return
    from spake2 import SPAKE2_A

    party = SPAKE2_A(key.encode(), idA=opening)
    writer.write(opening + party.start())
    secret = _finish(party.finish, await _read_spake_message(reader))
    await _encrypt(writer, secret, ssl.PROTOCOL_TLS_CLIENT)
    await _prove_as_caller(reader, writer, secret)


async def check(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, keys: Mapping[Key, str], may_try: Callable[[], bool]
) -> Key:
    """Run the listener's half of the handshake, and return the kind of the caller's key.

    `may_try` is called before any CPU time is spent on a SPAKE2 guess. If it returns false, the caller is refused.
    Raises `WrongKey` only if the caller has tried its key, and another OSError or EOFError if it has hung up before.
    """
    opening = await reader.readexactly(len(_MAGIC) + 1)
    magic, kind_byte = opening[:-1], opening[-1]
    if magic != _MAGIC or kind_byte not in keys:
        raise ConnectionRefusedError("the caller is no worker of this run")
    kind = Key(kind_byte)
    key = keys[kind].encode()  # read it first: the accepted keys may change during the handshake
    if kind is Key.LOCAL:
        caller_nonce = await reader.readexactly(_NONCE_BYTES)
        nonce = secrets.token_bytes(_NONCE_BYTES)
        writer.write(nonce)
        challenge = caller_nonce + nonce + _ports(writer, "peername", "sockname")
        await _prove_as_listener(reader, writer, key, challenge)
        return kind
    from spake2 import SPAKE2_B

    message = await _read_spake_message(reader)
    if not may_try():
        raise ConnectionRefusedError("the caller's address has tried too many keys")
    party = SPAKE2_B(key, idA=opening)
    answer = party.start()
    secret = _finish(party.finish, message)
    writer.write(answer)
    await _encrypt(writer, secret, ssl.PROTOCOL_TLS_SERVER)
    await _prove_as_listener(reader, writer, secret)
    return kind


async def _prove_as_caller(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, secret: bytes, challenge: bytes = b""
) -> None:
    writer.write(_sign(secret, b"caller" + challenge))
    await _expect(reader, _sign(secret, b"listener" + challenge))


async def _prove_as_listener(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, secret: bytes, challenge: bytes = b""
) -> None:
    await _expect(reader, _sign(secret, b"caller" + challenge))
    writer.write(_sign(secret, b"listener" + challenge))


def _sign(secret: bytes, message: bytes) -> bytes:
    return hmac.digest(secret, message, "sha256")


async def _expect(reader: asyncio.StreamReader, signature: bytes) -> None:
    if not hmac.compare_digest(await reader.readexactly(len(signature)), signature):
        raise WrongKey


def _ports(writer: asyncio.StreamWriter, caller: str, listener: str) -> bytes:
    """Return the addresses and ports of the caller and the listener, as this end sees them."""
    return repr([writer.get_extra_info(end)[:2] for end in (caller, listener)]).encode()


async def _read_spake_message(reader: asyncio.StreamReader) -> bytes:
    """Read the last message before TLS, and leave nothing in the reader. No worker sends more at this point."""
    message = b""
    while len(message) < _SPAKE_BYTES:
        if not (piece := await reader.read(_ALL_BYTES)):
            raise EOFError
        message += piece
    if len(message) > _SPAKE_BYTES:
        raise ConnectionAbortedError("it has sent bytes that are no part of the handshake")
    return message


def _finish(finish: Callable[[bytes], bytes], message: bytes) -> bytes:
    try:
        return finish(message)
    except Exception as error:  # the library has no common exception class for invalid curve points
        raise ConnectionRefusedError("the other end does not speak this protocol") from error


async def _encrypt(writer: asyncio.StreamWriter, secret: bytes, protocol: ssl._SSLMethod) -> None:
    context = _tls_context(secret, protocol)
    has_asked_for_certificate = False

    def note_hello(*_: object) -> None:
        nonlocal has_asked_for_certificate
        has_asked_for_certificate = True

    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.sni_callback = note_hello
    try:
        await writer.start_tls(context, ssl_handshake_timeout=_DAY_SECONDS)
    except OSError as error:
        # A caller with another key hangs up at the certificate. One that has waited in vain is gone before it asks.
        if isinstance(error, ssl.SSLError) or has_asked_for_certificate:
            raise WrongKey from error
        raise


def _tls_context(secret: bytes, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    """Return a TLS context that presents the certificate derived from `secret`, and trusts no other."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    private = Ed25519PrivateKey.from_private_bytes(secret)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "run")])
    validity = datetime.datetime(2000, 1, 1), datetime.datetime(2999, 1, 1)  # a machine's clock may be far off
    serial_number = 1
    builder = x509.CertificateBuilder(name, name, private.public_key(), serial_number, *validity)
    # Ed25519 is deterministic, so both ends get the same certificate.
    certificate = builder.sign(private, None).public_bytes(Encoding.PEM)
    context = ssl.SSLContext(protocol)
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=certificate.decode())
    with tempfile.TemporaryDirectory() as folder:  # Python loads its own certificate and key only from a file
        file = Path(folder, "certificate")
        file.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate)
        context.load_cert_chain(file)
    return context


def private_folder(folder: Path) -> Path:
    """Create a folder that only this user can open. Raises a PermissionError if it exists and others can open it."""
    folder.mkdir(mode=0o700, exist_ok=True)
    stat = folder.lstat()
    if hasattr(os, "getuid") and (stat.st_uid != os.getuid() or stat.st_mode & 0o077):
        raise PermissionError(f"{folder} must be a folder of this user's that nobody else can open")
    return folder


def home_key_file() -> Path:
    """Return the file of `home_key`, which may not exist."""
    return Path.home() / ".lightning_decgan" / "key"


def home_key() -> str:
    """Return the key in the user's home folder, and create it if it is missing.

    Machines that share the home folder therefore share the key. Raises an OSError if there is no home folder.
    """
    file = home_key_file()
    private_folder(file.parent)
    if not file.exists():
        with tempfile.TemporaryDirectory(dir=file.parent) as folder:
            Path(folder, "key").write_text(secrets.token_hex(32))
            with suppress(FileExistsError):  # if several workers start at the same time, the first one wins
                os.link(Path(folder, "key"), file)
    return file.read_text()
