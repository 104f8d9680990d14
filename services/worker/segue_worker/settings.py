"""The worker's settings. Each field is also a command-line flag and an environment variable.

`settings_loader.load` loads them, and docs/settings.md is generated from the descriptions, under the heading of each
field's `Group`.
"""

from __future__ import annotations

import json
import re
import shlex
from datetime import date
from ipaddress import IPv6Address
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self
from urllib.parse import urlsplit

from pydantic import ByteSize, Field, FilePath, SecretStr, field_validator, model_validator

from segue.models.bundle import MAX_ALIASES, ToolCallParser
from segue.models.sampling_defaults import check_overrides
from segue.models.template_variables import check_defaults
from segue.s3.settings import Encryption, check_s3_settings
from segue.service import machine
from segue.service.settings import Addresses, Group, HttpEndpoint, ServiceSettings, refuse_login
from segue_worker.models.reference import BucketModel

MODEL = Group("Model")
VLLM = Group("vLLM engine")
REMOTE = Group("Remote engine")
ECHO = Group("Echo engine")
BATCHING = Group("Batching and admission")
KV_CACHE = Group("KV cache on the device")
LOCAL_TIERS = Group("RAM and SSD tiers")
OBJECT_STORE = Group("Object store")
TRANSFER = Group("Restore and checkpoint")

CPU_KV_BYTES = 1 << 30
"""The native engine's KV cache on a CPU, unless `kv_cache_bytes` is set.

It holds 18,720 tokens of the default model. With all 32,768, two workers would not fit into 8 GB of RAM.
"""

_MACHINE_MEMORY_DIVISOR = 16
"""Without a memory limit, a worker takes 1/16 of the memory, so that the workers of eight GPUs take half."""
# A name with an optional final asterisk, or an asterisk alone. The ranges are printable ASCII without space and "*".
_ALIAS = re.compile(r"[!-)+-~]{1,255}\*?|\*")
# Group 1 is quoted or escaped text, in which `#` begins no comment.
_SHELL_COMMENT = re.compile(r"""('[^']*'|"(?:\\.|[^"\\])*"|\\\S)|(?<!\S)#[^\n]*""", re.DOTALL)


def default_host_memory_bytes() -> int:
    """Return the default bytes of the RAM tier and transfer buffers together, which apply if `ram_bytes` is not set.

    That is half of what the container's memory limit leaves now or, without a limit, a part of the machine's memory.
    """
    free = machine.memory_below_limit()
    return machine.physical_memory() // _MACHINE_MEMORY_DIVISOR if free is None else free // 2


def _json_text(value: object) -> str:
    """A config file may give a table instead of JSON text."""
    return value if isinstance(value, str) else json.dumps(value, default=str)


