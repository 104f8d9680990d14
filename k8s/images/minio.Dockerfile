# conda-forge's build of MinIO (AGPL-3.0). It is for evaluation only, because this release gets no security fixes.
FROM docker.io/mambaorg/micromamba:2.0.5 AS build
RUN micromamba create --yes --prefix /tmp/minio --override-channels --channel conda-forge minio-server=2025.01.20

FROM docker.io/library/debian:bookworm-slim
# The binary is statically linked.
COPY --from=build --chown=0:0 /tmp/minio/bin/minio /usr/local/bin/minio
ENV HOME=/tmp
USER 65532:65532
EXPOSE 9000
ENTRYPOINT ["minio"]
