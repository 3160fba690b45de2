apiVersion: v2
name: serry
description: Prefill/decode serving with vLLM, behind serry's proxy and with its KV store
type: application
# make release sets the version of the packaged chart.
version: 0.0.0
kubeVersion: ">=1.30.0-0"
