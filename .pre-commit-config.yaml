# The quick part of `make lint`. Enable it with `make setup && .venv/bin/pre-commit install`.
# The hooks run the tools in .venv, so requirements.lock is the only place that names their versions.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: buf-format
        name: buf format
        entry: .venv/bin/buf format --write
        language: system
        files: \.proto$
        pass_filenames: false
      - id: generated-contracts
        name: the generated gRPC code is current
        entry: .venv/bin/python protos/generate.py --check
        language: system
        files: ^(protos|libs/segue/contracts)/
        pass_filenames: false
