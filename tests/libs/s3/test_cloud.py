"""AWS credentials, a private CA and server-side encryption, on a real MinIO with TLS, a KMS key and OpenID."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest.mock import patch

import pytest
import urllib3
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from minio import Minio

from segue.bulk_read import response
from segue.s3 import credentials
from segue.s3.async_client import AsyncS3Client
from segue.s3.client import S3Client
from segue.s3.errors import CredentialsMissingError, CredentialsUnavailableError, StoreDeniedError, StoreError
from segue.s3.settings import Encryption, S3Config, to_s3_config
from segue.secrets.certificates import Authority
from segue_catalog.settings import CatalogSettings
from segue_cli.embedded.minio import MinioServer
from segue_worker.settings import WorkerSettings
from tests.support.servers import BackgroundSupervisor

pytestmark = pytest.mark.slow


def base64url(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class IdentityHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        if self.path == "/agent":
            self.server.agent_tokens.append(self.headers["Authorization"])
            self.server.responding.wait(60)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.documents[self.path]).encode())


class IdentityServer(ThreadingHTTPServer):
    """Stands in for a cluster's OpenID issuer and its Pod Identity agent."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), IdentityHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.agent_tokens: list[str] = []
        self.responding = threading.Event()
        self._key = rsa.generate_private_key(65537, 2048)
        modulus = base64url(self._key.public_key().public_numbers().n.to_bytes(256))
        self.documents = {
            "/openid": {"issuer": self.url, "jwks_uri": f"{self.url}/keys"},
            "/keys": {"keys": [{"kty": "RSA", "alg": "RS256", "kid": "1", "e": "AQAB", "n": modulus}]},
        }

    def token(self, audience: str) -> str:
        claims = {"iss": self.url, "sub": "worker", "aud": audience, "exp": int(time.time()) + 3600}
        text = ".".join(base64url(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
        return f"{text}.{base64url(self._key.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256()))}"

    def offer(self, access_key: str, secret_key: str) -> None:
        """Serve keys that are already due for renewal."""
        expiry = (datetime.now(UTC) + timedelta(minutes=4)).isoformat()
        self.documents["/agent"] = {
            "AccessKeyId": access_key,
            "SecretAccessKey": secret_key,
            "Token": "",
            "Expiration": expiry,
        }


@pytest.fixture(scope="module")
def identity() -> Iterator[IdentityServer]:
    with IdentityServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def store(identity: IdentityServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Config]:
    server = MinioServer.in_dir(tmp_path_factory.mktemp("cloud"))
    certs = server.data_dir / "certs"
    Authority.create().issue("minio", ["127.0.0.1"]).write(certs)
    (certs / "tls.crt").rename(certs / "public.crt")
    (certs / "tls.key").rename(certs / "private.key")
    config = S3Config(
        server.endpoint, server.bucket, server.access_key, server.secret_key, secure=True, ca_file=str(certs / "ca.crt")
    )

    async def ready() -> bool:
        client = AsyncS3Client(config)
        try:
            await client.ensure_bucket(create=True)
        finally:
            await client.close()
        return True

    variables = {
        **server.spec().env,
        "MINIO_KMS_SECRET_KEY": f"chunks:{base64.b64encode(os.urandom(32)).decode()}",
        "MINIO_IDENTITY_OPENID_CONFIG_URL": f"{identity.url}/openid",
        "MINIO_IDENTITY_OPENID_CLIENT_ID": "segue",
        "MINIO_IDENTITY_OPENID_ROLE_POLICY": "readwrite",
    }
    with BackgroundSupervisor() as supervisor:
        supervisor.start(replace(server.spec(), env=variables, probe=ready))
        yield config


@pytest.fixture(autouse=True)
def no_aws_configuration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(credentials, "_LOOKUP_INTERVAL_S", 0)


def connect(config: S3Config, **changes: object) -> closing[S3Client]:
    return closing(S3Client(replace(config, **changes), connections=8, timeout_s=60))


@pytest.fixture
def keyless(store: S3Config) -> Iterator[S3Client]:
    with connect(store, access_key="", secret_key="") as client:
        yield client


@pytest.fixture
def agent(identity: IdentityServer, store: S3Config, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> IdentityServer:
    (tmp_path / "token").write_text("first")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"{identity.url}/agent")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))
    identity.offer(store.access_key, store.secret_key)
    identity.responding.set()
    return identity


