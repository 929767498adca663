# An image with the agent and the node. See README.md for the build context.
FROM debian:trixie-slim
# Cloud discovery needs CA certificates.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -r /var/lib/apt/lists/*
COPY metaflow metaflow-agent libchdb.so /usr/local/bin/
