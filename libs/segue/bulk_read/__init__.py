"""Receives large HTTP bodies, from S3 and from peers, without the GIL (docs/decisions/0015).

`response.BulkResponse` takes the place of `http.client`'s response. `openssl` decrypts for it.
"""
