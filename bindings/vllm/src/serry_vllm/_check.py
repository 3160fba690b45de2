"""Examines vLLM, the model and this host before any rank starts. It runs as a process of its own, because importing vLLM takes a GiB.

Its arguments are a file for the result, and those of ``vllm serve``.
"""

from __future__ import annotations

import dataclasses
import json
import os
import sys
from pathlib import Path
from typing import Any

from . import _connector, _hooks, _host, _numa, _plan
from ._plan import Refused, Shares


def main() -> None:
    result, shares, *arguments = sys.argv[1:]
    try:
        outcome = _examine(Shares(**json.loads(shares)), arguments)
    except Refused as error:
        outcome = {"error": str(error)}
    except (ValueError, OSError) as error:
        outcome = {"error": f"vLLM cannot use this model or these arguments: {error}"}
    Path(result).write_text(json.dumps(outcome))


def command(result: Path, shares: Shares, arguments: list[str]) -> list[str]:
    return [sys.executable, "-m", __name__, str(result), json.dumps(dataclasses.asdict(shares)), *arguments]


def _examine(shares: Shares, arguments: list[str]) -> dict[str, Any]:
    """Returns further arguments for the ranks, the fields of their Layout, and their connectors' ports."""
    try:
        from vllm.platforms import current_platform
    except ImportError as error:
        raise Refused(f"cannot import vLLM ({error}): install its CPU build ({_hooks.TESTED_VERSIONS}) for {sys.executable}") from None
    if not current_platform.is_cpu():
        raise Refused("this needs vLLM's CPU build; on GPUs, use vllm serve with --all2all-backend mooncake_ep (see docs/reference/gpu.md)")
    _hooks.check(_hooks.SERVER)

    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.entrypoints.cli.serve import ServeSubcommand
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    parser = FlexibleArgumentParser(prog="serry-vllm")
    ServeSubcommand().subparser_init(parser.add_subparsers()).usage = "serry-vllm serve MODEL [flags] [vLLM's arguments]"
    args, defaults = parser.parse_args(["serve", *arguments]), parser.parse_args(["serve"])
    if not args.model_tag and args.model == defaults.model:
        raise Refused("name a model: serry-vllm serve MODEL")
    args.model = args.model_tag or args.model
    refuse_options(vars(args))
    connector = _examine_connector(args.kv_transfer_config, parser.parse_args(["serve", *arguments]).kv_transfer_config)
    config = AsyncEngineArgs.from_cli_args(args).create_engine_config()
    model = config.model_config
    experts = model.get_num_experts()
    if not experts:
        raise Refused(f"{args.model} has no experts: serve it with vllm serve, and put serry proxy before several instances")
    if model.quantization and config.weight_transfer_config is not None:
        raise Refused(f"{args.model} is quantized, and the ranks can update only unquantized weights: leave --weight-transfer-config out")
    if config.speculative_config is not None or config.parallel_config.distributed_executor_backend != "mp":
        raise Refused("speculative decoding and executors other than vLLM's default are not supported")
    if shares.ranks > experts:
        raise Refused(f"{shares.ranks} ranks are more than the {experts} experts of {args.model}: use fewer --ranks")

    given = config.cache_config.kv_cache_memory_bytes
    layout = _lay_out(shares, model, given)
    cache = layout.cache_bytes
    more = ["--worker-cls", f"{__package__}._worker.Worker", *([] if args.max_model_len else ["--max-model-len", "auto"])]
    if args.gpu_memory_utilization != defaults.gpu_memory_utilization:
        cache = given or 0  # vLLM sizes it
    elif not given:  # each rank would take nearly all memory
        more += ["--kv-cache-memory-bytes", str(cache)]

    from serry import _build

    _build.adapter()  # compiles it once, in place of each rank
    found = {"arguments": more, "worker": config.parallel_config.worker_cls, "experts": experts, "cache_bytes": cache}
    return dataclasses.asdict(layout) | found | connector


def _examine_connector(config: Any, again: Any) -> dict[str, Any]:
    """Takes --kv-transfer-config as vLLM has parsed it twice: an engine id that the user has not given is random, and so differs."""
    from vllm import envs

    if config is None:
        return {"connector_ports": None, "pairs": False}
    given = vars(config) | {"engine_id": config.engine_id if config.engine_id == again.engine_id else None}
    _connector.refuse_shared_names(given)
    ports = {name: getattr(envs, name) for name in _connector.port_variables(given)}
    return {"connector_ports": ports, "pairs": bool(_connector.pairing(given))}


