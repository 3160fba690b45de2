"""Reads experts that have lost all replicas from the model's files, if those still have the weights that were served."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch

from . import _loading
from ._state import State, fingerprint

Rows = dict[torch.Tensor, dict[int, torch.Tensor]]
"""For each tensor of experts in the model, the row of each expert that has been read."""


class Checkpoint:
    """The files of a model, and the checksums that its experts had at the start. The checksums outlive the experts' holders."""

    def __init__(self, state: State, share: Collection[int]) -> None:
        """Computes the checksums of some experts. The other ranks compute the rest."""
        self._state = state
        self.checksums = [0] * state.layers[0].experts
        """0 is unknown."""
        self._add(share)

    def complete(self) -> None:
        """Computes the checksums that are still unknown, as far as this rank holds their experts."""
        self._add([expert for expert, checksum in enumerate(self.checksums) if not checksum])

    def _add(self, experts: Collection[int]) -> None:
        for expert, checksum in self._held(experts) if self._pretrained() is not None else ():
            self.checksums[expert] = checksum

    def learn(self, checksums: Iterable[Sequence[int]]) -> None:
        """Takes each expert's checksum from the first rank that knows it."""
        self.checksums = [next(filter(None, column), 0) for column in zip(*checksums, strict=True)]

    def covers(self, experts: Sequence[int], is_start: bool) -> bool:
        """Reports whether a read of some experts can be checked."""
        return any(self.checksums) if is_start else all(self.checksums[expert] for expert in experts)

    def has_changed(self) -> bool:
        """Reports whether this rank's experts have changed since the start. The lost ones most likely had too."""
        known = [expert for expert, checksum in enumerate(self.checksums) if checksum]
        return any(checksum != self.checksums[expert] for expert, checksum in self._held(known))

    def read(self, experts: Sequence[int]) -> Rows:
        """Raises an error unless the files have those experts as they were at the start.

        For an expert that no rank has loaded yet, another one must show that the program has not changed the experts.
        """
        if not all(self.checksums[expert] for expert in experts):
            experts = sorted({*experts, next(expert for expert, known in enumerate(self.checksums) if known)})
        if (pretrained := self._pretrained()) is None:
            raise ValueError("this rank's model has not come from from_pretrained")
        found = [t for tensors in _loading.read_experts(pretrained, experts) for t in tensors]
        pairs = zip(self._tensors(), found, strict=True)
        rows = {own: dict(zip(experts, t.to(own.device, own.dtype), strict=True)) for own, t in pairs}
        sums = {expert: _checksum([by_expert[expert] for by_expert in rows.values()]) for expert in experts}
        for expert, checksum in sums.items():
            if self.checksums[expert] not in (0, checksum):
                raise ValueError(f"expert {expert} in {pretrained.name_or_path} differs from the one that was served")
        for expert, checksum in sums.items():
            self.checksums[expert] = checksum
        return rows

    def _pretrained(self) -> Any:
        """Returns the model of transformers, inside any wrappers, if it has files."""
        parts = (part for part in self._state.model.modules() if "name_or_path" in vars(part))
        return next((part for part in parts if part.name_or_path), None)

    def _tensors(self) -> list[torch.Tensor]:
        return [t for layer in self._state.layers for t in layer.tensors()]

    def _held(self, experts: Collection[int]) -> list[tuple[int, int]]:
        """Returns the checksums of those of some experts that this rank holds."""
        tensors, rows = [t.detach() for t in self._tensors()], enumerate(self._state.layers[0].held)
        return [(expert, _checksum([t[row] for t in tensors])) for row, expert in rows if expert in experts]


def _checksum(rows: list[torch.Tensor]) -> int:
    """Is never 0. It adds up all bytes on their own device, which is fast, and a sample of them covers their order."""
    data = [row.contiguous().view(-1).view(torch.uint8) for row in rows]
    aligned = (b.clone() if b.storage_offset() % 8 else b for b in data)
    words = (b if len(b) % 8 else b.view(torch.int64) for b in aligned)
    sums = torch.stack([w.sum() for w in words])
    return 1 + zlib.crc32(sums.cpu().numpy().tobytes(), fingerprint(data))
