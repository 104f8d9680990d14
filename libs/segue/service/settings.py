"""The base class of every service's settings, and loading them from flags, the environment and a TOML file.

The router's `shutdown_grace_s` can be set in these places, in order of precedence:

1. the flag `--shutdown-grace-s`;
2. the variable `SEGUE_ROUTER_SHUTDOWN_GRACE_S`;
3. the variable `SEGUE_SHUTDOWN_GRACE_S`, because the setting is in `SHARED_SETTINGS`;
4. the key `shutdown_grace_s` in the config file's `[router]` table;
5. the same key at the top of the file, again only for shared settings.

A `SecretStr` field has no flag, because other users of the machine can read a command line. A field whose type is a
model or dataclass is a table such as `[router.pool]`, and can be set only in the file. Unknown flags, keys and
variables are errors, so that a typo cannot silently leave a default in place.
"""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import ipaddress
import re
import tomllib
import types
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self, TypeVar, Union, get_args, get_origin
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    BaseModel,
    ByteSize,
    Field,
    SecretStr,
    TypeAdapter,
    ValidationError,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails
from pydantic_settings import BaseSettings, CliSettingsSource, PydanticBaseSettingsSource, SettingsConfigDict

from segue.redaction import redact_input

S = TypeVar("S", bound="ServiceSettings")

SERVICES = ("router", "worker", "catalog", "ingress")
"""The service names, which are also the top-level tables of a config file."""

SHARED_SETTINGS = (
    "otlp_endpoint",
    "log_level",
    "log_format",
    "tls_cert_file",
    "tls_key_file",
    "tls_ca_file",
    "insecure",
    "startup_wait_s",
    "shutdown_grace_s",
    "shutdown_delay_s",
    "keepalive_s",
    "tenant_secret",
)
"""Settings that can be given once for all services. A service ignores the ones that it does not have."""

SIZE_PATTERN = r"^ *[0-9]*\.?[0-9]+ *(([KkMmGgTtPpEe][Ii]?)?[Bb](it)?)? *$"
"""The text of a size. `ByteSize` alone ignores what it cannot parse, and reads "60%" as 60 bytes and "1,5TiB" as 1."""

# For a Service named segue-router, Kubernetes adds SEGUE_ROUTER_PORT, SEGUE_ROUTER_SERVICE_HOST and more to every pod.
_KUBERNETES_LINK = re.compile(r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)$")


@dataclasses.dataclass(frozen=True)
class Group:
    """A heading in `--help` and docs/settings.md. A field joins it with `Annotated[int, GROUP]`."""

    title: str


GENERAL = Group("General")
"""The group of fields that name none."""
OBSERVABILITY = Group("Logs, metrics and traces")
TRANSPORT = Group("gRPC and TLS")
LIFECYCLE = Group("Startup and shutdown")


def refuse_login(address: str) -> str:
    """Return an address or URL, or raise `ValueError` if it has a login, which errors and logs would repeat.

    Call this before parsing the address, because a parser's own errors quote parts of it.
    """
    if "@" in address:
        raise ValueError("expected an address without a user or password; give credentials in their own settings")
    return address


def _check_address(value: str) -> str:
    refuse_login(value)
    host, _, port = value.rpartition(":")
    is_port = port.isascii() and port.isdigit() and int(port) <= 65_535
    if not host or not is_port:
        raise ValueError("expected HOST:PORT, such as 127.0.0.1:7000 or [::1]:7000")
    return value


def _check_addresses(value: str) -> str:
    for address in value.split(","):
        _check_address(address.strip())
    return value


def _check_http_endpoint(value: str) -> str:
    refuse_login(value)
    parts = urlsplit(value)
    has_path = parts.path.strip("/") or parts.query
    if parts.scheme not in ("http", "https") or not parts.hostname or has_path:
        raise ValueError("expected http://HOST:PORT or https://HOST:PORT, without a path")
    return value


def is_wildcard(address: str) -> bool:
    """Return whether HOST:PORT stands for all of this machine's addresses, which other machines cannot dial."""
    host = address.rpartition(":")[0].strip("[]")
    return host in ("0.0.0.0", "::", "")  # noqa: S104 - compared, not bound


