"""Build the llguidance grammars with which workers enforce tool calls and structured output (docs/api/tools.md).

- `grammar` turns a request's `OutputPlan` into a grammar, with JSON schemas that `schemas` has prepared.
- `argument_grammar` translates a tool's schema for each notation of arguments, and `lark` collects the rules.
- `branches` splits a schema by type for that translation, and `string_formats` has expressions for dates and the like.
- `tagged_strings` has the regular expression for a string between tags.
- `escapes` decides which escapes a JSON string may have, and refuses the schemas that need another.
- `repair` finds the schemas that do not compile, and `relaxation` removes the faulty keywords from one of them.
- Requests call `compiler`, which runs all of this in the child process `compiler_process`, because schemas are
  untrusted.
"""
