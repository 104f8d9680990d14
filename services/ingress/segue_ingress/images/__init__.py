"""Check the images of requests, and put their files in the bucket. `inference.image_intake` uses this package.

`store` remembers each tenant's images and calls the catalog. `decoding` has a file checked by Pillow, in
`decoder_process`.
"""
