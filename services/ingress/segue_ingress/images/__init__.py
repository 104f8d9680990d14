"""Check the images of requests, and put their files in the bucket. `inference.image_intake` uses this package.

- `decoding` reads a file from a request, and has Pillow check it in the child process `decoder_process`.
- `store` caches the results for each tenant, and uploads the files through the catalog.
"""
