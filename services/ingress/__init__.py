"""The ingress service: Segue's OpenAI-compatible HTTP API.

The ingress turns text into token ids, submits them to a router and streams the generated tokens back as text.

- `openai` defines the routes, request fields and response objects. It uses the three packages below.
- `http` serves connections, reads request bodies and writes responses.
- `text` applies chat templates, tokenizes and detokenizes.
- `upstream` holds the clients of the routers and the catalog.

`server` starts and stops all of these. The other top-level modules are shared by the packages.
"""
