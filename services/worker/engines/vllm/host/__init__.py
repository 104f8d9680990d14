"""The process that runs vLLM for a worker. `protocol` defines the messages between the two."""
