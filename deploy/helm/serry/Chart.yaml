apiVersion: v2
name: serry
description: Prefill/decode serving with vLLM, behind serry's proxy and with its KV store
type: application
version: 0.2.0
appVersion: latest
kubeVersion: ">=1.30.0-0"
