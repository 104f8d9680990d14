"""Issue the certificates for mutual TLS, for clusters that do not use cert-manager.

    authority = Authority.create()
    authority.issue_role(Role.OPERATOR).write(Path("operator"))

Keys are ECDSA P-256, and everything is PEM-encoded. SECURITY.md describes what a role's certificate must contain.
"""

from __future__ import annotations

import ipaddress
import secrets
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from segue.service.access import SERVER_ROLES, Role

AUTHORITY_LIFETIME = timedelta(days=3_650)
CERTIFICATE_LIFETIME = timedelta(days=365)
# Certificates are backdated, so that a machine whose clock is behind accepts them at once.
_CLOCK_SKEW = timedelta(hours=1)


@dataclass(frozen=True)
class Issued:
    """A certificate, its private key, and the CA certificates that its holder trusts."""

    certificate: bytes
    key: bytes = field(repr=False)
    ca: bytes

    @property
    def files(self) -> dict[str, bytes]:
        """The contents by file name, as in a Secret that cert-manager writes."""
        return {"tls.crt": self.certificate, "tls.key": self.key, "ca.crt": self.ca}

    def write(self, folder: Path) -> None:
        """Create or replace `files` in `folder`, readable only by their owner."""
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in self.files.items():
            with tempfile.NamedTemporaryFile(dir=folder, delete=False) as temporary:
                temporary.write(content)
            Path(temporary.name).replace(folder / name)


@dataclass(frozen=True)
class Authority:
    """A certificate authority. Anyone who has its key can take any role."""

    certificate: bytes
    key: bytes = field(repr=False)

    @classmethod
    def create(cls, name: str = "Segue CA", lifetime: timedelta = AUTHORITY_LIFETIME) -> Authority:
        """Create a self-signed authority. Its name gets a random suffix, to differ from any other CA's."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject(f"{name} {secrets.token_hex(4)}")
        certificate = _builder(subject, key, lifetime, is_ca=True).issuer_name(subject).sign(key, hashes.SHA256())
        return cls(certificate.public_bytes(serialization.Encoding.PEM), _encode_key(key))

    def issue_role(self, role: Role, lifetime: timedelta = CERTIFICATE_LIFETIME) -> Issued:
        """Issue the certificate of a service or a person. A role that serves gRPC also gets its DNS name."""
        return self.issue(role.value, [role.server_name] if role in SERVER_ROLES else [], lifetime)

    def issue(self, common_name: str, hosts: Sequence[str] = (), lifetime: timedelta = CERTIFICATE_LIFETIME) -> Issued:
        """Issue a client certificate. With `hosts`, which are DNS names or IP addresses, a server can use it too.

        Raises:
            ValueError: If the authority's certificate or key is malformed, or they do not belong together.
        """
        issuer = x509.load_pem_x509_certificate(self.certificate)
        signer = serialization.load_pem_private_key(self.key, password=None)
        if not isinstance(signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ValueError("the CA's key must be an ECDSA or RSA key")
        if signer.public_key() != issuer.public_key():
            raise ValueError("the CA's key does not match its certificate")
        key = ec.generate_private_key(ec.SECP256R1())
        key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        builder = (
            _builder(_subject(common_name), key, lifetime, is_ca=False)
            .issuer_name(issuer.subject)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id), critical=False)
        )
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if hosts:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_host_name, hosts)), critical=False)
        certificate = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False).sign(signer, hashes.SHA256())
        return Issued(certificate.public_bytes(serialization.Encoding.PEM), _encode_key(key), self.certificate)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, lifetime: timedelta, *, is_ca: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + lifetime)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
