# Image of the ingress service. Build it from the repository root:
#   docker build -f services/ingress/Dockerfile -t segue-ingress:0.0.1 .
FROM docker.io/library/python:3.11-slim AS build
WORKDIR /src
RUN python -m venv /venv
ENV PATH=/venv/bin:$PATH PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
COPY pyproject.toml requirements.lock ./
# Install only this service's locked dependencies, before the source, so that the layer stays cached.
RUN python -c "import tomllib; p = tomllib.load(open('pyproject.toml', 'rb'))['project']; \
    print(*p['dependencies'], *p['optional-dependencies']['ingress'], sep='\n')" > requirements.txt \
    && pip install -c requirements.lock -r requirements.txt
COPY README.md LICENSE ./
COPY libs libs
COPY services/ingress services/ingress
RUN pip install --no-deps . && pip check

FROM docker.io/library/python:3.11-slim
COPY --from=build /venv /venv
ENV PATH=/venv/bin:$PATH HOME=/tmp PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
ENV SEGUE_INGRESS_LISTEN=0.0.0.0:8000 SEGUE_INGRESS_METRICS_LISTEN=0.0.0.0:9100 SEGUE_LOG_FORMAT=json
USER 65532:65532
WORKDIR /tmp
EXPOSE 8000 9100
# Python runs as PID 1, so SIGTERM reaches it and starts a graceful shutdown. Kubernetes does the health checks.
HEALTHCHECK NONE
ENTRYPOINT ["python", "-m", "segue_ingress"]
