"""Converts the protocol's frozen dataclasses to and from the protobuf messages that they mirror.

A dataclass and its message have the same field names, so one loop over the fields converts every type. A field that
exists on only one side fails at import.

Encoding is strict: each value must have exactly its declared type, which keeps process-local objects off the wire.
Decoding tolerates enum numbers and drops fields from newer versions, so check a request with `unknown_field` first.

Three tables at the end of this file drive the loops:

    _FIELDS                 By dataclass and field name: how the field is converted (its `_Layout`), and its item type.
    _FIELDS_BY_DESCRIPTOR   The same with the field's name, by protobuf field descriptor.
    _UNSET                  By dataclass and field name: the value that an unset protobuf field decodes to.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from enum import IntEnum
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, Literal, TypeVar

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from segue.contracts.v1 import chunks_pb2, common_pb2, registration_pb2, router_pb2, worker_pb2
from segue.protocol import catalog_facts, messages
from segue.protocol.errors import EncodingError, LocalOnlyError
from segue.protocol.wire.packed import append_tokens, read_tokens
from segue.token_ids import TokenIds

T = TypeVar("T")


PROTOS: dict[type, type[Message]] = {
    messages.Sampling: common_pb2.Sampling,
    messages.TraceContext: common_pb2.TraceContext,
    messages.GenerationRequest: common_pb2.GenerationRequest,
    messages.AssignmentId: common_pb2.AssignmentId,
    messages.TierTokens: common_pb2.TierTokens,
    messages.Usage: common_pb2.Usage,
    messages.Timings: common_pb2.Timings,
    messages.TokenLogprobs: common_pb2.TokenLogprobs,
    messages.PromptLogprobs: common_pb2.PromptLogprobs,
    messages.Candidate: common_pb2.Candidate,
    messages.Offer: worker_pb2.Offer,
    messages.Cancel: worker_pb2.Cancel,
    messages.Pages: worker_pb2.Pages,
    messages.StarvationReservation: worker_pb2.StarvationReservation,
    messages.Load: worker_pb2.Load,
    messages.OfferReply: worker_pb2.OfferReply,
    messages.Delta: worker_pb2.Delta,
    messages.TokenRun: common_pb2.TokenRun,
    messages.Result: worker_pb2.Result,
    messages.Resident: worker_pb2.Resident,
    messages.Gone: worker_pb2.Gone,
    messages.HeldObjects: worker_pb2.HeldObjects,
    messages.PrefillCost: worker_pb2.PrefillCost,
    messages.DecodeCost: worker_pb2.DecodeCost,
    messages.TierCost: worker_pb2.TierCost,
    messages.Heartbeat: worker_pb2.Heartbeat,
    messages.CrashReport: worker_pb2.CrashReport,
    messages.SnapshotRequest: worker_pb2.SnapshotRequest,
    messages.ElectTunnel: worker_pb2.ElectTunnel,
    messages.Pruned: router_pb2.Pruned,
    messages.Submission: router_pb2.GenerateRequest,
    messages.CancelRequest: router_pb2.CancelRequest,
    messages.TokensDelivery: router_pb2.TokensDelivery,
    messages.AttemptReport: router_pb2.AttemptReport,
    messages.Served: router_pb2.Served,
    messages.CompletedDelivery: router_pb2.CompletedDelivery,
    messages.ErrorDelivery: router_pb2.ErrorDelivery,
    messages.CancelledDelivery: router_pb2.CancelledDelivery,
    catalog_facts.LayerGroup: registration_pb2.LayerGroup,
    catalog_facts.Model: registration_pb2.Model,
    catalog_facts.Endpoint: registration_pb2.Endpoint,
    catalog_facts.Receipt: chunks_pb2.Receipt,
    catalog_facts.Replica: chunks_pb2.Replica,
    catalog_facts.Chunk: chunks_pb2.Chunk,
    catalog_facts.ChunkEntry: chunks_pb2.ChunkEntry,
}

_Layout = Literal["scalar", "enum", "message", "scalars", "messages", "map", "packed"]
"""How a field is converted. The plurals are repeated fields, "map" is `logit_bias`, and "packed" is `TokenIds`."""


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
    """Copy `value` into an empty message, such as a field of an envelope. Raises like `to_proto`."""
    _fill(message, value, type(value), type(value).__name__)


def from_proto(kind: type[T], message: Message, **envelope: Any) -> T:
    """Build the dataclass `kind` from `message`. `envelope` supplies the fields that are stored outside of it."""
    # Most fields of most messages are unset, and reading an unset repeated or message field is slow.
    values = _UNSET[kind] | envelope
    for descriptor, value in message.ListFields():
        name, layout, item_type = _FIELDS_BY_DESCRIPTOR[descriptor]
        if layout == "scalar":
            values[name] = value
        elif layout == "message":
            values[name] = from_proto(item_type, value)
        elif layout == "scalars":
            values[name] = tuple(value[:])  # Slicing is faster than iterating.
        elif layout == "packed":
            values[name] = read_tokens(value)
        elif layout == "enum":
            values[name] = _enum_member(item_type, value)
        elif layout == "messages":
            values[name] = _from_protos(item_type, value[:])
        else:  # A map.
            values[name] = tuple(sorted(value.items()))
    return kind(**values)


def _from_protos(kind: Any, protos: list[Message]) -> tuple[Any, ...]:
    """Convert the items of a repeated field.

    A heartbeat can list thousands of small items. If they have only scalar fields, reading one field of all the items
    at a time is faster.
    """
    if kind not in _FLAT_KINDS:
        return tuple([from_proto(kind, message) for message in protos])
    columns: list[Iterable[Any]] = []
    for name, (layout, item_type) in _FIELDS[kind].items():
        column = map(attrgetter(name), protos)
        columns.append(map(partial(_enum_member, item_type), column) if layout == "enum" else column)
    return tuple(map(kind, *columns))  # Item i is built from the i-th value of every column.


def unknown_field(message: Message) -> str:
    """Describe the first field of a request, at any depth, that this release does not know. Return "" if none is set.

    The cost does not depend on the prompt's length. An offer's chain is skipped: it grows with the prompt, and affects
    only the speed.
    """
    unknown = UnknownFieldSet(message)
    if unknown:
        return f"this release does not know field {unknown[0].field_number} of {message.DESCRIPTOR.name}"
    for field, value in message.ListFields():
        kind = field.message_type
        if kind is None or kind is chunks_pb2.ChunkEntry.DESCRIPTOR or kind.GetOptions().map_entry:
            continue
        for item in (value,) if isinstance(value, Message) else value:
            found = unknown_field(item)
            if found:
                return found
    return ""


@lru_cache(maxsize=256)
def _enum_member(kind: type[IntEnum], number: int) -> IntEnum:
    """Return the member with this number. An unknown one gives UNSPECIFIED or, for a `StatusCode`, INTERNAL."""
    try:
        return kind(number)
    except ValueError:
        return messages.StatusCode.INTERNAL if kind is messages.StatusCode else kind(0)


def _fill(message: Message, source: object, kind: type, path: str) -> None:
    """Copy `source`, which must be exactly of type `kind`, into `message`. `path` names it in error messages."""
    if type(source) is not kind:
        raise LocalOnlyError(path, source)
    message.SetInParent()  # Selects the oneof case even if the message has no fields.
    unset = _UNSET[kind]
    for name, (layout, item_type) in _FIELDS[kind].items():
        value = getattr(source, name)
        # Skip a field that has its unset value. The test is for identity, because `False == 0` would let a value of
        # the wrong type pass. Enums are never skipped, because the unset value of a `StatusCode` is INTERNAL, which is
        # not zero and must be written.
        if value is unset[name] and layout != "enum":
            continue
        try:
            if layout in ("scalar", "enum"):
                if type(value) not in _ACCEPTED_TYPES.get(item_type, (item_type,)):
                    raise LocalOnlyError(f"{path}.{name}", value)
                if value:  # Zero values are already the protobuf default.
                    setattr(message, name, value)
            elif layout == "message":
                _fill(getattr(message, name), value, item_type, f"{path}.{name}")
            elif layout == "packed":
                append_tokens(message, value)
            elif type(value) is not tuple:
                raise LocalOnlyError(f"{path}.{name}", value)
            elif value:
                _fill_repeated(getattr(message, name), value, layout, item_type, f"{path}.{name}")
        except EncodingError:
            raise
        except (ValueError, TypeError) as error:
            raise EncodingError(f"{path}.{name}", f"does not fit its protobuf field: {error}") from error


def _fill_repeated(target: Any, items: tuple[Any, ...], layout: _Layout, item_type: type, path: str) -> None:
    if layout == "messages":
        for index, item in enumerate(items):
            _fill(target.add(), item, item_type, f"{path}[{index}]")
    elif layout == "scalars":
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


def _describe_fields(kind: type) -> dict[str, tuple[_Layout, Any]]:
    """Return the layout and item type of each field, after checking that the proto has the same fields."""
    hints = typing.get_type_hints(kind)
    if kind in typing.get_args(messages.Delivery):
        del hints["request_id"]  # Stored in the `Delivery` envelope.
    mismatched = set(hints) ^ set(PROTOS[kind].DESCRIPTOR.fields_by_name)
    if mismatched:
        raise TypeError(f"{kind.__name__} and its proto differ in {sorted(mismatched)}; add the fields to both")
    return {name: _layout(hint) for name, hint in hints.items()}


def _layout(hint: Any) -> tuple[_Layout, Any]:
    if typing.get_origin(hint) is tuple:
        item_type = typing.get_args(hint)[0]
        if typing.get_origin(item_type) is tuple:
            return "map", tuple  # Sorted (int, float) pairs, as in `logit_bias`.
        return ("messages" if is_dataclass(item_type) else "scalars"), item_type
    if hint is TokenIds:
        return "packed", hint
    if is_dataclass(hint):
        return "message", hint
    return ("enum" if issubclass(hint, IntEnum) else "scalar"), hint


def _unset_values(kind: type) -> dict[str, Any]:
    """Return the value that each field has if the message does not set it."""
    defaults = {field.name: field.default for field in fields(kind)}
    values: dict[str, Any] = {}
    for name, (layout, item_type) in _FIELDS[kind].items():
        if layout == "message":
            empty = item_type(**_unset_values(item_type))
            # Prefer the dataclass's own default object, so that the identity test in `_fill` can skip the field.
            values[name] = defaults[name] if defaults[name] == empty else empty
        elif layout == "enum":
            values[name] = _enum_member(item_type, 0)
        else:
            values[name] = item_type() if layout in ("scalar", "packed") else ()
    return values


# These tables are computed once, because inspecting the types for every message would be slow.
_ACCEPTED_TYPES: dict[type, tuple[type, ...]] = {float: (float, int)}
_FIELDS = {kind: _describe_fields(kind) for kind in PROTOS}
_UNSET = {kind: _unset_values(kind) for kind in PROTOS}
# The dataclasses without nested or repeated fields.
_FLAT_KINDS = {kind for kind in PROTOS if all(layout in ("scalar", "enum") for layout, _ in _FIELDS[kind].values())}
_FIELDS_BY_DESCRIPTOR = {
    descriptor: (descriptor.name, *_FIELDS[kind][descriptor.name])
    for kind, proto in PROTOS.items()
    for descriptor in proto.DESCRIPTOR.fields
}
