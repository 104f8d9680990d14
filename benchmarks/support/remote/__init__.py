"""The parts of the benchmark `remote_engine`.

- `cases` has the prompts and their schemas, and `large_vocabulary` writes the model for the long prompt.
- `runner` submits jobs to a remote engine, and `wire` counts what the engine sends and receives.
- `token_source` is a stand-in for a server that streams tokens without computing them.
"""
