"""The ingress's clients of other Segue services.

Clients of the routers:

- `router_client` runs one answer, with failover. Start here.
- `progress` tracks that answer's tokens, and builds the submission that continues it.
- `router_tunnels` keeps a tunnel open to every router.

Clients of the catalog:

- `model_directory` polls for the served models, and `model_names` matches a request's name to a model.
- `tokenizer_cache` fetches and loads the models' bundles.
- `response_store` stores the responses of `/v1/responses`, and `background_store` the tokens of running ones.
"""
