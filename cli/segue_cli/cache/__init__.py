"""`segue cache` inspects and maintains the stored KV cache.

`app` defines the commands, which call the catalog through `client`. `inventory` turns the responses into JSON
documents and `tables` into terminal output. `verify` checks the catalog's records against the objects in the bucket.
"""
