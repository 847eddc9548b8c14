"""TLS contexts that trust a cluster's CA, given as PEM text or as the pin in a token.

Every master's certificate has the name `master.tepui`, and no agent's has. So clients verify that name instead of an
address, and reach a master under any address, also through a load balancer.
"""

import hashlib
import re
import socket
import ssl
import sys
from urllib.parse import urlsplit

from .errors import ConfigError

MASTER_NAME = "master.tepui"
PEM_CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")


def trusting(pem: str, origin: str) -> ssl.SSLContext:
    """Returns a context that trusts only these certificates. It ignores what editors add to PEM text."""
    bodies = ["".join(body.split()) for body in PEM_CERTIFICATE.findall(pem)]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # After a rotation, the certificate of a pinned CA may be one that its predecessor has signed.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        certificates = (ssl.PEM_cert_to_DER_cert(f"{ssl.PEM_HEADER}\n{body}\n{ssl.PEM_FOOTER}") for body in bodies)
        context.load_verify_locations(cadata=b"".join(certificates))
    except (ssl.SSLError, ValueError):
        raise ConfigError(f"{origin}: the CA certificate is not valid PEM text") from None
    return context


def pinned(address: str, token: str, timeout: float) -> ssl.SSLContext:
    """Returns a context that trusts the CA that the token pins, whose certificate the master at `address` presents.

    Raises `ssl.SSLError` if the server is no master of that CA, and `OSError` if it is unreachable.
    """
    pin = bytes.fromhex(token.split(".")[1])
    unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    unverified.check_hostname = False
    unverified.verify_mode = ssl.CERT_NONE

    for certificate in _handshake(address, unverified, timeout):
        if hashlib.sha256(_public_key_info(certificate)).digest() == pin:
            context = trusting(ssl.DER_cert_to_PEM_cert(certificate), address)
            # Any server can present that certificate, so it is kept only once it has verified a master.
            _handshake(address, context, timeout)
            return context
    raise ssl.SSLCertVerificationError(1, "the server's CA does not match the token's pin")


def describe_mismatch(error: BaseException | None) -> str | None:
    """Returns why a handshake failed, if the cause is the client's settings and not the network."""
    while error is not None:
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"the certificate is not trusted: {getattr(error, 'verify_message', error.args[-1])}"
        if isinstance(error, ssl.SSLError) and getattr(error, "reason", None) in (
            "WRONG_VERSION_NUMBER",
            "RECORD_LAYER_FAILURE",
        ):
            return "the server does not use TLS"
        error = error.__cause__ or error.__context__
    return None


def _handshake(address: str, context: ssl.SSLContext, timeout: float) -> list[bytes]:
    """Returns the server's certificates in DER. No request is sent."""
    url = urlsplit(f"//{address}")
    with (
        socket.create_connection((url.hostname, url.port or 443), timeout) as plain,
        context.wrap_socket(plain, server_hostname=MASTER_NAME) as connection,
    ):
        if sys.version_info >= (3, 13):
            return connection.get_unverified_chain()
        else:
            chain = connection._sslobj.get_unverified_chain()  # type: ignore[attr-defined]
            return [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in chain or ()]


def _public_key_info(certificate: bytes) -> bytes:
    """Returns the `subjectPublicKeyInfo` of a version 3 certificate (RFC 5280), or nothing if it has none."""

    def element(start: int) -> tuple[int, int]:
        """Returns where the content of the DER element at `start` begins and ends."""
        length = certificate[start + 1]
        if length < 0x80:
            return start + 2, start + 2 + length
        content = start + 2 + (length & 0x7F)
        return content, content + int.from_bytes(certificate[start + 2 : content])

    try:
        position = 0
        for _enter in ("Certificate", "TBSCertificate"):
            position = element(position)[0]
        for _skip in ("version", "serialNumber", "signature", "issuer", "validity", "subject"):
            position = element(position)[1]
        return certificate[position : element(position)[1]]
    except IndexError:
        return b""
