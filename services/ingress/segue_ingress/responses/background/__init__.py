"""Responses that outlive their connection and their ingress (docs/decisions/0009-background-responses.md).

- `handlers`: accept, poll, stream and cancel a response. Start here.
- `transcript`: builds a response's events from its job and its tokens.
- `holder`: this ingress's lease, and the loop that stores the tokens of all its responses.
- `run`: generates one response, from wherever its stored tokens end.
- `feeds`: the stored tokens of the responses that clients are reading here.
"""