@pytest.mark.parametrize(("sse", "key_id"), [(None, ""), ("AES256", ""), ("aws:kms", ""), ("aws:kms", "chunks")])
def test_both_write_paths_encrypt(store: S3Config, sse: Encryption | None, key_id: str) -> None:
    single = f"single/{sse}{key_id}"
    multipart = f"multipart/{sse}{key_id}"
    with connect(store, sse=sse, sse_kms_key_id=key_id) as writer:
        assert writer.put(single, b"KV cache", overwrite=False)
        assert writer.put(single, b"other", overwrite=False) is False
        upload = writer.create_upload(multipart)
        assert writer.complete_upload(upload, [writer.upload_part(upload, 1, memoryview(b"KV cache"))], overwrite=False)
    with connect(store) as reader, urllib3.PoolManager(ca_certs=store.ca_file) as http:
        raw = Minio(store.endpoint, store.access_key, store.secret_key, http_client=http)
        for key in (single, multipart):
            assert raw.stat_object(store.bucket, key).metadata.get("x-amz-server-side-encryption") == sse
            assert reader.stat(key).size == reader.list_objects(key)[0].size == 8
            with closing(reader.download(key, 3, 5)) as download:
                assert download.read() == b"cache"


def test_unknown_kms_key_fails_the_write(store: S3Config) -> None:
    with connect(store, sse="aws:kms", sse_kms_key_id="unknown") as client, pytest.raises(StoreError, match="key"):
        client.put("refused", b"data", overwrite=True)


@pytest.mark.parametrize("ca_file", [None, "missing.crt", __file__], ids=["system", "missing", "malformed"])
def test_wrong_ca_names_the_setting(store: S3Config, ca_file: str | None) -> None:
    with connect(store, ca_file=ca_file) as client, pytest.raises(StoreError, match="s3_ca_file"):
        client.stat("key")


