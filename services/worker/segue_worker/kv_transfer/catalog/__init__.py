"""Access to the catalog, the service that records which KV cache chunks are stored where.

`client` makes the calls. `replicas` reports the SSD tier's contents and `usage` reports restored chunks, both in
background batches, so that no request waits for the catalog.
"""
