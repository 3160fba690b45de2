# The manual as a site: make manual. scripts/manual.py collects its pages from the repository.
site_name: serry
site_description: Stream failover, fault-tolerant collectives and expert parallelism, and a KV store
site_dir: build/site
hooks: [scripts/manual.py]
strict: true
use_directory_urls: false
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [content.code.copy, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey}

# The plugin offline would load iframe-worker from another host. scripts/manual.py writes this script instead.
extra: {polyfills: [assets/no-iframe-worker.js]}

extra_css: [docs/site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}

nav:
  - Overview: README.md
  - All pages: docs/index.md
  - Start:
      - docs/reference/deployments.md
      - docs/guides/install.md
      - docs/reference/platforms.md
      - examples/README.md
  - vLLM and SGLang behind the proxy:
      - docs/guides/streams.md
      - docs/guides/vllm-pairs.md
      - docs/guides/sglang.md
      - docs/reference/proxy.md
      - docs/reference/streams.md
      - docs/reference/sglang.md
  - Training with torch:
      - docs/guides/torch.md
      - docs/reference/torch.md
      - docs/reference/failures.md
      - docs/reference/profiling.md
  - Expert parallelism:
      - docs/guides/transformers.md
      - docs/guides/split.md
      - docs/guides/vllm.md
      - docs/guides/sglang-elastic.md
      - docs/guides/go.md
      - docs/guides/deep-ep.md
      - docs/reference/transformers.md
      - docs/reference/vllm-serve.md
      - docs/reference/ep.md
      - docs/reference/ep-torch.md
      - docs/reference/placement.md
  - KV caches, transfers and weights:
      - docs/guides/vllm-store.md
      - docs/guides/mooncake.md
      - docs/guides/weights.md
      - docs/reference/store.md
      - docs/reference/store-operations.md
      - docs/reference/transfer.md
      - docs/reference/weights.md
      - docs/reference/mooncake-api.md
  - Operations:
      - docs/reference/production.md
      - docs/guides/kubernetes.md
      - docs/reference/chart.md
      - docs/guides/slurm.md
      - docs/guides/ray.md
      - docs/reference/operating.md
      - docs/reference/security.md
      - docs/reference/etcd.md
      - docs/reference/upgrading.md
  - Hardware:
      - docs/reference/gpu.md
      - docs/reference/rdma.md
  - Reference:
      - docs/reference/commands.md
      - Commands that measure and test: docs/reference/commands-testing.md
      - docs/reference/variables.md
      - docs/reference/metrics.md
      - docs/reference/python.md
      - docs/reference/c.md
      - docs/reference/glossary.md
  - Design:
      - ARCHITECTURE.md
      - RATIONALE.md
      - docs/design/algorithms.md
      - docs/design/reliability.md
      - docs/design/benchmarks.md
      - docs/design/gpu-kernels.md
      - docs/design/replay.md
  - Project:
      - CONTRIBUTING.md
      - SECURITY.md

# These are reached through links.
not_in_nav: |
  /examples/*/**
  /bindings/**
  /internal/**

plugins:
  - offline # a release ships the site as an archive, so search must work from a disk
  - search:
      separator: '[\s\-.,:=()]+' # so that maxSurge finds store.maxSurge=0
