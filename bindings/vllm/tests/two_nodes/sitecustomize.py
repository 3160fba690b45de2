"""With this folder on PYTHONPATH, the check of serry-vllm serve sees a container on two NUMA nodes of one CPU each.

NODE_GIB has the memory of each node.
"""

import os
import sys

if "serry_vllm._check" in sys.orig_argv:
    from serry_vllm import _numa, _plan

    real_host = _numa.Host

    def host(cpus, available, *_):
        cpus = [_numa.CPU(cpu.number, node, node) for node, cpu in enumerate(cpus[:2])]
        nodes = dict.fromkeys(range(2), int(os.environ["NODE_GIB"]) * _plan.GIB)
        return real_host(cpus, available, nodes, _plan.Allowance(in_container=True))

    _numa.Host = host
