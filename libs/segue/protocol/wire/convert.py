"""Converts the protocol's frozen dataclasses to and from the protobuf messages that they mirror.

A dataclass and its message have the same field names, so one loop over the fields converts every type. A field that
exists on only one side fails at import.

Encoding is strict: each value must have exactly its declared type. An object that has a meaning only in this process,
such as a tensor, therefore raises `LocalOnlyError` and never reaches the wire.

Decoding tolerates messages from a newer release: an unknown enum number becomes a fallback member, and an unknown field
is dropped. A request must not lose a field silently, so check it with `unknown_field`.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from enum import IntEnum
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, Literal

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from segue.contracts.v1 import chunks_pb2, common_pb2, registration_pb2, router_pb2, worker_pb2
from segue.protocol import catalog_facts, common, router_messages, worker_messages
from segue.protocol.errors import EncodingError, LocalOnlyError
from segue.protocol.wire.packed import append_tokens, read_tokens
from segue.token_ids import TokenIds

PROTOS: dict[type, type[Message]] = {
    common.Sampling: common_pb2.Sampling,
    common.TraceContext: common_pb2.TraceContext,
    common.GenerationRequest: common_pb2.GenerationRequest,
    common.AssignmentId: common_pb2.AssignmentId,
    common.TierTokens: common_pb2.TierTokens,
    common.Usage: common_pb2.Usage,
    common.Timings: common_pb2.Timings,
    common.TokenLogprobs: common_pb2.TokenLogprobs,
    common.PromptLogprobs: common_pb2.PromptLogprobs,
    common.Candidate: common_pb2.Candidate,
    worker_messages.Offer: worker_pb2.Offer,
    worker_messages.Cancel: worker_pb2.Cancel,
    worker_messages.Pages: worker_pb2.Pages,
    worker_messages.StarvationReservation: worker_pb2.StarvationReservation,
    worker_messages.Load: worker_pb2.Load,
    worker_messages.OfferReply: worker_pb2.OfferReply,
    worker_messages.Delta: worker_pb2.Delta,
    common.TokenRun: common_pb2.TokenRun,
    worker_messages.Result: worker_pb2.Result,
    worker_messages.Resident: worker_pb2.Resident,
    worker_messages.Gone: worker_pb2.Gone,
    worker_messages.LocalObjects: worker_pb2.LocalObjects,
    worker_messages.PrefillCost: worker_pb2.PrefillCost,
    worker_messages.DecodeCost: worker_pb2.DecodeCost,
    worker_messages.TierCost: worker_pb2.TierCost,
    worker_messages.Pace: worker_pb2.Pace,
    worker_messages.Heartbeat: worker_pb2.Heartbeat,
    worker_messages.CrashReport: worker_pb2.CrashReport,
    worker_messages.SnapshotRequest: worker_pb2.SnapshotRequest,
    worker_messages.MeasureRequest: worker_pb2.MeasureRequest,
    worker_messages.LateStep: worker_pb2.LateStep,
    worker_messages.ElectTunnel: worker_pb2.ElectTunnel,
    common.Pruned: router_pb2.Pruned,
    router_messages.Submission: router_pb2.GenerateRequest,
    router_messages.CancelRequest: router_pb2.CancelRequest,
    router_messages.TokensDelivery: router_pb2.TokensDelivery,
    router_messages.AttemptReport: router_pb2.AttemptReport,
    router_messages.Served: router_pb2.Served,
    router_messages.CompletedDelivery: router_pb2.CompletedDelivery,
    router_messages.ErrorDelivery: router_pb2.ErrorDelivery,
    router_messages.CancelledDelivery: router_pb2.CancelledDelivery,
    catalog_facts.LayerGroup: registration_pb2.LayerGroup,
    catalog_facts.Model: registration_pb2.Model,
    catalog_facts.Endpoint: registration_pb2.Endpoint,
    catalog_facts.Receipt: chunks_pb2.Receipt,
    catalog_facts.Replica: chunks_pb2.Replica,
    catalog_facts.Chunk: chunks_pb2.Chunk,
    catalog_facts.ChunkEntry: chunks_pb2.ChunkEntry,
}

_Conversion = Literal["scalar", "enum", "message", "repeated_scalar", "repeated_message", "map", "token_ids"]
"""How a field is converted. This follows from its annotation, and so does its item type:

    annotation                      conversion         item type
    int, float, str, bool, bytes    scalar             the annotation
    Tier                            enum               Tier
    Usage                           message            Usage
    tuple[int, ...]                 repeated_scalar    int
    tuple[Resident, ...]            repeated_message   Resident
    tuple[tuple[int, float], ...]   map                tuple
    TokenIds                        token_ids          TokenIds