class WorkerSettings(ServiceSettings):
    """A Segue worker runs one model on one device and saves its KV cache for reuse."""

    service: ClassVar[str] = "worker"

    worker_id: str = Field("", max_length=253, description="Id that is unique in the cluster; unset: the host name")
    advertise: str = Field("", description="HOST:PORT that routers dial; unset: the listen address")
    peer_port: int = Field(
        0,
        ge=0,
        le=65_535,
        description="Port on which other workers read KV cache, at the advertised host; 0 picks a free port",
    )
    zone: str = Field("", description="Failure domain, such as a cloud zone")
    catalog: Addresses = Field(
        "127.0.0.1:7004", description="HOST:PORT of the catalog, or of several, separated by commas"
    )

    engine: Annotated[Literal["native", "vllm", "remote", "echo"], MODEL] = Field(
        "native",
        description="Inference engine: native (built in, on PyTorch), vllm, remote (a vLLM or SGLang server), "
        "or echo, which only repeats the prompt",
    )
    model: Annotated[str, MODEL] = Field(
        "ibm-granite/granite-4.0-350m",
        description="Hugging Face id as OWNER/NAME[@REVISION], s3://BUCKET/PREFIX at s3_endpoint, model folder, "
        "or tiny (a test model)",
    )
    served_model_name: Annotated[str, MODEL] = Field(
        "", description="Model name in the API; unset: the last path component of model"
    )
    aliases: Annotated[tuple[str, ...], MODEL] = Field(
        (),
        max_length=MAX_ALIASES,
        description="Further names of the model in the API; a final * matches any ending, as in claude-*",
    )
    tokenizer: Annotated[FilePath | None, MODEL] = Field(
        None, description="File that replaces the model's tokenizer.json, or supplies a missing one"
    )
    chat_template: Annotated[Path | str | None, MODEL] = Field(
        None,
        description="Jinja file, chat_template.json or Jinja text that replaces the model's own chat templates, "
        "or supplies a missing one",
    )
    chat_template_date: Annotated[date | None, MODEL] = Field(
        None, description="Date that the chat template sees, as YYYY-MM-DD; if unset, dated prompts change at midnight"
    )
    default_chat_template_kwargs: Annotated[str, MODEL] = Field(
        "", max_length=1 << 16, description="JSON object of chat template variables, which a request can override"
    )
    override_generation_config: Annotated[str, MODEL] = Field(
        "",
        max_length=1 << 16,
        description="JSON object of sampling defaults, such as temperature and max_new_tokens, that replace those in "
        "the model's generation_config.json",
    )
    tool_call_parser: Annotated[ToolCallParser | None, MODEL] = Field(
        None, description="Format of the model's tool calls; unset: detected from the chat template, or else generic"
    )
    enable_force_include_usage: Annotated[bool, MODEL] = Field(
        False,
        description="Put the usage so far into every chunk of a streamed chat or completion, whatever the client asks",
    )
    cache_dir: Annotated[Path, MODEL] = Field(
        Path("~/.cache/segue"), description="Folder for downloads from a bucket, and links to Hugging Face downloads"
    )
    disk_limit_bytes: Annotated[ByteSize | None, MODEL] = Field(
        None,
        ge=0,
        description="Limit on downloaded weights plus chunk_dir_cap that the file system does not show, such as a "
        "pod's ephemeral-storage; larger weights are refused before their download",
    )
    device: Annotated[str, MODEL] = Field("auto", description="cpu, cuda or cuda:N; auto uses CUDA if available")
    dtype: Annotated[Literal["auto", "float32", "float16", "bfloat16"], MODEL] = Field(
        "auto", description="Data type of weights and KV cache; auto is float32 on a CPU and 16-bit on a recent GPU"
    )
    quantization: Annotated[Literal["none", "float16", "auto"], MODEL] = Field(
        "none",
        description="Native engine on an x86-64 CPU: float16 stores the weights in 16 bits, for faster decode; "
        "auto does so if float16 can represent the model's weights",
    )
    threads: Annotated[int, MODEL] = Field(
        0, ge=0, le=1_024, description="Compute threads on a CPU; 0: all cores, up to the container's CPU limit"
    )
    max_context: Annotated[int, MODEL] = Field(
        0, ge=0, description="Maximum tokens of prompt plus output; 0: the model's own limit"
    )
    cache_version: Annotated[int, MODEL] = Field(
        0,
        ge=0,
        le=2**31 - 1,
        description="Workers use no KV cache that was computed under another value; "
        "raise it to start the model's cache anew after a faulty worker has stored wrong values",
    )
    engine_timeout_s: Annotated[float | None, MODEL] = Field(
        None,
        ge=1,
        le=3_600,
        description="Seconds that the engine may make no progress before the worker exits, or a single stream "
        "before it moves to another worker; unset: 30, or 120 with vLLM, which compiles some "
        "kernels at their first use, and longer if steps are measured to be slow",
    )

    vllm_python: Annotated[str, VLLM] = Field(
        "", description="Python interpreter of the environment that has vLLM; unset: the worker's own"
    )
    vllm_args: Annotated[str, VLLM] = Field(
        "", description="Arguments of `vllm serve`, as in --vllm-args='--tensor-parallel-size 2'"
    )

    engine_url: Annotated[str, REMOTE] = Field(
        "", description="URL of the vLLM or SGLang server, such as http://127.0.0.1:8000"
    )
    engine_model: Annotated[str, REMOTE] = Field(
        "", description="The model's name on the server; unset: the one that matches model or served_model_name"
    )
    engine_api_key: Annotated[SecretStr, REMOTE] = Field(SecretStr(""), description="The server's API key")
    engine_ca_file: Annotated[FilePath | None, REMOTE] = Field(None, description="PEM file of the server's private CA")
    share_engine_cache: Annotated[bool, REMOTE] = Field(
        False,
        description="Serve several tenants and cache salts even if the server's cache ignores salts, "
        "which lets a client confirm another's prompt",
    )
    engine_memory_only: Annotated[bool, REMOTE] = Field(
        False,
        description="Declare that the server keeps neither KV cache nor prompts on a disk or in an external store, "
        "so that the worker serves memory-only tenants",
    )
    mm_processor_kwargs: Annotated[str, REMOTE] = Field(
        "",
        max_length=1 << 16,
        description="JSON object that repeats the server's --mm-processor-kwargs, which decide an image's tokens",
    )

    echo_prefill_ms: Annotated[float, ECHO] = Field(
        0.05, ge=0, le=1_000, description="Simulated prefill time per prompt token, in milliseconds"
    )
    echo_decode_ms: Annotated[float, ECHO] = Field(
        5.0, ge=0, le=60_000, description="Simulated time per decode step, in milliseconds"
    )

    lanes: Annotated[int, BATCHING] = Field(
        8,
        ge=1,
        le=1_024,
        description="Maximum sequences in a batch (vLLM's max_num_seqs); 1 runs requests one after another; "
        "on the remote engine it applies to each data-parallel rank, and the default is 256",
    )
    max_num_batched_tokens: Annotated[int, BATCHING] = Field(
        512, ge=2, le=65_536, description="Maximum tokens in one step, over all lanes"
    )
    max_requests: Annotated[int, BATCHING] = Field(
        64,
        ge=1,
        le=4_096,
        description="Maximum running and queued requests; on vLLM, the default is at least twice the lanes",
    )

    kv_cache_bytes: Annotated[ByteSize | None, KV_CACHE] = Field(
        None,
        ge=1 << 16,
        description="KV cache size in bytes, such as 2GiB; unset: 1GiB on a CPU, by gpu_memory_utilization on a GPU",
    )
    gpu_memory_utilization: Annotated[float, KV_CACHE] = Field(
        0.9, gt=0, le=1, description="Fraction of the GPU's memory for this worker; ignored if kv_cache_bytes is set"
    )
    page_size: Annotated[Literal[16, 32, 64, 128, 256], KV_CACHE] = Field(
        16, description="Tokens per KV cache page (vLLM's block size)"
    )

    ram_bytes: Annotated[ByteSize | None, LOCAL_TIERS] = Field(
        None,
        ge=0,
        description="Size of the RAM tier in bytes; 0 disables it; unset: together with the memory for transfers, "
        "half of what the loaded engine leaves of the container's memory limit, "
        "or without a limit 1/16 of the machine's memory",
    )
    standby_min_tokens: Annotated[int, LOCAL_TIERS] = Field(
        0,
        ge=0,
        description="A conversation of this many tokens also gets a copy in another worker's RAM tier, which shortens "
        "the stall after a crash. This worker then lends up to half of its own RAM tier; 0: no copies",
    )
    chunk_dir: Annotated[Path | None, LOCAL_TIERS] = Field(
        None, description="Folder of the SSD tier; unset: no SSD tier"
    )
    chunk_dir_ephemeral: Annotated[bool, LOCAL_TIERS] = Field(
        False,
        description="chunk_dir is deleted with the worker, as an emptyDir is with its pod, "
        "so a purge does not list it as pending while the worker is down",
    )
    chunk_dir_cap: Annotated[ByteSize, LOCAL_TIERS] = Field(
        ByteSize(20 << 30), ge=0, description="Maximum bytes stored in chunk_dir"
    )
    chunk_dir_free: Annotated[ByteSize, LOCAL_TIERS] = Field(
        ByteSize(1 << 30), ge=0, description="Bytes to leave free on the file system of chunk_dir"
    )

    s3_endpoint: Annotated[HttpEndpoint, OBJECT_STORE] = Field(
        "http://127.0.0.1:9000", description="S3 endpoint, as http://HOST:PORT or https://HOST:PORT"
    )
    s3_bucket: Annotated[str, OBJECT_STORE] = Field(
        "segue", min_length=3, max_length=63, description="Bucket that holds the KV cache chunks"
    )
    s3_access_key: Annotated[str, OBJECT_STORE] = Field(
        "", description="S3 access key. Without it, the AWS credential chain applies"
    )
    s3_secret_key: Annotated[SecretStr, OBJECT_STORE] = Field(SecretStr(""), description="S3 secret key")
    s3_region: Annotated[str, OBJECT_STORE] = Field(
        "", description="Region of the bucket; unset: the one in an AWS endpoint's name, or else us-east-1"
    )
    s3_virtual_hosted: Annotated[bool, OBJECT_STORE] = Field(
        False, description="Address the bucket as BUCKET.HOST, as some stores require. On AWS, that is automatic"
    )
    s3_ca_file: Annotated[Path | None, OBJECT_STORE] = Field(None, description="PEM file of the store's private CA")
    s3_sse: Annotated[Encryption | None, OBJECT_STORE] = Field(
        None, description="Server-side encryption to request: AES256 (SSE-S3) or aws:kms (SSE-KMS)"
    )
    s3_sse_kms_key_id: Annotated[str, OBJECT_STORE] = Field(
        "", description="KMS key for aws:kms, in place of the store's default key"
    )

    upload: Annotated[Literal["always", "drain"], TRANSFER] = Field(
        "always", description="When chunks go to the object store: always, or only during a drain, which a crash skips"
    )
    # An upload costs as much money as 2.6 ms of an H100, and fewer than one stored tail in twenty is ever read from the
    # bucket. So it pays only for a tail whose prefill takes at least 20 * 2.6 ms, which is about the default.
    min_tail_prefill_ms: Annotated[float, TRANSFER] = Field(
        50.0,
        ge=0,
        description="A whole sequence that is computed faster than this is neither stored nor looked up. "
        "A longer sequence's tail that is computed faster than this is uploaded only during a drain. "
        "Uploads wait up to 2 s while the waiting chunks together are computed faster than this",
    )
    upload_concurrency: Annotated[int | None, TRANSFER] = Field(
        None,
        ge=1,
        le=128,
        description="Maximum chunks being uploaded to the object store at once; "
        "unset: half the cores, from 4 to 16, for each 16 MiB of a chunk, and fewer for very large chunks",
    )
    upload_bytes_per_s: Annotated[ByteSize, TRANSFER] = Field(
        ByteSize(0), ge=0, description="Maximum average bytes uploaded per second, except during a drain; 0: no limit"
    )
    fetch_concurrency: Annotated[int | None, TRANSFER] = Field(
        None,
        ge=1,
        le=128,
        description="Maximum chunk objects being read at once from each of the SSD, peers and S3; "
        "unset: four for each core, up to 16, and fewer for very large chunks",
    )
    min_hedge_delay_ms: Annotated[float, TRANSFER] = Field(
        100.0,
        ge=1,
        le=600_000,
        description="Minimum milliseconds before a slow chunk read is also sent to a second source",
    )
    restore_slack_ms: Annotated[float, TRANSFER] = Field(
        300.0,
        ge=0,
        le=600_000,
        description="Milliseconds that a restore may lag both its predicted time and a prefill before it is stopped; "
        "10% of the prefill time applies if that is more",
    )

    @property
    def model_name(self) -> str:
        """The model's name in the API."""
        return self.served_model_name or Path(self.model).name.partition("@")[0]

    @property
    def runs_vllm(self) -> bool:
        """Whether the model runs in vLLM, as a child process or a remote server. Some defaults then differ."""
        return self.engine in ("vllm", "remote")

    @property
    def effective_engine_timeout_s(self) -> float:
        """`engine_timeout_s`, or the engine's default."""
        return self.engine_timeout_s or (120.0 if self.runs_vllm else 30.0)

    @field_validator("page_size", mode="before")
    @classmethod
    def _parse_page_size(cls, value: object) -> object:
        """Flags and variables arrive as text, which pydantic does not convert for a Literal of integers."""
        return int(value) if isinstance(value, str) and value.isdecimal() else value

    @field_validator("model")
    @classmethod
    def _check_model_url(cls, value: str) -> str:
        """Reject a URL that contains a user or a password, which later errors and logs would repeat."""
        if "://" in value and BucketModel.parse(value) is None:  # A valid prefix may contain "@".
            refuse_login(value)
        return value

    @field_validator("aliases")
    @classmethod
    def _check_aliases(cls, aliases: tuple[str, ...]) -> tuple[str, ...]:
        for alias in aliases:
            if not _ALIAS.fullmatch(alias):
                raise ValueError(f"{alias!r}: expected 1 to 255 ASCII characters without spaces, and * only at the end")
        return aliases

    @field_validator("chat_template", mode="before", json_schema_input_type=str | None)
    @classmethod
    def _parse_chat_template(cls, value: object) -> object:
        """Keep Jinja text as a string, and turn the name of a file into a `Path`."""
        is_jinja = isinstance(value, str) and ("{{" in value or "{%" in value)
        if is_jinja or not isinstance(value, str | Path):
            return value
        if not Path(value).is_file():
            raise ValueError("expected an existing file, or Jinja text")
        return Path(value)

    @field_validator("default_chat_template_kwargs", mode="before", json_schema_input_type=str | dict[str, Any])
    @classmethod
    def _check_template_kwargs(cls, value: object) -> str:
        text = _json_text(value)
        if text:
            check_defaults(text)  # Raises ValueError unless it is a JSON object of valid template variables.
        return text

    @field_validator("override_generation_config", mode="before", json_schema_input_type=str | dict[str, Any])
    @classmethod
    def _check_generation_config(cls, value: object) -> str:
        text = _json_text(value)
        if text:
            check_overrides(text)
        return text

    @field_validator("mm_processor_kwargs", mode="before", json_schema_input_type=str | dict[str, Any])
    @classmethod
    def _check_processor_kwargs(cls, value: object) -> str:
        text = _json_text(value)
        if text and not isinstance(json.loads(text), dict):
            raise ValueError('expected a JSON object, such as {"max_pixels": 2097152}')
        return text

    @field_validator("vllm_args")
    @classmethod
    def _check_quoting(cls, value: str) -> str:
        shlex.split(_SHELL_COMMENT.sub(r"\1", value))  # Raises ValueError for an unclosed quote.
        return value

    @field_validator("engine_url")
    @classmethod
    def _check_engine_url(cls, value: str) -> str:
        """Return the server's root. Clients are usually given its /v1 path, so that is accepted too."""
        if "@" in value:  # The parser's errors would quote parts of a password.
            raise ValueError("expected a URL without a user or password; an API key belongs in engine_api_key")
        if not value:
            return value
        url = urlsplit(value)
        # `url.port` is None if the URL has no port, and raises ValueError if the port is malformed.
        is_server = url.scheme in ("http", "https") and url.hostname and url.port != 0
        if not is_server or url.query or url.fragment:
            raise ValueError("expected http://HOST:PORT or https://HOST:PORT; an API key belongs in engine_api_key")
        return value.rstrip("/").removesuffix("/v1")

    @field_validator("engine_api_key")
    @classmethod
    def _check_engine_api_key(cls, value: SecretStr) -> SecretStr:
        """Reject a key that is not valid in a header, because the HTTP client's error would reveal it."""
        key = value.get_secret_value().strip()
        if not re.fullmatch(r"[!-~]*", key):
            raise ValueError("expected printable ASCII without spaces")
        return SecretStr(key)

    @field_validator("advertise")
    @classmethod
    def _check_advertise(cls, value: str) -> str:
        refuse_login(value)
        host, _, port = value.rpartition(":")
        has_port = port.isdigit() and 0 < int(port) < 65_536
        if value and not (host and has_port):
            raise ValueError("expected HOST:PORT, such as worker-0.segue:7001")
        # The chart gives `$(POD_IP):7000`, and cannot know whether that address needs brackets.
        if ":" in host and not host.startswith("["):
            try:
                IPv6Address(host)
            except ValueError:
                raise ValueError("expected HOST:PORT, such as [fd00::5]:7000 for an IPv6 address") from None
            return f"[{host}]:{port}"
        return value

    @model_validator(mode="after")
    def _check_batch_size(self) -> Self:
        if not self.runs_vllm and self.lanes > 1 and self.max_num_batched_tokens <= self.lanes:
            raise ValueError(
                f"max_num_batched_tokens is {self.max_num_batched_tokens} for {self.lanes} lanes; "
                "set it higher than lanes"
            )
        return self

    @model_validator(mode="after")
    def _check_quantization(self) -> Self:
        if self.engine == "vllm" and self.quantization != "none":
            raise ValueError(f"quantization={self.quantization} is for the native engine; put vLLM's in vllm_args")
        return self

    @model_validator(mode="after")
    def _check_remote(self) -> Self:
        if (self.engine == "remote") != bool(self.engine_url):
            raise ValueError("engine=remote and engine_url need each other; set both or neither")
        if self.engine == "vllm" and self.mm_processor_kwargs:
            raise ValueError("mm_processor_kwargs is for the remote engine; put --mm-processor-kwargs in vllm_args")
        return self

    @model_validator(mode="after")
    def _check_standby(self) -> Self:
        if self.standby_min_tokens and self.engine == "remote":
            raise ValueError("standby_min_tokens needs stored KV cache, which engine=remote lacks; set it to 0")
        if self.standby_min_tokens and self.ram_bytes == 0:
            raise ValueError("standby_min_tokens needs a RAM tier, but ram_bytes is 0; change one of them")
        return self

    @model_validator(mode="after")
    def _check_s3(self) -> Self:
        check_s3_settings(self)
        # Workers write to that bucket, and the catalog deletes from it.
        source = BucketModel.parse(self.model)
        if source and source.bucket == self.s3_bucket:
            raise ValueError(f"model {self.model} is in s3_bucket, which holds the KV cache; use another bucket")
        return self
