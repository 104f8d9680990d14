"""Tool calls, reasoning and structured output (docs/api/tools.md).

Before generation:

- `constraints` holds what a request may demand, and `formats` how model families spell tool calls.
- `detection` reads a model's format from its chat template and combines it with the request into a `plan`.
- `grammar` turns the plan into the llguidance grammar that workers enforce, with JSON schemas prepared by `schemas`.
  `argument_grammar` translates a tool's schema for each notation of arguments, and `lark` collects the rules.
- `compiler` has that done and checked in a child process, `compiler_process`, because the input is untrusted.

During generation:

- `parser` splits the text, which it reads through a `scanner`, into the `deltas` that the client gets.
  Control tokens stand in that text as `symbols`, so that plain tokens cannot imitate them.
- `content` decides which calls count, given the code fences and spans that `quotation` follows.
- `calls` reads those calls, and `arguments` converts their arguments to JSON with the types from `value_types`.
  `value_end` finds the end of a value that has no escapes, and `nesting` counts the tags within it.
"""
