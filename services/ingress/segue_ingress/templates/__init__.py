"""Render a conversation as text with the model's chat template (docs/api/tools.md).

`model_files` parses the model's bundle, which holds the template. `chat_template` renders it in these steps:

1. `output_schema` shows the model the schema of its answer.
2. `template_input` converts the conversation to the data that templates expect. `control_tokens` keeps a client's text
   from forging the template's tokens, and `broken_arguments` recovers the arguments of retracted calls.
3. `fallbacks` rewrites the messages that the template cannot render. `probes` has found those by trying the template.
   `thinking_variables` and `tool_schemas` adapt the variables and the tools to it.
4. `jinja` renders the result, with code from `jinja_compiler`.

`images` carries images through all of these steps, and `validity` refuses a text that is no chat template.
"""
