"""Tool calls, reasoning and structured output (docs/api/tools.md).

- `constraints` holds what a request may demand of an answer.
- `formats` finds out from the chat template how a model spells tool calls and reasoning.
- `grammar` builds the llguidance grammar that workers enforce, with JSON schemas prepared by `schemas`.
- `checker` compiles each grammar in a child process, `checker_process`, before any worker sees it.
- `parser` splits generated text into content, reasoning and tool calls.
"""
