"""Twenty requests for JSON. Lengths are bounded, because a small model may otherwise never end a string or an array."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

Schema = dict[str, Any]

INTEGER: Schema = {"type": "integer", "minimum": 0, "maximum": 99_999}
NUMBER: Schema = {"type": "number"}
BOOLEAN: Schema = {"type": "boolean"}
NULL: Schema = {"type": "null"}
DATE: Schema = {"type": "string", "format": "date"}


@dataclass(frozen=True)
class Case:
    """One request.

    Attributes:
        name: What is special about the schema.
        question: The user's message.
        schema: The schema of the answer, or of the tool's arguments.
        shown: Whether the prompt states the schema, as the ingress does by default.
        tool: The name of the tool that must be called, if any.
    """

    name: str
    question: str
    schema: Schema
    shown: bool
    tool: str = ""


def text(max_length: int = 40, min_length: int = 1) -> Schema:
    return {"type": "string", "minLength": min_length, "maxLength": max_length}


def pattern(expression: str) -> Schema:
    return {"type": "string", "pattern": f"^{expression}$"}


def enum(*values: object) -> Schema:
    return {"enum": list(values)}


def between(minimum: float, maximum: float) -> Schema:
    return {"type": "number", "minimum": minimum, "maximum": maximum}


def array(items: Schema, min_items: int, max_items: int) -> Schema:
    return {"type": "array", "items": items, "minItems": min_items, "maxItems": max_items}


def any_of(*schemas: Schema) -> Schema:
    return {"anyOf": list(schemas)}


def record(*optional: str, **properties: Schema) -> Schema:
    """Return the schema of an object that must have all of its `properties` except the `optional` ones."""
    required = [name for name in properties if name not in optional]
    return {"type": "object", "properties": properties, "required": required, "additionalProperties": False}


# Shown and hidden schemas alternate, so that a shortened run has both.
CASES = (
    Case(
        "flat",
        "Extract the person: Maria Keller, 34, is a married civil engineer from Zurich, Switzerland.",
        record(name=text(), age=INTEGER, occupation=text(), city=text(), country=text(), married=BOOLEAN),
        shown=True,
    ),
    Case(
        "nested",
        "Describe a small bakery and its address in JSON.",
        record(name=text(), address=record(street=text(), city=text(), zip=text(10)), owner=record(name=text())),
        shown=False,
    ),
    Case(
        "forced call",
        "Book a flight from Lisbon to Oslo on 3 May 2025 for two adults in economy.",
        record(origin=text(), destination=text(), date=DATE, adults=INTEGER, cabin=enum("economy", "business")),
        shown=True,
        tool="book_flight",
    ),
    Case(
        "flat with unusual keys",
        "Give the facts of the novel Moby-Dick in JSON.",
        record(bk_title=text(), writtenBy=text(), yr_pub=INTEGER, n_pages=INTEGER, isPublicDomain=BOOLEAN),
        shown=False,
    ),
    Case(
        "array of objects",
        "List three planets with their number of moons.",
        record(planets=array(record(name=text(), moons=INTEGER), 3, 3)),
        shown=True,
    ),
    Case(
        "array of strings",
        "List the ingredients of pancakes in JSON.",
        record(dish=text(), ingredients=array(text(24), 7, 8)),
        shown=False,
    ),
    Case(
        "enums",
        "Classify this ticket: I was charged twice and nobody answers my emails. Fix it today!",
        record(
            category=enum("billing_error", "technical_fault", "account_access"),
            priority=enum("low", "normal", "urgent"),
            sentiment=enum("positive", "neutral", "negative"),
            next_action=enum("issue_refund", "ask_for_details", "close_ticket"),
            reply_channel=enum("email", "phone", "chat"),
            needs_manager=BOOLEAN,
        ),
        shown=True,
    ),
    Case(
        "array of enums",
        "Give the weather of the next five days in London in JSON.",
        record(
            days=array(enum("MON", "TUE", "WED", "THU", "FRI"), 5, 5),
            skies=array(enum("clear_sky", "light_rain", "overcast"), 5, 5),
        ),
        shown=False,
    ),
    Case(
        "numbers",
        "An order has 12 items at 4.75 each, a tax rate of 0.19 and 6.50 for shipping. Summarize it.",
        record(quantity=INTEGER, unit_price=NUMBER, tax_rate=NUMBER, shipping=NUMBER, total=NUMBER),
        shown=True,
    ),
    Case(
        "numbers in ranges",
        "Give the position, the elevation and the population of Denver in JSON.",
        record(latitude=between(-90, 90), longitude=between(-180, 180), elevation_m=INTEGER, population=INTEGER),
        shown=False,
    ),
    Case(
        "patterns",
        "Make up the contact record of an employee.",
        record(id=pattern("[A-Z]{2}-[0-9]{4}"), phone=pattern("[0-9]{3}-[0-9]{3}-[0-9]{4}"), hired=DATE),
        shown=True,
    ),
    Case(
        "patterns of codes",
        "Describe the release of a colour theme in JSON.",
        record(version=pattern(r"v[0-9]\.[0-9]\.[0-9]"), colour=pattern("#[0-9a-f]{6}"), released=DATE),
        shown=False,
    ),
    Case(
        "optional fields",
        "Extract the event: The design review is on 14 March 2025 in room B, and Tom Baker leads it for 45 minutes.",
        record(
            "room", "minutes", "link", title=text(), date=DATE, room=text(), link=text(), minutes=INTEGER, host=text()
        ),
        shown=True,
    ),
    Case(
        "optional and null fields",
        "Describe a used bicycle that is for sale in JSON.",
        record(
            "brand",
            "colour",
            title=text(),
            brand=text(),
            colour=text(),
            price=INTEGER,
            discount=any_of(INTEGER, NULL),
            condition=text(),
            seller=any_of(text(), NULL),
        ),
        shown=False,
    ),
    Case(
        "long string",
        "Explain in two sentences why the sky is blue.",
        record(topic=text(), explanation=text(260, min_length=160)),
        shown=True,
    ),
    Case(
        "long strings",
        "Write a short review of a pair of headphones in JSON.",
        record(pros=text(130, min_length=70), cons=text(130, min_length=70), stars=enum(1, 2, 3, 4, 5)),
        shown=False,
    ),
    Case(
        "anyOf",
        "Describe a circle with radius 5, a rectangle of 3 by 4, and a circle with radius 12.",
        array(
            any_of(
                record(shape=enum("circle"), radius=INTEGER),
                record(shape=enum("rectangle"), width=INTEGER, height=INTEGER),
            ),
            3,
            3,
        ),
        shown=True,
    ),
    Case(
        "anyOf of actions",
        "Give the steps to log in to a website in JSON.",
        record(steps=array(any_of(record(click=text(24)), record(field=text(24), type_text=text(24))), 4, 4)),
        shown=False,
    ),
    Case(
        "forced call with long arguments",
        "Email anna@example.com that tomorrow's meeting moves to 3 pm because the room is taken.",
        record(to=array(text(), 1, 2), subject=text(), body=text(140)),
        shown=True,
        tool="send_email",
    ),
    Case(
        "deeply nested",
        "Give the configuration of a web server in JSON.",
        record(
            server=record(listen=record(host=text(20), port=INTEGER), tls=record(enabled=BOOLEAN)),
            logging=record(level=enum("debug", "info", "error"), file=record(path=text())),
        ),
        shown=False,
    ),
)
