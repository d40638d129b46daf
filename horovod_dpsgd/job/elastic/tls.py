"""Settings for TLS 1.3, with a certificate that lasts as long as the process. `handshake` binds it to the secret."""

import functools
import secrets
import ssl
from datetime import datetime

from horovod_dpsgd.system import memory_files
from horovod_dpsgd.terminal.installed import require


@functools.cache
def client() -> ssl.SSLContext:
    """It accepts any certificate whose key the server has. The caller must compare it with the one that it expects."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@functools.cache
def server() -> tuple[ssl.SSLContext, bytes]:
    """Return a context and its new certificate, in DER. Raises UserError if `cryptography` is not installed."""
    x509 = require("cryptography.x509", "encrypting links", "pip install cryptography")
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=horovod_dpsgd")
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(key.public_key())
    builder = builder.serial_number(1).not_valid_before(datetime(2000, 1, 1)).not_valid_after(datetime(9999, 1, 1))
    certificate = builder.sign(key, hashes.SHA256())
    password = secrets.token_hex().encode()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    with open(memory_files.create("key"), "wb", buffering=0) as file:  # `ssl` needs a file, but the disk may be full
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password)))
        file.write(certificate.public_bytes(Encoding.PEM))
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password=password)
    return context, certificate.public_bytes(Encoding.DER)
