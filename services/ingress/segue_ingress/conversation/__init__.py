"""The values that describe a conversation and its expected answer, whatever the client's API and the model's template.

- `messages` is the conversation, and `constraints` is what a request may demand of the answer.
- `custom_tools` translates tools whose input is free text into functions, and their calls back.
- `formats` describes how model families write tool calls and reasoning.
- `plan` is the expected shape of one request's answers.
- `json_text` parses the JSON that clients send.
"""