_ORDER = "would break the order of the ranks' steps"
_OWN = "cannot be combined with --ranks, whose ranks are single servers that share their experts"
_HTTP = "cannot be used, because the proxy reaches the ranks by plain HTTP"
_TLS = f"{_HTTP} (--proxy-tls-cert and --proxy-tls-key give the proxy a certificate)"

#: vLLM's options that must be off, or 1.
_REFUSED_OPTIONS = {
    **dict.fromkeys(["speculative_config", "spec_method", "spec_model", "spec_tokens", "enable_dbo"], _ORDER),
    **dict.fromkeys(["tensor_parallel_size", "pipeline_parallel_size", "data_parallel_size", "prefill_context_parallel_size"], _OWN),
    **dict.fromkeys(["enable_expert_parallel", "enable_eplb", "enable_elastic_ep"], _OWN),
    **dict.fromkeys(["enable_lora", "cpu_offload_gb"], "would change weights that other ranks use and copy"),
    **dict.fromkeys(["headless", "grpc", "uds"], _HTTP),
    **dict.fromkeys(["ssl_keyfile", "ssl_certfile"], _TLS),
}

_OTHER_FORMATS = ("dummy", "sharded_state", "runai_streamer_sharded", "tensorizer", "ipc_cache", "modelexpress")


def refuse_options(options: dict[str, Any]) -> None:
    for name, why in _REFUSED_OPTIONS.items():
        if (value := options.get(name)) and not (name.endswith("_size") and value == 1):
            raise Refused(f"--{name.replace('_', '-')} {why}: leave it out (tested with {_hooks.TESTED_VERSIONS})")
    if (form := str(options.get("load_format")).lower()) in _OTHER_FORMATS:
        raise Refused(f"--load-format {form} cannot load a share of the experts from a checkpoint: leave it out")
    transfer = options.get("weight_transfer_config")
    if transfer and (transfer.get("backend") if isinstance(transfer, dict) else transfer.backend) != "serry":
        raise Refused("--weight-transfer-config needs the backend serry: another would change weights that other ranks use and copy")


def _lay_out(shares: Shares, model: Any, wanted_cache: int | None) -> _numa.Layout:
    """Raises Refused if the ranks do not fit this host. Weights in a format other than safetensors count as 0."""
    from vllm.transformers_utils.config import get_safetensors_params_metadata
    from vllm.utils.cpu_resource_utils import parse_id_list

    tensors, experts = get_safetensors_params_metadata(model.model, revision=model.revision), model.get_num_experts()

    def weights(replicas: int) -> int:
        slots = dataclasses.replace(shares, replicas=replicas).slots(experts)
        return _plan.weight_bytes(tensors, experts, slots, model.dtype.itemsize)

    host, need = _read_host(), _plan.Need(weights(shares.replicas), wanted_cache)
    _plan.check_memory(host.available, shares.ranks_per_host, need, one_replica=weights(1))
    given = os.environ.get("VLLM_CPU_OMP_THREADS_BIND", "auto").strip()
    named = [] if given in ("auto", "", "nobind") else [parse_id_list(cpus) for cpus in given.split("|")]
    layout = _numa.lay_out(host, shares.ranks_per_host, need, named, nobind=given == "nobind")
    if layout.unbound and not _hooks.holds(_hooks.BINDING):
        warning = f"cannot keep this vLLM from binding the ranks' memory to NUMA nodes: install {_hooks.TESTED_VERSIONS}"
        return dataclasses.replace(layout, unbound=False, warnings=[warning])
    return layout


def _read_host() -> _numa.Host:
    from vllm.utils import cpu_resource_utils as resources

    available = _host.available_memory()
    available = min(available, resources.get_cgroup_memory_limit() or available)
    all_nodes, visible = _host.node_memory(), resources.get_visible_memory_node()
    nodes = {node: memory for node, memory in all_nodes.items() if node in visible}
    if 0 < len(nodes) < len(all_nodes):  # a cpuset withholds the memory of the others
        available = min(available, sum(nodes.values()))
    cpus = [_numa.CPU(cpu.id, cpu.physical_core, cpu.numa_node) for cpu in resources.get_allowed_cpu_list()]
    return _numa.Host(cpus, available, nodes, _host.allowance())


if __name__ == "__main__":
    main()
