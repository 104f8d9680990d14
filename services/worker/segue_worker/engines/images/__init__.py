"""What the vLLM and remote engines share for images.

- `fetcher` reads a job's files from the bucket.
- `files` checks and decodes a file.
- `tokens` derives a model's rule for images, and gives an image's token ids.

The vLLM host imports this file in vLLM's environment, so it must import nothing.
"""
