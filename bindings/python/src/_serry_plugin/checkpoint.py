"""Digests the weight files of a model or an adapter. Of a model it reads only samples, so that a terabyte on a network is feasible.

Every tensor of a safetensors file is sampled, so a fine-tune or a merged LoRA shows. A change of a few rows in a large tensor may not.
"""

from __future__ import annotations

import functools
import hashlib
import json
import os
import pathlib
import re
import zlib
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

_BUDGET = 64 << 20  # the bytes to read of a checkpoint, unless it has too many tensors to give each a page
_PAGE = 4096
_PIECES = 16  # of one tensor, at most
_SECTION = 4 << 20  # a file of another format is sampled as if it had tensors of this size
_TAIL = 1 << 20  # of such a file, read whole: there torch.save lists a checksum of each tensor
_READERS = 16

_PATTERNS = {
    "auto": ("consolidated*.safetensors", "*.safetensors", "*.bin", "*.pt"),
    "mistral": ("consolidated*.safetensors",),
    "npcache": ("*.bin",),
    "pt": ("*.pt",),
}
_OTHER_PATTERNS = ("*.safetensors", "*.bin", "*.pt", "*.gguf", "*.tensors")
_TRAINING_STATE = ("training_args", "optimizer", "scheduler", "scaler")


class _Tensor(NamedTuple):
    label: str
    """Its name, type and shape."""
    start: int
    size: int


def weight_files(path: pathlib.Path, load_format: str) -> list[pathlib.Path]:
    """Returns the files that an engine loads from a folder, or all parts of a GGUF file. A folder may hold one model in several formats."""
    if path.is_file():
        part = re.fullmatch(r"(.*)-\d+(-of-\d+\.gguf)", path.name)
        return sorted(p for p in path.parent.iterdir() if p.name.startswith(part[1]) and p.name.endswith(part[2])) if part else [path]
    for pattern in _PATTERNS.get(load_format, _OTHER_PATTERNS):
        if files := sorted(file for file in path.glob(pattern) if file.stem not in _TRAINING_STATE):
            index = path / "model.safetensors.index.json"
            if pattern == "*.safetensors" and index.exists() and load_format in ("auto", "hf", "safetensors"):
                listed = set(json.loads(index.read_bytes())["weight_map"].values())
                return [file for file in files if file.name in listed] or files
            return files
    return []


def stamp(files: Iterable[pathlib.Path]) -> list[tuple[str, int, int]]:
    """Returns what changes when one of the files is written or replaced."""
    return [(os.path.realpath(file), (status := file.stat()).st_size, status.st_mtime_ns) for file in files]


def sampled_digest(files: Sequence[pathlib.Path]) -> str:
    """Returns a digest that does not depend on the files' names, nor on how safetensors files divide the tensors among them."""
    with ThreadPoolExecutor(_READERS) as pool:
        tensors = list(pool.map(_tensors, files))
        share = max(_BUDGET // max(sum(map(len, tensors)), 1), _PAGE)
        digests = [digest for found in pool.map(functools.partial(_sample, share), files, tensors) for digest in found]
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()


def whole_digest(file: pathlib.Path) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def _tensors(file: pathlib.Path) -> list[_Tensor]:
    size = file.stat().st_size
    if file.suffix != ".safetensors":
        sections = [(start, min(_SECTION, size - start)) for start in range(0, size, _SECTION)]
        tail = [(start, min(_PAGE, size - start)) for start in range(max(size - _TAIL, 0), size, _PAGE)]
        return [_Tensor(f"{start} of {size}", start, length) for start, length in sections + tail]
    with file.open("rb") as stream:
        length = int.from_bytes(stream.read(8), "little")
        if length > size:
            raise ValueError(f"{file} is not a safetensors file")
        header = json.loads(stream.read(length))
    header.pop("__metadata__", None)
    spans = ((f"{name} {entry['dtype']} {entry['shape']}", entry["data_offsets"]) for name, entry in header.items())
    return [_Tensor(label, 8 + length + begin, end - begin) for label, (begin, end) in spans]


def _sample(share: int, file: pathlib.Path, tensors: list[_Tensor]) -> list[bytes]:
    """Returns a digest for each tensor of a file, of about share bytes of it."""
    digests = []
    with file.open("rb", buffering=0) as stream:
        os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_RANDOM)  # reading ahead would fetch much of the file
        for tensor in tensors:
            digest = hashlib.sha256(tensor.label.encode())
            for offset, length in _pieces(tensor, share):
                digest.update(os.pread(stream.fileno(), length, tensor.start + offset))
            digests.append(digest.digest())
    return digests


def _pieces(tensor: _Tensor, share: int) -> list[tuple[int, int]]:
    """Spreads pieces evenly over a tensor. Their place depends on its name, so that the layers together cover all parts of a fused one."""
    if tensor.size <= share:
        return [(0, tensor.size)]
    count = min(share // _PAGE, _PIECES)
    length, stride = share // count, tensor.size // count
    shift = (stride - length) * zlib.crc32(tensor.label.encode()) >> 32
    return [(i * stride + shift, length) for i in range(count)]