@pytest.fixture(params=["s3_ca_file", "system"])
def trusting(
    request: pytest.FixtureRequest, store: S3Config, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Iterator[S3Client]:
    """A client without connections that trusts `tmp_path / "ca.crt"`. The object "tls" exists."""
    with connect(store) as writer:
        writer.put("tls", b"data", overwrite=True)
    ca_file = tmp_path / "ca.crt"
    ca_file.write_bytes(Path(store.ca_file).read_bytes())
    if request.param == "system":
        monkeypatch.setenv("SSL_CERT_FILE", str(ca_file))
    with connect(store, ca_file=None if request.param == "system" else str(ca_file)) as client:
        yield client


def test_connections_share_one_tls_context(trusting: S3Client) -> None:
    with (
        patch.object(ssl.SSLContext, "wrap_socket", autospec=True, side_effect=ssl.SSLContext.wrap_socket) as handshake,
        ThreadPoolExecutor(8) as threads,
        ExitStack() as unread,  # An unread download keeps its connection busy.
    ):
        for download in threads.map(trusting.download, ["tls"] * 8):
            unread.callback(download.close)
    contexts = [call.args[0] for call in handshake.call_args_list]
    assert len(contexts) == 8
    assert len(set(contexts)) == 1


def test_a_download_is_decrypted_in_bulk_and_keeps_its_connection(trusting: S3Client) -> None:
    data = os.urandom(3 << 20)
    trusting.put("bulk", data, overwrite=True)
    buffer = memoryview(bytearray(len(data)))
    with patch.object(response, "record_reader", wraps=response.record_reader) as record_reader:
        for _ in range(2):
            with closing(trusting.download("bulk")) as download:
                offset = 0
                while count := download.read_into(buffer[offset:]):
                    offset += count
            identical = buffer[:offset] == data
            assert identical
    sockets = {call.args[0] for call in record_reader.call_args_list}
    assert len(sockets) == 1


def test_new_connections_follow_a_changed_ca_file(trusting: S3Client, tmp_path: Path) -> None:
    ca_file = tmp_path / "ca.crt"
    right_ca = ca_file.read_bytes()
    with closing(trusting.download("tls")):  # This keeps the first connection busy.
        for wrong_ca in (Authority.create().certificate, b""):
            ca_file.write_bytes(wrong_ca)
            with pytest.raises(StoreError, match="s3_ca_file"):
                trusting.stat("tls")
        ca_file.write_bytes(right_ca)
        assert trusting.stat("tls").size == 4


def test_a_certificate_for_another_host_is_refused(store: S3Config) -> None:
    endpoint = store.endpoint.replace("127.0.0.1", "localhost")
    with connect(store, endpoint=endpoint) as client, pytest.raises(StoreError, match="Hostname mismatch"):
        client.stat("key")


def test_static_keys_skip_the_chain(store: S3Config, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(credentials, "_find_source")
    with connect(store) as client:
        client.ensure_bucket(create=False)


def test_environment_keys(store: S3Config, keyless: S3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CredentialsMissingError, match="s3_access_key"):
        keyless.ensure_bucket(create=False)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", store.access_key)
    with pytest.raises(CredentialsUnavailableError, match="AWS_SECRET_ACCESS_KEY"):
        keyless.ensure_bucket(create=False)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", store.secret_key)
    keyless.ensure_bucket(create=False)


def test_web_identity(
    store: S3Config, keyless: S3Client, identity: IdentityServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    # MinIO derives the role's name from the OpenID client id.
    monkeypatch.setenv("AWS_ROLE_ARN", f"arn:minio:iam:::role/{base64url(hashlib.sha1(b'segue').digest())}")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"https://{store.endpoint}")
    monkeypatch.setenv("AWS_CA_BUNDLE", store.ca_file)
    (tmp_path / "token").write_text(identity.token("another audience"))
    with pytest.raises(CredentialsUnavailableError, match="AssumeRoleWithWebIdentity"):
        keyless.stat("key")
    (tmp_path / "token").write_text(identity.token("segue"))
    assert keyless.put("web-identity", b"data", overwrite=True)


def test_pod_identity_renews_with_the_rotated_token(
    store: S3Config, keyless: S3Client, agent: IdentityServer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(credentials, "_MAX_AGE_S", 0)
    agent.offer("revoked", "revoked")
    with pytest.raises(StoreDeniedError, match="InvalidAccessKeyId"):
        keyless.download("key")
    (tmp_path / "token").write_text("second")
    agent.offer(store.access_key, store.secret_key)
    assert keyless.download("key") is None
    assert agent.agent_tokens[-1] == "second"


def test_stalled_source_gets_one_lookup_and_holds_no_request(keyless: S3Client, agent: IdentityServer) -> None:
    def time_out(_: int) -> None:
        with keyless.deadline(time.monotonic()), pytest.raises(CredentialsUnavailableError, match="timed out"):
            keyless.stat("key")

    def lookups() -> list[threading.Thread]:
        return [thread for thread in threading.enumerate() if thread.name == "s3-credentials"]

    agent.responding.clear()
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(time_out, range(8)))
    (first,) = lookups()
    agent.responding.set()
    first.join()

    agent.responding.clear()
    assert keyless.stat("key") is None
    (renewal,) = lookups()
    agent.responding.set()
    renewal.join()


@pytest.mark.parametrize(("settings", "required"), [(CatalogSettings, {}), (WorkerSettings, {"model": "tiny"})])
def test_settings_reach_the_client_or_are_refused(settings: type, required: dict[str, str]) -> None:
    config = to_s3_config(settings(**required, s3_sse="aws:kms", s3_sse_kms_key_id="chunks", s3_ca_file="ca.crt"))
    assert (config.sse, config.sse_kms_key_id, config.ca_file) == ("aws:kms", "chunks", "ca.crt")
    with pytest.raises(ValueError, match="set s3_sse to aws:kms"):
        settings(**required, s3_sse_kms_key_id="chunks")
    with pytest.raises(ValueError, match="set both"):
        settings(**required, s3_access_key="key")


def test_the_instances_credentials_are_not_asked_of_a_proxy(keyless: S3Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_EC2_METADATA_DISABLED")
    monkeypatch.setenv("http_proxy", "http://proxy.invalid:3128")
    monkeypatch.setenv("no_proxy", "example.com")
    with (
        patch("urllib3.util.connection.create_connection", side_effect=ConnectionRefusedError) as dial,
        pytest.raises(StoreError),
    ):
        keyless.stat("key")
    assert {call.args[0] for call in dial.call_args_list} == {("169.254.169.254", 80)}
