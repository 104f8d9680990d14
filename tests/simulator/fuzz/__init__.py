"""Randomized testing: `generate` builds a schedule from a seed, `runner` runs it, and `shrink` minimizes a failure."""