"""

# The types that a scalar may have, where its declared type is not the only one.
_ACCEPTED_TYPES: dict[type, tuple[type, ...]] = {float: (float, int)}


def to_proto(value: object) -> Message:
    """Return the protobuf message that mirrors `value`.

    Raises:
        LocalOnlyError: If `value` is not a protocol value, or one of its fields has the wrong type.
        EncodingError: If a number or string does not fit its protobuf field.
    """
    if type(value) not in PROTOS:
        raise LocalOnlyError(type(value).__name__, value)
    message = PROTOS[type(value)]()
    fill_proto(message, value)
    return message


def fill_proto(message: Message, value: object) -> None:
    """Copy `value` into an empty message, such as a field of another message. Raises like `to_proto`."""
    _fill(message, value, type(value), type(value).__name__)


def from_proto[T](cls: type[T], message: Message, **outer_fields: Any) -> T:
    """Build the dataclass `cls` from `message`.

    `outer_fields` supplies the fields that an enclosing message holds, such as the `request_id` of a `Delivery`.
    """
    # Most fields of most messages are unset, and reading an unset repeated or message field is slow.
    values = _UNSET[cls] | outer_fields
    for descriptor, value in message.ListFields():
        name, conversion, item_type = _FIELDS_BY_DESCRIPTOR[descriptor]
        if conversion == "scalar":
            values[name] = value
        elif conversion == "message":
            values[name] = from_proto(item_type, value)
        elif conversion == "repeated_scalar":
            values[name] = tuple(value[:])  # Slicing is faster than iterating.
        elif conversion == "token_ids":
            values[name] = read_tokens(value)
        elif conversion == "enum":
            values[name] = _enum_member(item_type, value)
        elif conversion == "repeated_message":
            values[name] = _from_protos(item_type, value[:])
        else:  # A map.
            values[name] = tuple(sorted(value.items()))
    return cls(**values)


def _from_protos(cls: Any, protos: list[Message]) -> tuple[Any, ...]:
    """Convert the items of a repeated field.

    A heartbeat can list thousands of small items. If they have only scalar fields, reading one field of all the items
    at a time is faster.
    """
    if cls not in _FLAT_CLASSES:
        return tuple([from_proto(cls, message) for message in protos])
    columns: list[Iterable[Any]] = []
    for name, (conversion, item_type) in _FIELDS[cls].items():
        column = map(attrgetter(name), protos)
        columns.append(map(partial(_enum_member, item_type), column) if conversion == "enum" else column)
    return tuple(map(cls, *columns, strict=True))  # Item i is built from the i-th value of every column.


def unknown_field(message: Message) -> str:
    """Describe the first field of a request, at any depth, that this release does not know. Return "" if none is set.

    The cost does not depend on the prompt's length, because the chunks in an offer's chain are skipped. Ignoring a
    field of theirs can make a restore slower, but does not change the answer.
    """
    unknown = UnknownFieldSet(message)
    if unknown:
        return f"this release does not know field {unknown[0].field_number} of {message.DESCRIPTOR.name}"
    for field, value in message.ListFields():
        nested = field.message_type  # None for a field of scalars.
        if nested is None or nested is chunks_pb2.ChunkEntry.DESCRIPTOR or nested.GetOptions().map_entry:
            continue
        items = (value,) if isinstance(value, Message) else value
        for item in items:
            found = unknown_field(item)
            if found:
                return found
    return ""


@lru_cache(maxsize=256)
def _enum_member(enum: type[IntEnum], number: int) -> IntEnum:
    """Return the member with this number. An unknown one gives UNSPECIFIED or, for a `StatusCode`, INTERNAL."""
    try:
        return enum(number)
    except ValueError:
        return common.StatusCode.INTERNAL if enum is common.StatusCode else enum(0)


def _fill(message: Message, source: object, cls: type, path: str) -> None:
    """Copy `source`, which must be exactly of type `cls`, into `message`. `path` names it in error messages."""
    if type(source) is not cls:
        raise LocalOnlyError(path, source)
    message.SetInParent()  # Selects the oneof case even if the message has no fields.
    for name, conversion, item_type, skipped in _FIELDS_TO_FILL[cls]:
        value = getattr(source, name)
        if value is skipped:  # The test is for identity, because `False == 0` would let a value of the wrong type pass.
            continue
        try:
            if conversion in ("scalar", "enum"):
                if type(value) is not item_type and type(value) not in _ACCEPTED_TYPES.get(item_type, ()):
                    raise LocalOnlyError(f"{path}.{name}", value)
                if value:  # Zero values are already the protobuf default.
                    setattr(message, name, value)
            elif conversion == "message":
                _fill(getattr(message, name), value, item_type, f"{path}.{name}")
            elif conversion == "token_ids":
                append_tokens(message, value)  # Such a field is always named `tokens`.
            elif type(value) is not tuple:
                raise LocalOnlyError(f"{path}.{name}", value)
            elif value:
                _fill_repeated(getattr(message, name), value, conversion, item_type, f"{path}.{name}")
        except EncodingError:
            raise
        except (ValueError, TypeError) as error:
            raise EncodingError(f"{path}.{name}", f"does not fit its protobuf field: {error}") from error


def _fill_repeated(target: Any, items: tuple[Any, ...], conversion: _Conversion, item_type: type, path: str) -> None:
    if conversion == "repeated_message":
        for index, item in enumerate(items):
            _fill(target.add(), item, item_type, f"{path}[{index}]")
    elif conversion == "repeated_scalar":
        # Prompt logprobs can have 500,000 values, so avoid a Python-level loop unless a type is wrong.
        wrong_types = set(map(type, items)).difference(_ACCEPTED_TYPES.get(item_type, (item_type,)))
        if wrong_types:
            index = next(index for index, item in enumerate(items) if type(item) in wrong_types)
            raise LocalOnlyError(f"{path}[{index}]", items[index])
        target.extend(items)
    else:  # A map, given as pairs of a token id and a bias.
        for index, pair in enumerate(items):
            if type(pair) is not tuple or tuple(map(type, pair)) not in ((int, float), (int, int)):
                raise LocalOnlyError(f"{path}[{index}]", pair)
        target.update(items)


def _describe_fields(cls: type) -> dict[str, tuple[_Conversion, Any]]:
    """Return the conversion and item type of each field, after checking that the proto has the same fields."""
    hints = typing.get_type_hints(cls)
    if cls in typing.get_args(router_messages.Delivery):
        del hints["request_id"]  # The enclosing `Delivery` message holds it.
    mismatched = set(hints) ^ set(PROTOS[cls].DESCRIPTOR.fields_by_name)
    if mismatched:
        raise TypeError(f"{cls.__name__} and its proto differ in {sorted(mismatched)}; add the fields to both")
    return {name: _describe_annotation(hint) for name, hint in hints.items()}


def _describe_annotation(hint: Any) -> tuple[_Conversion, Any]:
    """Return the conversion and the item type of a field with this annotation."""
    if typing.get_origin(hint) is tuple:
        item_type = typing.get_args(hint)[0]
        if typing.get_origin(item_type) is tuple:
            return "map", tuple  # Sorted (int, float) pairs, as in `logit_bias`.
        return ("repeated_message" if is_dataclass(item_type) else "repeated_scalar"), item_type
    if hint is TokenIds:
        return "token_ids", hint
    if is_dataclass(hint):
        return "message", hint
    return ("enum" if issubclass(hint, IntEnum) else "scalar"), hint


def _unset_values(cls: type) -> dict[str, Any]:
    """Return the value that each field has if the message does not set it."""
    defaults = {field.name: field.default for field in fields(cls)}
    values: dict[str, Any] = {}
    for name, (conversion, item_type) in _FIELDS[cls].items():
        if conversion == "message":
            empty = item_type(**_unset_values(item_type))
            # Prefer the dataclass's own default object, so that the identity test in `_fill` can skip the field.
            values[name] = defaults[name] if defaults[name] == empty else empty
        elif conversion == "enum":
            values[name] = _enum_member(item_type, 0)
        elif conversion in ("scalar", "token_ids"):
            values[name] = item_type()  # Zero, false or empty.
        else:
            values[name] = ()
    return values


# These tables are computed once, because inspecting the types for every message would be slow.

# The `_Conversion` and the item type of each field, by dataclass and field name.
_FIELDS = {cls: _describe_fields(cls) for cls in PROTOS}
# The value that an unset protobuf field decodes to, by dataclass and field name.
_UNSET = {cls: _unset_values(cls) for cls in PROTOS}
# The name, conversion and item type of each field, and the value with which it need not be written, by dataclass. An
# enum has no such value, because the unset value of a `StatusCode` is INTERNAL, which is not zero.
_FIELDS_TO_FILL = {
    cls: [
        (name, conversion, item_type, object() if conversion == "enum" else _UNSET[cls][name])
        for name, (conversion, item_type) in _FIELDS[cls].items()
    ]
    for cls in PROTOS
}
# The dataclasses without nested or repeated fields.
_FLAT_CLASSES = {
    cls for cls in PROTOS if all(conversion in ("scalar", "enum") for conversion, _ in _FIELDS[cls].values())
}
# The entries of `_FIELDS`, each preceded by the field's name, by protobuf field descriptor.
_FIELDS_BY_DESCRIPTOR = {
    descriptor: (descriptor.name, *_FIELDS[cls][descriptor.name])
    for cls, proto in PROTOS.items()
    for descriptor in proto.DESCRIPTOR.fields
}
