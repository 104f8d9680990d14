# Image of the worker service with the vLLM engine, for NVIDIA GPUs. Build it from the repository root:
#   docker build -f services/worker/vllm.Dockerfile -t segue-worker-vllm .
# Tests check this file only statically. The image has never been built.
FROM docker.io/mambaorg/micromamba:2.0.5 AS build
USER root
WORKDIR /src
# vLLM's image has an older Python and conflicting dependencies, so the worker brings its own of both.
# vLLM's Python imports the worker's llguidance, which it could not if that were the build for Python 3.15.
RUN micromamba create --yes --always-copy --prefix /venv --override-channels --channel conda-forge python=3.14 pip
ENV PATH=/venv/bin:$PATH PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# To use a mirror, pass --build-arg PIP_INDEX_URL=URL. The proxy variables need no declaration.
ARG PIP_INDEX_URL
COPY pyproject.toml requirements.lock ./
RUN python -c "import tomllib; p = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
    print(*p['dependencies'], *p['optional-dependencies']['worker'], sep='\n')" > requirements.txt \
    && pip install -c requirements.lock -r requirements.txt
COPY README.md LICENSE ./
COPY libs libs
COPY services services
COPY cli cli
# `make images` passes the commit, as in +g7db3dccf0a, which then is part of the version that each process reports.
ARG VERSION_SUFFIX
RUN sed -i "s/^version = \"[^\"]*/&$VERSION_SUFFIX/" pyproject.toml && pip install --no-deps . && pip check

FROM docker.io/vllm/vllm-openai:v0.36.0
COPY --from=build /venv /venv
# /venv stays off PATH, so that python3 remains vLLM's interpreter.
ENV SEGUE_WORKER_ENGINE=vllm SEGUE_WORKER_VLLM_PYTHON=python3
ENV HOME=/tmp PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 PYTHONSAFEPATH=1
# vLLM, Triton and torch keep their caches under HOME. FlashInfer would also write into its own, read-only package.
ENV FLASHINFER_WORKSPACE_BASE=/tmp FLASHINFER_CUBIN_DIR=/tmp/.cache/flashinfer/cubins
# Some libraries look up the user name, and this uid has no passwd entry.
ENV LOGNAME=segue
ENV SEGUE_WORKER_LISTEN=0.0.0.0:7000 SEGUE_WORKER_PEER_PORT=7001 SEGUE_WORKER_METRICS_LISTEN=0.0.0.0:9100
ENV SEGUE_LOG_FORMAT=json
USER 65532:65532
# As in vLLM's image, a recipe's --chat-template examples/NAME.jinja is relative to this folder.
WORKDIR /vllm-workspace
EXPOSE 7000 7001 9100
# Python runs as PID 1, so SIGTERM reaches it and starts a graceful shutdown. Kubernetes does the health checks.
HEALTHCHECK NONE
ENTRYPOINT ["/venv/bin/python", "-m", "segue_worker"]