def is_loopback(address: str) -> bool:
    """Return whether only this machine can reach HOST:PORT. No hostname counts except localhost."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


AnyAddress = Annotated[str, AfterValidator(refuse_login)]
"""An address in any form that its client accepts."""

Address = Annotated[str, AfterValidator(_check_address)]
"""HOST:PORT."""

Addresses = Annotated[str, AfterValidator(_check_addresses)]
"""One HOST:PORT, or several with commas between them."""

HttpEndpoint = Annotated[str, AfterValidator(_check_http_endpoint)]
"""http://HOST:PORT or https://HOST:PORT."""


class ServiceSettings(BaseSettings):
    """Settings common to all services. A subclass sets `service` and adds fields, each with a description."""

    # JSON decoding is off because lists are comma-separated, and an IPv6 address also starts with a bracket.
    model_config = SettingsConfigDict(extra="forbid", frozen=True, enable_decoding=False, hide_input_in_errors=True)

    service: ClassVar[str] = ""
    logs_in_background: ClassVar[bool] = False
    """Whether a thread writes the log, so that a full stderr cannot block the service. A crash can then lose lines."""

    listen: Address = Field("127.0.0.1:0", description="Address of the service's API; port 0 picks a free port")
    metrics_listen: Annotated[Address, OBSERVABILITY] = Field(
        "127.0.0.1:0", description="HTTP address of /metrics, /healthz and /readyz; port 0 picks a free port"
    )
    otlp_endpoint: Annotated[AnyAddress | None, OBSERVABILITY] = Field(
        None, description="OTLP/gRPC trace collector, as http://HOST:PORT or https://HOST:PORT; enables tracing"
    )
    log_level: Annotated[Literal["debug", "info", "warning", "error"], OBSERVABILITY] = Field(
        "info", description="Minimum severity of log records"
    )
    log_format: Annotated[Literal["json", "console"], OBSERVABILITY] = Field(
        "console", description="Log format: json writes one object per line, console writes readable text"
    )
    tls_cert_file: Annotated[Path | None, TRANSPORT] = Field(
        None, description="PEM certificate chain with the service's role as Common Name; enables mutual TLS"
    )
    tls_key_file: Annotated[Path | None, TRANSPORT] = Field(None, description="PEM private key for tls_cert_file")
    tls_ca_file: Annotated[Path | None, TRANSPORT] = Field(
        None, description="PEM CA certificates for verifying peers; all three TLS files are reloaded on change"
    )
    insecure: Annotated[bool, TRANSPORT] = Field(
        False, description="Allow listening beyond loopback without mutual TLS, and for the ingress without API keys"
    )
    keepalive_s: Annotated[float, TRANSPORT] = Field(
        20.0,
        ge=1,
        le=3_600,
        description="Idle seconds before a gRPC connection is pinged; use the same value for all services",
    )
    startup_wait_s: Annotated[float, LIFECYCLE] = Field(
        60.0,
        gt=0,
        le=604_800,
        description="Seconds to wait at startup for the catalog, etcd, the object store, the Hugging Face Hub "
        "or a remote engine",
    )
    shutdown_grace_s: Annotated[float, LIFECYCLE] = Field(
        30.0, ge=0, le=3_600, description="Seconds that running requests get to finish at shutdown"
    )
    shutdown_delay_s: Annotated[float, LIFECYCLE] = Field(
        0.0,
        ge=0,
        le=300,
        description="Seconds to keep accepting requests after turning unready, so that load balancers can notice",
    )

    @classmethod
    def __pydantic_init_subclass__(cls, **kwargs: Any) -> None:
        super().__pydantic_init_subclass__(**kwargs)
        undocumented = [name for name, field in cls.model_fields.items() if not field.description]
        if undocumented:
            raise TypeError(f"settings without a description: {', '.join(undocumented)}")

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Use only constructor arguments. `load` merges the sources, so that an error can name a value's origin."""
        return (init_settings,)

    @field_validator("*", mode="before")
    @classmethod
    def _parse_text(cls, value: object, info: Any) -> object:
        field = cls.model_fields[info.field_name]
        if isinstance(value, str) and _is_list(field):
            return [part.strip() for part in value.split(",") if part.strip()]
        if isinstance(value, str) and _base_type(field.annotation) is ByteSize and not re.match(SIZE_PATTERN, value):
            raise ValueError("expected a number of bytes, or a size such as 500GiB")
        return value

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        files = ("tls_cert_file", "tls_key_file", "tls_ca_file")
        given = [name for name in files if getattr(self, name)]
        missing = [name for name in files if name not in given]
        if given and missing:
            raise ValueError(f"{given[0]} is set without {' and '.join(missing)}: set all three for mutual TLS")
        if self.needs_tls() and not (given or self.insecure):
            raise ValueError(
                f"refusing to listen on {self.listen} without TLS: set tls_cert_file, tls_key_file and tls_ca_file "
                "(see SECURITY.md), or pass --insecure if everyone on the network may read all prompts"
            )
        return self

    def needs_tls(self) -> bool:
        """Return whether the service's gRPC calls can cross a network."""
        return not is_loopback(self.listen)

    @classmethod
    def flag(cls, name: str) -> str:
        """Return the command-line flag of a setting."""
        return "--" + name.replace("_", "-")

    @classmethod
    def variable(cls, name: str) -> str:
        """Return this service's environment variable for a setting."""
        return f"SEGUE_{cls.service.upper()}_{name.upper()}"

    @classmethod
    def groups(cls) -> dict[Group, list[str]]:
        """Return the setting names by group, without tables. Groups that all services have come last."""
        groups: dict[Group, list[str]] = {}
        for name, field in cls.model_fields.items():
            if not is_table(field):
                groups.setdefault(_group_of(field), []).append(name)
        common = (OBSERVABILITY, TRANSPORT, LIFECYCLE)
        return dict(sorted(groups.items(), key=lambda item: item[0] in common))  # False sorts before True.


