"""The S3 client that workers, the catalog and the CLI share, built on the `minio` package.

`client.S3Client` makes blocking requests and raises the typed exceptions in `errors`. `async_client.AsyncS3Client` runs
it on a thread pool for asyncio callers. `connections` gives requests their deadlines, and `minio_private` holds every
call into minio's private API.
`settings` turns a service's settings into the client's configuration. Without static keys, `credentials` supplies them.
"""
