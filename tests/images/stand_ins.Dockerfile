# Stand-ins for the public base images, so that the builds need no container registry. Each stage replaces one image.
FROM docker.io/library/debian:bookworm-slim AS python
RUN apt-get update && apt-get install -y --no-install-recommends python3 python3-venv python-is-python3 \
    && rm -rf /var/lib/apt/lists/*

FROM docker.io/library/debian:bookworm-slim AS micromamba
COPY micromamba /usr/local/bin/micromamba
# The original does not run as root either.
RUN useradd --create-home mambauser && install -d -o mambauser /opt/conda
ENV MAMBA_ROOT_PREFIX=/opt/conda
USER mambauser
