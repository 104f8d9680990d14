"""The three ways to ask for structured output: `response_format`, and vLLM's `structured_outputs` and `guided_*`.

`OutputFormatFields.constraint` reduces them to one `Constraint`.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, model_validator
from pydantic_core import from_json

from segue_ingress.conversation.constraints import ANY_OBJECT, Choice, Constraint, Grammar, JsonSchema, Regex
from segue_ingress.http.fields import Body, FailFastList, SilentlyIgnored, invalid, refuse_if_set, refuse_other_types

# JSON inside a string escapes the limits on the body's values, so it has a limit of its own.
_MAX_SCHEMA_TEXT_CHARACTERS = 64 << 10
_FIXED_WHITESPACE = refuse_if_set("the whitespace in JSON is not configurable")
_NO_STRUCTURAL_TAGS = refuse_if_set("structural tags are not implemented")


def _parse_schema_text(value: object) -> object:
    if not isinstance(value, str):
        return value
    if len(value) > _MAX_SCHEMA_TEXT_CHARACTERS:
        raise invalid(f"send a schema of more than {_MAX_SCHEMA_TEXT_CHARACTERS} characters as an object")
    return from_json(value, cache_strings=False)


_Schema = Annotated[dict[str, Any], BeforeValidator(_parse_schema_text)]
_Source = Annotated[str, Field(min_length=1)]
_Options = Annotated[FailFastList[str], Field(min_length=1)]


class NamedSchema(Body):
    name: str | None = None
    description: str | None = None
    schema_: dict[str, Any] = Field({"type": "object"}, alias="schema")
    strict: bool = False


class ResponseFormat(Body):
    type: Literal["text", "json_object", "json_schema"]
    json_schema: NamedSchema | None = None

    def constraints(self) -> list[Constraint]:
        if self.type == "text":
            return []
        if self.type == "json_object":
            return [ANY_OBJECT]
        named = self.json_schema
        if named is None:
            raise invalid("the type json_schema needs this field", "response_format.json_schema")
        return [JsonSchema(named.schema_, named.strict, named.name, named.description)]


class StructuredOutputs(Body):
    json_: _Schema | None = Field(None, alias="json")
    regex: _Source | None = None
    choice: _Options | None = None
    grammar: _Source | None = None
    json_object: bool = False
    disable_any_whitespace: SilentlyIgnored = None
    disable_additional_properties: SilentlyIgnored = None  # grammars/schemas.py does this by default.
    whitespace_pattern: Annotated[Any, _FIXED_WHITESPACE] = None
    structural_tag: Annotated[Any, _NO_STRUCTURAL_TAGS] = None

    def constraints(self) -> list[Constraint]:
        given = list(_constraints(self.json_, self.regex, self.choice, self.grammar).values())
        return [*given, ANY_OBJECT] if self.json_object else given


class OutputFormatFields(Body):
    """The request fields for structured output, of which at most one may ask for something."""

    response_format: Annotated[ResponseFormat, refuse_other_types("text", "json_object", "json_schema")] | None = None
    structured_outputs: StructuredOutputs | None = None
    guided_json: _Schema | None = None
    guided_regex: _Source | None = None
    guided_choice: _Options | None = None
    guided_grammar: _Source | None = None
    guided_decoding_backend: SilentlyIgnored = None
    guided_whitespace_pattern: Annotated[Any, _FIXED_WHITESPACE] = None
    structural_tag: Annotated[Any, _NO_STRUCTURAL_TAGS] = None

    @model_validator(mode="after")
    def _check_constraint(self) -> Self:
        self.constraint()
        return self

    def constraint(self) -> tuple[str, Constraint | None]:
        """Return the name of the field that constrains the output, and its constraint."""
        guided = _constraints(self.guided_json, self.guided_regex, self.guided_choice, self.guided_grammar)
        found = [(f"guided_{kind}", constraint) for kind, constraint in guided.items()]
        if self.structured_outputs:
            found += [("structured_outputs", constraint) for constraint in self.structured_outputs.constraints()]
        if self.response_format:
            found += [("response_format", constraint) for constraint in self.response_format.constraints()]
        if len(found) > 1:
            first_field, second_field = (field for field, _ in found[:2])
            raise invalid(f"'{second_field}' has another output format; give only one", first_field)
        return found[0] if found else ("response_format", None)


def _constraints(
    schema: dict[str, Any] | None, regex: str | None, choice: list[str] | None, grammar: str | None
) -> dict[str, Constraint]:
    kinds: dict[str, Constraint | None] = {
        "json": None if schema is None else JsonSchema(schema),
        "regex": None if regex is None else Regex(regex),
        "choice": None if choice is None else Choice(choice),
        "grammar": None if grammar is None else Grammar(grammar),
    }
    return {kind: constraint for kind, constraint in kinds.items() if constraint is not None}