class SettingsError(ValueError):
    """The settings are invalid. Each line in `problems` gives a value's origin, the value and the remedy."""

    def __init__(self, service: str, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n".join(f"segue {service}: {problem}" for problem in problems))


class _Input(NamedTuple):
    """An unvalidated value and the flag, variable or file key that supplied it."""

    value: Any
    origin: str


def load(settings: type[S], argv: Sequence[str], environ: Mapping[str, str]) -> S:
    """Read and validate the settings of a process.

    Raises:
        SettingsError: If a setting is unknown, missing or invalid.
        SystemExit: After printing `--help`.
    """
    flags, config_file = _read_flags(settings, argv)
    config_file = config_file or environ.get("SEGUE_CONFIG")
    inputs = _read_file(settings, Path(config_file)) if config_file else {}
    inputs |= _read_environment(settings, environ) | flags
    try:
        return settings(**{name: given.value for name, given in inputs.items()})
    except ValidationError as error:
        problems = [_format_problem(settings, problem, inputs) for problem in error.errors()]
        raise SettingsError(settings.service, problems) from None


def is_secret(field: FieldInfo) -> bool:
    """Return whether a setting's value must never be printed."""
    return _base_type(field.annotation) is SecretStr


def is_table(field: FieldInfo) -> bool:
    """Return whether a setting is a nested table of the config file."""
    kind = _base_type(field.annotation)
    return dataclasses.is_dataclass(kind) or (isinstance(kind, type) and issubclass(kind, BaseModel))


def table_keys(field: FieldInfo) -> dict[str, dict[str, Any]]:
    """Return the JSON schema of each key in a nested table."""
    return dict(TypeAdapter(_base_type(field.annotation)).json_schema()["properties"])


def describe_default(field: FieldInfo) -> str:
    """Return text such as "default: 30.0" or "required". Secrets are masked."""
    if field.is_required():
        return "required"
    default = field.get_default(call_default_factory=True, validated_data={})
    if isinstance(default, ByteSize):
        default = default.human_readable()
    elif isinstance(default, bool):
        default = str(default).lower()
    elif isinstance(default, tuple | list):
        default = ",".join(map(str, default))
    return "default: none" if default is None or not str(default) else f"default: {default}"


def _base_type(annotation: Any) -> Any:
    """Strip `Annotated` and `| None` from a type."""
    if get_origin(annotation) is Annotated:
        return _base_type(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        members = [member for member in get_args(annotation) if member is not type(None)]
        return _base_type(members[0]) if len(members) == 1 else annotation
    return annotation


def _is_list(field: FieldInfo) -> bool:
    return get_origin(_base_type(field.annotation)) in (list, tuple, set, frozenset)


def _group_of(field: FieldInfo) -> Group:
    return next((item for item in field.metadata if isinstance(item, Group)), GENERAL)


def _help_text(settings: type[ServiceSettings], name: str) -> str:
    field = settings.model_fields[name]
    variables = settings.variable(name) + (f" or SEGUE_{name.upper()}" if name in SHARED_SETTINGS else "")
    return f"{field.description} [{variables}; {describe_default(field)}]"


def _read_flags(settings: type[ServiceSettings], argv: Sequence[str]) -> tuple[dict[str, _Input], str | None]:
    """Parse the command line with pydantic-settings. Return the settings given and the value of `--config`."""
    _refuse_secret_flags(settings, argv)
    parser = argparse.ArgumentParser(
        prog=f"python -m segue_{settings.service}",
        usage="%(prog)s [--config FILE] [settings]",
        description=(settings.__doc__ or "").strip().partition("\n")[0],
        epilog="Flags override environment variables, which override the config file. See docs/settings.md.",
        formatter_class=partial(argparse.HelpFormatter, max_help_position=8, width=110),
        allow_abbrev=False,
        exit_on_error=False,
    )
    parser.add_argument("--config", metavar="FILE", help=f"TOML file with a [{settings.service}] table [SEGUE_CONFIG]")
    sections = {group: parser.add_argument_group(group.title) for group in settings.groups()}
    for name, field in settings.model_fields.items():
        if is_table(field):
            parser.add_argument_group(f"[{settings.service}.{name}] (config file only)", field.description)
        elif is_secret(field):
            parser.add_argument_group(f"{name} (secret: environment or config file only)", _help_text(settings, name))

    def add_flag(_parser: object, flag: str, **options: Any) -> None:
        """Add a flag to its group's section. `CliSettingsSource` calls this for each field while it is created."""
        name = options["dest"].partition(".")[0]
        field = settings.model_fields[name]
        if is_secret(field) or is_table(field):
            return
        options["help"] = _help_text(settings, name).replace("%", "%%")
        if _is_list(field):
            options["metavar"] = "A,B,..."
        sections[_group_of(field)].add_argument(flag, **options)

    source: CliSettingsSource[argparse.ArgumentParser] = CliSettingsSource(
        settings,
        root_parser=parser,
        add_argument_method=add_flag,
        add_argument_group_method=lambda *args, **options: parser,  # A table gets no section of flags.
        cli_kebab_case=True,
        cli_implicit_flags=True,
        cli_hide_none_type=True,
    )
    try:
        parsed, unknown = parser.parse_known_args(argv)
    except argparse.ArgumentError as error:
        problem = re.sub(r"ignored explicit argument .*", "takes no value", str(error))
        raise SettingsError(settings.service, [f"{problem}; see --help"]) from None
    if unknown:
        raise SettingsError(settings.service, [f"unrecognized arguments: {_flag_names(unknown)}; see --help"])
    values = source(parsed_args=parsed)()
    return {name: _Input(value, settings.flag(name)) for name, value in values.items()}, parsed.config


def _refuse_secret_flags(settings: type[ServiceSettings], argv: Sequence[str]) -> None:
    given = {word.partition("=")[0] for word in argv}
    problems = [
        f"{settings.flag(name)}: a secret cannot be a flag; set {settings.variable(name)}, or {name} in the config file"
        for name, field in settings.model_fields.items()
        if is_secret(field) and settings.flag(name) in given
    ]
    if problems:
        raise SettingsError(settings.service, problems)


def _flag_names(words: Sequence[str]) -> str:
    """Name the flags among unknown arguments, without any value, because a value may be a secret.

    A value may itself begin with a dash, so the word after a flag without "=" is never shown:

    >>> _flag_names(["--key", "-xyz", "--seed=1", "--other"])
    '--key --seed --other'
    """
    names = []
    may_be_value = False
    for word in words:
        flag = re.match(r"--[\w.-]+|-\w", word)
        if flag and not may_be_value:
            names.append(flag[0])
        may_be_value = flag is not None and flag[0] == word
    return " ".join(names) or "a value without a flag"


def _read_environment(settings: type[ServiceSettings], environ: Mapping[str, str]) -> dict[str, _Input]:
    """Return the values from `SEGUE_*` variables by setting name. Raise `SettingsError` for a misspelled variable."""
    shared = {f"SEGUE_{name.upper()}": name for name in SHARED_SETTINGS if name in settings.model_fields}
    own = {settings.variable(name): name for name, field in settings.model_fields.items() if not is_table(field)}
    known = shared | own  # The service's own variables come last, so they take precedence below.
    service_prefixes = tuple(f"SEGUE_{service.upper()}_" for service in SERVICES)
    problems = []
    for variable in sorted(environ.keys() - known.keys()):
        if not variable.startswith("SEGUE_") or _KUBERNETES_LINK.search(variable):
            continue
        if variable.startswith(settings.variable("")):
            problems.append(f"{variable}: unknown setting; {_suggest(variable, own, settings.variable(''))}")
        # Other SEGUE_ variables may belong to the CLI, so only a near miss counts as a typo.
        elif not variable.startswith(service_prefixes) and difflib.get_close_matches(variable, shared, cutoff=0.85):
            problems.append(f"{variable}: unknown setting; {_suggest(variable, shared)}")
    if problems:
        raise SettingsError(settings.service, problems)

    inputs = {}
    for variable, name in known.items():
        value = environ.get(variable, "")
        # One of Kubernetes' own variables may have the same name as a setting's. Its value gives it away.
        is_link = _KUBERNETES_LINK.search(variable) and value.startswith(("tcp://", "udp://", "sctp://"))
        # Optional entries in a deployment manifest produce empty variables, which count as unset.
        if value and not is_link:
            inputs[name] = _Input(value, variable)
    return inputs


def _read_file(settings: type[ServiceSettings], path: Path) -> dict[str, _Input]:
    """Return the values in the config file by setting name. The service's table overrides the shared keys."""
    service = settings.service
    try:
        document = tomllib.loads(path.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        raise SettingsError(
            service, [f"--config={path}: cannot be read: {reason}; give a readable TOML file"]
        ) from None
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(service, [f"--config={path}: not valid TOML: {error}"]) from None
    table = document.pop(service, {})
    if not isinstance(table, dict):
        raise SettingsError(service, [f"{path}: {service} must be a table: [{service}]"])

    problems = []
    inputs = {}
    for key, value in document.items():
        if key in SHARED_SETTINGS:
            if key in settings.model_fields:
                inputs[key] = _Input(value, f"{path}: {key}")
        elif key not in SERVICES:
            hint = _suggest(key, [*SHARED_SETTINGS, *SERVICES])
            problems.append(f"{path}: {key}: unknown setting at the top level; {hint}")
    for key, value in table.items():
        if key in settings.model_fields:
            inputs[key] = _Input(value, f"{path}: {service}.{key}")
        else:
            problems.append(f"{path}: {key}: unknown setting in [{service}]; {_suggest(key, settings.model_fields)}")
    if problems:
        raise SettingsError(service, problems)
    return inputs


def _suggest(unknown: str, known: Iterable[str], prefix: str = "") -> str:
    """Return the remedy for an unknown name. `prefix` begins all the names, and is left out of the comparison.

    Only a likely typo gets a suggestion, because a value that is moved to a merely similar setting can do harm.
    """
    names = [name.removeprefix(prefix) for name in known]
    matches = difflib.get_close_matches(unknown.removeprefix(prefix).replace("-", "_"), names, n=1, cutoff=0.8)
    if matches:
        return f"did you mean {prefix}{matches[0]}?"
    return "see --help or docs/settings.md"


def _format_problem(settings: type[ServiceSettings], problem: ErrorDetails, inputs: Mapping[str, _Input]) -> str:
    """Turn one pydantic error into a line that an operator can act on."""
    message = problem["msg"].removeprefix("Value error, ")
    if not problem["loc"]:  # The error is about a combination of settings, and its message names them.
        return message
    message = message[:1].lower() + message[1:]
    name, *nested_keys = map(str, problem["loc"])
    field = settings.model_fields[name]
    given = inputs.get(name, _Input(value=None, origin=settings.flag(name)))

    if is_table(field):
        origin = ".".join([given.origin, *nested_keys])
        if problem["type"] in ("extra_forbidden", "unexpected_keyword_argument"):
            return f"{origin}: unknown setting; {_suggest(nested_keys[-1], table_keys(field))}"
        return f"{origin}={redact_input(repr(problem['input']))}: {message}" if nested_keys else f"{origin}: {message}"
    if problem["type"] == "missing" and is_secret(field):
        return f"{settings.variable(name)}: required; set it, or set {name} in the config file"
    if problem["type"] == "missing":
        return f"{settings.flag(name)}: required; give it, or set {settings.variable(name)}"
    shown = "[withheld]" if is_secret(field) else redact_input(given.value)[:120]
    description = str(field.description).removesuffix(".")
    return f"{given.origin}={shown}: {message} ({description}; {describe_default(field)})"
