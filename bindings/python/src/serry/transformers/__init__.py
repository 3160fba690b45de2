"""Spreads the experts of a transformers MoE model over the ranks, with replicas. docs/guides/transformers.md is the manual.

::

    experts = serry.transformers.parallelize(model, replicas=2)
    with experts.serving():
        model.generate(...)
"""

from ._experts import Experts, parallelize
from ._loading import own_experts

__all__ = ["Experts", "own_experts", "parallelize"]
