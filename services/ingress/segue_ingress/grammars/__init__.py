"""Build the llguidance grammars with which workers enforce tool calls and structured output (docs/api/tools.md).

- `grammar` turns a request's plan into a grammar, with JSON schemas prepared by `schemas`.
- `argument_grammar` translates a tool's schema for each notation of arguments, and `lark` collects the rules.
- `compiler` has that done and checked in a child process, `compiler_process`, because the input is untrusted.
"""
