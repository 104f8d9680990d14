apiVersion: v2
name: segue
description: Serves open-weight language models with a KV cache that outlives its workers
type: application
# `make manifests` copies both versions from pyproject.toml.
version: 0.1.0
appVersion: 0.1.0
