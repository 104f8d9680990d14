"""An engine without a model, for demos and tests: it repeats the prompt at a configured speed.

`model` defines the output tokens and the model's identity. `engine` runs the real scheduler and page pool, and sleeps
in place of each forward pass.
"""
