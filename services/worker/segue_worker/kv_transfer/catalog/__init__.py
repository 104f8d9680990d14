"""Access to the catalog, the service that records which KV cache chunks are in S3.

`client` makes the calls. `usage` reports admitted prompts in background batches, so that no request waits for them.
"""
