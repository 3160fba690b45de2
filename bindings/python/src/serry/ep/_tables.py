"""The tables in DeepEP's and Mooncake's handles, computed on the host from the origins of the received rows.

origins is int32 [3, rows]: the source rank, the token and the choice of each row, or -1 for padding.
"""

from __future__ import annotations

import torch


def layout_range(origins: torch.Tensor, local_experts: int, ranks: int) -> torch.Tensor:
    """Returns int64 [local experts, ranks] for a padded dispatch: first row << 32 | number of rows, of each source in each block."""
    valid = (origins[0] >= 0).nonzero()[:, 0]
    experts = valid // max(1, origins.shape[1] // max(1, local_experts))
    rows = (experts * ranks + origins[0, valid]).bincount(minlength=local_experts * ranks).view(local_experts, ranks)
    return (rows.cumsum(1) - rows) << 32 | rows


def rank_prefix(sources: torch.Tensor, ranks: int) -> torch.Tensor:
    """Returns int32 [ranks]: how many of the sources are not above each rank."""
    return sources[sources >= 0].bincount(minlength=ranks).cumsum(0).int()


def source_metadata(origins: torch.Tensor, max_tokens: int, top_k: int, expanded: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the source rank of each received token, and int32 [received tokens, 2 + top_k], in the order (source rank, token).

    Column 0 is source rank * max_tokens + token. If expanded, column 2 + k is the row of the token's k-th choice. The rest is -1.
    """
    valid = (origins[0] >= 0).nonzero()[:, 0]
    tokens, token_of_row = (origins[0, valid].long() << 32 | origins[1, valid]).unique(return_inverse=True)
    metadata = torch.full((len(tokens), 2 + top_k), -1, dtype=torch.int32, device="cpu")
    metadata[:, 0] = (tokens >> 32) * max_tokens + (tokens & 0xFFFFFFFF)
    if expanded:
        metadata[token_of_row, 2 + origins[2, valid].long()] = valid.int()
    return tokens >> 32, metadata


def expert_prefix(counts: list[int], align: int, expanded: bool) -> torch.Tensor:
    """Returns int32 [local experts]: where each expert's aligned block ends, or if expanded, where its rows end in that block."""
    rows = torch.tensor(counts, dtype=torch.int32, device="cpu")
    aligned = (rows + align - 1) // align * align
    return (aligned.cumsum(0) - (aligned - rows if expanded else 0)).int()
