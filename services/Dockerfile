# Image of one service: router, worker, catalog or ingress. Build it from the repository root:
#   docker build -f services/Dockerfile --build-arg SERVICE=router -t segue-router .
# For a worker on NVIDIA GPUs, add --build-arg TORCH=cuda (several GB; the driver comes from the node).
# For a worker that runs only the remote engine, add --build-arg TORCH=none.
ARG SERVICE

FROM docker.io/library/python:3.14-slim AS build
WORKDIR /src
RUN python -m venv /venv
ENV PATH=/venv/bin:$PATH PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# To use a mirror, pass --build-arg PIP_INDEX_URL=URL. The proxy variables need no declaration.
ARG PIP_INDEX_URL
COPY pyproject.toml requirements.lock ./
ARG SERVICE
ARG TORCH=cpu
# These are the packages of the extra `native`.
# PyPI's torch for Linux brings CUDA; the CPU build of the same version is in PyTorch's own index.
RUN [ "$SERVICE" != worker ] || case "$TORCH" in \
      cpu) pip install -c requirements.lock --extra-index-url https://download.pytorch.org/whl/cpu \
          torch "$(grep -o '^torch==[^ ]*' requirements.lock)+cpu" \
          || { echo "No index supplied the CPU build of torch. TORCH=cuda also runs on a CPU." >&2; exit 1; }; \
        pip install -c requirements.lock transformers ;; \
      cuda) pip install -c requirements.lock torch transformers ;; \
      none) ;; \
      *) echo "TORCH is cpu, cuda or none, not $TORCH" >&2; exit 1 ;; \
    esac
# Install only this service's locked dependencies, before the source, so that the layer stays cached.
RUN python -c "import tomllib; p = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
    print(*p['dependencies'], *p['optional-dependencies']['$SERVICE'], sep='\n')" > requirements.txt \
    && pip install -c requirements.lock -r requirements.txt
COPY README.md LICENSE ./
COPY libs libs
# The `segue` command imports from every service, so all sources are installed. They take a few megabytes.
COPY services services
COPY cli cli
# `make images` passes the commit, as in +g7db3dccf0a, which then is part of the version that each process reports.
ARG VERSION_SUFFIX
RUN sed -i "s/^version = \"[^\"]*/&$VERSION_SUFFIX/" pyproject.toml && pip install --no-deps . && pip check

FROM docker.io/library/python:3.14-slim AS runtime
COPY --from=build /venv /venv
ENV PATH=/venv/bin:$PATH HOME=/tmp PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 PYTHONSAFEPATH=1
# Some libraries look up the user name, and this uid has no passwd entry.
ENV LOGNAME=segue
ENV SEGUE_LOG_FORMAT=json
USER 65532:65532
WORKDIR /tmp
# Python runs as PID 1, so SIGTERM reaches it and starts a graceful shutdown. Kubernetes does the health checks.
HEALTHCHECK NONE

# ENTRYPOINT and the names of variables cannot depend on an argument, so each service has a stage.
FROM runtime AS router
ENV SEGUE_ROUTER_LISTEN=0.0.0.0:7000 SEGUE_ROUTER_METRICS_LISTEN=0.0.0.0:9100
EXPOSE 7000 9100
ENTRYPOINT ["python", "-m", "segue_router"]

FROM runtime AS worker
ENV SEGUE_WORKER_LISTEN=0.0.0.0:7000 SEGUE_WORKER_PEER_PORT=7001 SEGUE_WORKER_METRICS_LISTEN=0.0.0.0:9100
# GKE mounts NVIDIA's driver here, and does not register it with the dynamic linker.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64
EXPOSE 7000 7001 9100
ENTRYPOINT ["python", "-m", "segue_worker"]

FROM runtime AS catalog
ENV SEGUE_CATALOG_LISTEN=0.0.0.0:7000 SEGUE_CATALOG_METRICS_LISTEN=0.0.0.0:9100
EXPOSE 7000 9100
ENTRYPOINT ["python", "-m", "segue_catalog"]

FROM runtime AS ingress
ENV SEGUE_INGRESS_LISTEN=0.0.0.0:8000 SEGUE_INGRESS_METRICS_LISTEN=0.0.0.0:9100
EXPOSE 8000 9100
ENTRYPOINT ["python", "-m", "segue_ingress"]

FROM $SERVICE
