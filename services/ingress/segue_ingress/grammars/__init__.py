"""Build the llguidance grammars with which workers enforce tool calls and structured output (docs/api/tools.md).

- `grammar` turns a request's `OutputPlan` into a grammar, with JSON schemas that `schemas` has prepared.
- `argument_grammar` translates a tool's schema for each notation of arguments, and `lark` collects the rules.
- `branches` splits a schema by type for that translation, and `string_formats` has expressions for dates and the like.
- `relaxation` removes the keywords that do not compile from a schema that is not strict.
- Requests call `compiler`, which runs all of this in the child process `compiler_process`, because schemas are
  untrusted.
"""
