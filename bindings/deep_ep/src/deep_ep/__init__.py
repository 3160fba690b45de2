"""DeepEP's interface over serry.ep. serry's docs/guides/deep-ep.md lists the differences."""

import torch
from serry.ep import Config

from .buffers.elastic import ElasticBuffer, EPHandle, get_logical_domain_size, get_physical_domain_size
from .buffers.legacy import Buffer
from .utils import EventHandle, EventOverlap

#: The release of DeepEP whose interface this is.
__version__ = "2.1.0"

topk_idx_t = torch.int64

__all__ = [
    "Buffer",
    "Config",
    "EPHandle",
    "ElasticBuffer",
    "EventHandle",
    "EventOverlap",
    "get_logical_domain_size",
    "get_physical_domain_size",
    "topk_idx_t",
]
