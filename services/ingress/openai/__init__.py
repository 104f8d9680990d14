"""The OpenAI-compatible API: routes, request fields and response objects.

`app` maps URLs to the handlers in `chat`, `completions`, `tokenize` and `models`, which share a `context`. A request
then passes through these modules in order:

1. `request_fields` declares the accepted fields and `validation` checks the body. Start here to add a field.
2. `router_request` converts the fields and the tokenized prompt to a `GenerationRequest`.
3. `generation` runs that request on the cluster and detokenizes its output.
4. `responses` builds the JSON body or event stream, with Segue's extra `serving_details`.
"""
