# An image that runs the relay by default, and any other `pillarbox` command. See docs/operations/deployment.md.
FROM python:3.14-slim AS build
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY src src
RUN python -m venv /opt/pillarbox && /opt/pillarbox/bin/pip install --no-cache-dir '.[all,schema-registry]'

FROM python:3.14-slim
RUN useradd --uid 10001 --no-create-home pillarbox
COPY --from=build /opt/pillarbox /opt/pillarbox
ENV PATH=/opt/pillarbox/bin:$PATH PYTHONUNBUFFERED=1
WORKDIR /app
# The example application of compose.yaml. Replace it with your own.
COPY deploy/compose/ ./
USER 10001
EXPOSE 9464
# /health still succeeds while the database or broker is unavailable, because a restart would not help.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s \
    CMD ["python", "-c", "import urllib.request; urllib.request.urlopen('http://127.0.0.1:9464/health', timeout=4)"]
CMD ["pillarbox", "relay", "--http", "0.0.0.0:9464"]
