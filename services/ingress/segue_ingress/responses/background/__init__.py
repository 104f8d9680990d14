"""Responses that outlive their connection and their ingress (docs/decisions/0009-background-responses.md).

The ingress that generates a response is its holder, and stores the tokens through the catalog. Clients read only stored
tokens, on any ingress. If the holder's lease ends, another ingress continues from those tokens.

    holder:  routers -> run -> holder -> catalog          any ingress:  catalog -> feeds -> handlers -> client

- `handlers`: accept, poll, stream and cancel a response. Start here.
- `transcript`: builds a response's events from its stored request and tokens.
- `holder`: this ingress's lease, and the loop that stores the tokens of all its responses.
- `run`: generates one response, from wherever its stored tokens end.
- `feeds`: polls for the stored tokens of the responses that clients are reading here.
"""
