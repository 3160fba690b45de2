# From the root of the repository:
#
#   docker build -f deploy/Dockerfile -t serry .
#   docker build -f deploy/Dockerfile --target plugins --build-arg ENGINE=vllm/vllm-openai:v0.32.0 -t vllm-plugins .
#   docker build -f deploy/Dockerfile --target engine --build-arg ENGINE=vllm/vllm-openai:v0.32.0 -t serry-vllm .
#
# The first image runs the proxy, the master and the store. The second is an engine's image with serry-vllm and serry-sglang, and
# leaves its Mooncake and DeepEP alone. The third also has serry in place of Mooncake, and with --build-arg DEEP_EP=1 of DeepEP.

ARG ENGINE=vllm/vllm-openai:v0.32.0

FROM golang:1.27-bookworm AS source
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .

# With cgo, so that it can load libibverbs, and libfabric for EFA.
FROM source AS command
RUN CGO_ENABLED=1 go build -trimpath -o /out/serry ./cmd/serry

# For glibc 2.28 and later, because an engine's image may be older than this one.
FROM source AS wheels
RUN apt-get update && apt-get install -y --no-install-recommends python3-venv && python3 -m venv /venv
RUN /venv/bin/pip install hatchling ziglang && SERRY_POLICY=manylinux_2_28 /venv/bin/pip wheel --no-build-isolation --no-deps \
    --wheel-dir /out ./bindings/python ./bindings/mooncake ./bindings/deep_ep ./bindings/vllm ./bindings/sglang

FROM ${ENGINE} AS plugins
COPY --from=wheels /out/serry-*.whl /out/serry_vllm-*.whl /out/serry_sglang-*.whl /tmp/wheels/
RUN python3 -m pip install --no-cache-dir --no-deps /tmp/wheels/*.whl

FROM ${ENGINE} AS installed
ARG DEEP_EP=0
COPY --from=wheels /out /tmp/wheels
COPY deploy/install_engine.py /tmp/wheels/
RUN python3 /tmp/wheels/install_engine.py --deep-ep="$DEEP_EP" /tmp/wheels /opt/serry
ENV PATH=/opt/serry/bin:$PATH

# The torch adapter is compiled here, so that no container has to compile it when it starts.
FROM installed AS adapter
RUN python3 -c 'from serry import _build; _build.check_tools()' \
    || { apt-get update && apt-get install -y --no-install-recommends g++ python3-dev; }
RUN adapter=$(python3 -m serry._build) && package=$(python3 -c 'import serry; print(*serry.__path__)') \
    && install -D -m 644 -t "/out$(realpath "$package")" "$adapter"

FROM installed AS engine
COPY --from=adapter /out /

FROM debian:bookworm-slim AS serry
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates libibverbs1 ibverbs-providers libfabric1 && rm -rf /var/lib/apt/lists/*
COPY --from=command /out/serry /usr/local/bin/serry
COPY LICENSE THIRD_PARTY_LICENSES /usr/share/doc/serry/
USER 65532:65532
ENTRYPOINT ["serry"]
CMD ["--help"]
