"""The ingress's clients of other Segue services.

`router_client` runs a generation over the connections in `router_tunnels`, and uses `progress` to resume it after the
loss of a router. `model_directory` polls the catalog for the served models, `model_names` matches a request's name to
one of them, and `tokenizer_cache` fetches and loads their bundles. `response_store` keeps the responses of
`/v1/responses` in the catalog, and `background_store` those that run in the background.
"""
