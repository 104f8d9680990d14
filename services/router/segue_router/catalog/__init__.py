"""Cached clients of the catalog service. They keep the router serving while the catalog is unavailable.

`endpoint_map` watches the registered workers, `model_resolver` maps model names to variants, and `chunk_lookup` finds
the stored KV cache chunks of a prompt.
"""
