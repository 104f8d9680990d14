"""The limit on using a worker whose lease has lapsed, on which the catalog, routers and workers must agree."""

MAX_UNLISTED_S = 120
"""The longest time for which a worker gets new requests after its lease has lapsed. SECURITY.md promises it.

Such a worker is called unlisted, because it is no longer in the endpoint map.
"""
