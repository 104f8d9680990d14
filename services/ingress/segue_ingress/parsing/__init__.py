"""Split generated text into reasoning, content and tool calls as it arrives (docs/api/tools.md).

- `parser` splits the text, which it reads through a `scanner`, into the `deltas` that the client gets.
  Control tokens stand in that text as `symbols`, so that plain tokens cannot imitate them.
- `content` decides which calls count, given the code fences and spans that `quotation` follows.
- `calls` reads those calls, and `arguments` converts their arguments to JSON with the types from `value_types`.
  `value_end` finds the end of a value that has no escapes, and `nesting` counts the tags within it.
- `stop_strings` ends the content.
"""
