"""The methods of MooncakeDistributedStore that put and get torch tensors."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from . import codes, layout, replicate, shards
from .client import address_of_bytes
from .codes import INVALID_PARAMS
from .forms import Form, Superseded
from .memory import new_handle
from .objects import Config, ObjectCalls, Row
from .shards import Piece, Stored, Tensor

Names = Sequence[str]
Split = Callable[[str, Tensor], list[Piece]]
Buffer = tuple[int, int]  # address and size


def _whole(key: str, tensor: Tensor) -> list[Piece]:
    return [shards.piece(key, tensor)]


def _by_tp(size: int, dim: int) -> Split:
    return functools.partial(shards.split_tp, size=size, dim=dim)


def _tp_key(key: str, rank: int, size: int) -> str:
    return key if size <= 1 else layout.tp_key(key, rank)


def _or_each(values: Sequence[Any] | None, keys: Names) -> Sequence[Any]:
    return [None] * len(keys) if values is None else values


def _first_error(results: Row) -> int:
    """A key that is missing, or too long to exist, is no error."""
    return next((code for code in results if code < 0 and code not in (codes.OBJECT_NOT_FOUND, INVALID_PARAMS)), 0)


def _parsed(key: str, value: Any, size: int | None = None) -> Stored | None:
    """value is a buffer, or with size its address."""
    try:
        return None if value is None else shards.parse(value if size is None else shards.memory_at(value, size))
    except ValueError as err:
        codes.failed(f"cannot read {key!r} as a tensor: {err}")
        return None


class TensorCalls(ObjectCalls):
    """Gets return None if the tensor is missing or cannot be read. A buffer holds a header of 304 bytes and then the elements."""

    def _put_tensors(
        self, keys: Names, values: Sequence[Any], split: Split | Sequence[Split], config: Config, replace: bool, sizes: Row | None = None
    ) -> list[int]:
        """Stores tensors, or with sizes those at the addresses in values, in one batch. Returns each key's first error."""
        splits = [split] * len(keys) if callable(split) else split
        groups = None if config is None else config.group_ids
        if not codes.same_lengths(keys=keys, values=values, sizes=_or_each(sizes, keys), requests=splits, groups=_or_each(groups, keys)):
            return [INVALID_PARAMS] * len(keys)
        results = [0] * len(keys)
        pieces: dict[int, list[Piece]] = {}
        for i, (key, value) in enumerate(zip(keys, values, strict=True)):
            try:
                pieces[i] = splits[i](key, value if sizes is None else shards.parse(shards.memory_at(value, sizes[i])).tensor)
            except ValueError as err:
                results[i] = codes.failed(f"cannot store {key!r}: {err}")
        stale = self._find_superseded({i: Form(keys[i], own) for i, own in pieces.items()}, results) if replace else {}
        # The old form goes only once the new elements are stored. Its records go last, so that a repeated upsert still finds it.
        first = {i: [p for p in own if p.tensor is not None or i not in stale] for i, own in pieces.items()}
        self._put_pieces(first, results, config, replace)
        for i, old in stale.items():
            results[i] = results[i] or self._remove_superseded(old)
        if stale:
            self._put_pieces({i: [p for p in pieces[i] if p.tensor is None] for i in stale}, results, config, replace)
        return results

    def _put_pieces(self, by_index: dict[int, list[Piece]], results: list[int], config: Config, replace: bool) -> None:
        """Stores the pieces of the keys that have no error in results yet, and enters each key's first error there."""
        owners = [i for i, own in by_index.items() if not results[i] for _ in own]
        pieces = [p for i, own in by_index.items() if not results[i] for p in own]
        addresses = [[address_of_bytes(p.head), 0 if p.tensor is None else p.tensor.data_ptr()] for p in pieces]
        lengths = [[len(p.head), 0 if p.tensor is None else p.tensor.nbytes] for p in pieces]
        shards.await_streams([p.tensor for p in pieces])
        outcomes = self._put_buffers([p.key for p in pieces], addresses, lengths, replicate.for_keys(config, owners), replace)
        for i, code in zip(owners, outcomes, strict=True):
            results[i] = results[i] or code

    def _find_superseded(self, forms: dict[int, Form], results: list[int]) -> dict[int, Superseded]:
        """Returns what the keys hold in other forms than the given ones. It enters the error of a failed lookup in results."""
        signs = {i: form.signs() for i, form in forms.items()}
        names = list(dict.fromkeys(name for own in signs.values() for name in own))
        probes = dict(zip(names, self.batch_probe_key(names), strict=True))
        found = {name for name, code in probes.items() if code == 1}
        wanted = list(found.intersection(name for form in forms.values() for name in form.records))
        records = dict(zip(wanted, self.get_batch(wanted), strict=True)) if wanted else {}
        stale = {}
        for i, form in forms.items():
            results[i] = _first_error([probes[name] for name in signs[i]])
            if not results[i] and not found.isdisjoint(signs[i]):
                old = form.superseded(found, records, lambda names: 1 in self.batch_probe_key(names))
                if old.keys or old.pattern:
                    stale[i] = old
        return stale

    def _remove_superseded(self, old: Superseded) -> int:
        code = self.remove_by_regex(old.pattern, force=True) if old.pattern else 0
        return code if code < 0 else _first_error(self.batch_remove(old.keys, force=True))

    def _put_parallel(
        self, keys: Names, values: Any, sizes: Row | None, parallelisms: Any, writers: Any, config: Config, replace: bool
    ) -> list[int]:
        parallelisms, writers = _or_each(parallelisms, keys), _or_each(writers, keys)
        if not codes.same_lengths(keys=keys, parallelisms=parallelisms, writer_partitions=writers):
            return [INVALID_PARAMS] * len(keys)
        split = functools.partial(shards.split_parallel, all_ranks=sizes is not None)
        splits = [functools.partial(split, parallelism=p, writer=w) for p, w in zip(parallelisms, writers, strict=True)]
        return self._put_tensors(keys, values, splits, config, replace, sizes)

    def _get_stored(self, keys: Names, buffers: Sequence[Buffer] | None = None) -> list[Stored | None]:
        if buffers is None:
            return list(map(_parsed, keys, self.batch_get_buffer(keys)))
        sizes = self.batch_get_into(keys, [address for address, _ in buffers], [size for _, size in buffers])
        return [_parsed(key, address, n) if n > 0 else None for key, (address, _), n in zip(keys, buffers, sizes, strict=True)]

    def _get_parallel(self, key: str, target: Any, buffer: Buffer | None) -> Tensor | None:
        """Returns the object that is stored for the target if there is one, and otherwise assembles the target from shards."""
        target = layout.ReadTarget() if target is None else target
        try:
            if not isinstance(target, layout.ReadTarget):
                raise ValueError(f"expected a ReadTarget, got {type(target).__name__}")
            axes = [] if target.parallelism is None else layout.check_axes(target.parallelism)
            if target.mode == ("as_stored" if axes else "shard"):
                raise ValueError("the mode shard needs a parallelism, and as_stored has none")
            whole, tp = target.mode == "full", layout.tp_of(axes)
            if not (whole and axes):
                (stored,) = self._get_stored([layout.shard_key(key, axes)], buffer and [buffer])
                if stored is not None and (not axes or layout.tp_of(stored.header.axes) == (tp and layout.Axis(*tp[:4]))):
                    return stored.tensor
            if target.mode == "as_stored" or axes and tp is None:
                return None
            allocate = shards.allocate_new if buffer is None else shards.allocate_at(*buffer)
            return shards.assemble(key, axes, whole, self.batch_get_buffer, allocate)
        except ValueError as err:
            codes.failed(f"cannot read {key!r}: {err}")
            return None

    # ---- gets ----

    def get_tensor(self, key: str) -> Tensor | None:
        return self.batch_get_tensor([key])[0]

    def batch_get_tensor(self, keys: Names) -> list[Tensor | None]:
        return [stored and stored.tensor for stored in self._get_stored(keys)]

    def get_tensor_into(self, key: str, buffer_ptr: int, size: int) -> Tensor | None:
        """Returns a view of the buffer."""
        return self.batch_get_tensor_into([key], [buffer_ptr], [size])[0]

    def batch_get_tensor_into(self, keys: Names, buffer_ptrs: Row, sizes: Row) -> list[Any]:
        """As in Mooncake, lists of unequal lengths give -600 for each key."""
        if not codes.same_lengths(keys=keys, buffer_ptrs=buffer_ptrs, sizes=sizes):
            return [INVALID_PARAMS] * len(keys)
        return [stored and stored.tensor for stored in self._get_stored(keys, list(zip(buffer_ptrs, sizes, strict=True)))]

    def get_tensor_into_cuda(self, key: str, tensor: Tensor) -> int:
        """Reads a stored tensor into a CUDA tensor of its type and shape. It has not run on a GPU."""
        if not getattr(tensor, "is_cuda", False):
            return codes.failed(f"the target for {key!r} is not a CUDA tensor")
        head = new_handle(layout.HEADER_SIZE)
        if (size := self.get_size(key)) < 0:
            return size
        try:
            if size >= len(head) and (code := self._get_ranges([key], [head.ptr()], [0], [len(head)])[0]) < 0:
                return code
            shards.check_target(layout.Header.decode(head, size), tensor)
            dense = tensor.detach().contiguous()
            shards.await_streams([dense])
            if (size := self.batch_get_into_multi_buffers([key], [[head.ptr(), dense.data_ptr()]], [[len(head), dense.nbytes]])[0]) < 0:
                return size
            shards.check_target(layout.Header.decode(head, size), tensor)  # it may have been replaced
        except ValueError as err:
            return codes.failed(f"cannot read {key!r}: {err}")
        if not tensor.is_contiguous():
            tensor.detach().copy_(dense)
        return 0

    def batch_get_tensor_into_cuda(self, keys: Names, tensors_list: Sequence[Tensor]) -> list[int]:
        if not codes.same_lengths(keys=keys, tensors=tensors_list):
            return [INVALID_PARAMS] * len(keys)
        return list(map(self.get_tensor_into_cuda, keys, tensors_list))

    def get_tensor_with_tp(self, key: str, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0) -> Tensor | None:
        """Returns the shard that put_tensor_with_tp has stored for a rank."""
        return self.get_tensor(_tp_key(key, tp_rank, tp_size))

    def batch_get_tensor_with_tp(self, base_keys: Names, tp_rank: int = 0, tp_size: int = 1) -> list[Tensor | None]:
        return self.batch_get_tensor([_tp_key(key, tp_rank, tp_size) for key in base_keys])

    def get_tensor_with_tp_into(
        self, key: str, buffer_ptr: int, size: int, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> Tensor | None:
        return self.get_tensor_into(_tp_key(key, tp_rank, tp_size), buffer_ptr, size)

    def batch_get_tensor_with_tp_into(
        self, base_keys: Names, buffer_ptrs: Row, sizes: Row, tp_rank: int = 0, tp_size: int = 1
    ) -> list[Any]:
        return self.batch_get_tensor_into([_tp_key(key, tp_rank, tp_size) for key in base_keys], buffer_ptrs, sizes)

    def get_tensor_with_parallelism(self, key: str, target: Any = None) -> Tensor | None:
        """Returns what a ReadTarget asks for. Its tp size and split_dim may differ from those of the writers."""
        return self._get_parallel(key, target, None)

    def get_tensor_with_parallelism_into(self, key: str, buffer_ptr: int, size: int, target: Any = None) -> Tensor | None:
        return self._get_parallel(key, target, (buffer_ptr, size))

    def batch_get_tensor_with_parallelism(self, keys: Names, targets: Any = None) -> list[Tensor | None]:
        if targets is None:
            return self.batch_get_tensor(keys)
        if not codes.same_lengths(keys=keys, targets=targets):
            return [None] * len(keys)
        return list(map(self.get_tensor_with_parallelism, keys, targets))

    def batch_get_tensor_with_parallelism_into(self, keys: Names, buffer_ptrs: Row, sizes: Row, targets: Any = None) -> list[Tensor | None]:
        if not codes.same_lengths(keys=keys, buffer_ptrs=buffer_ptrs, sizes=sizes, targets=_or_each(targets, keys)):
            return [None] * len(keys)
        return list(map(self.get_tensor_with_parallelism_into, keys, buffer_ptrs, sizes, _or_each(targets, keys)))

    # ---- safetensors ----

    def save_tensor_to_safetensor(self, key: str, file_name: Any = None) -> int:
        """Writes a file with the one tensor of a key. As in Mooncake, the default file name is the key."""
        if (tensor := self.get_tensor(key)) is None:
            return codes.failed(f"{key!r} has no tensor", codes.FILE_NOT_FOUND)
        try:
            from safetensors.torch import save_file

            save_file({key: tensor.clone()}, key if file_name is None else file_name)
        except Exception as err:  # safetensors has an error class of its own, and may be missing
            return codes.failed(f"cannot save {key!r} to {file_name or key!r}: {err}")
        return 0

    def load_tensor_from_safetensor(self, key: str | None = None, file_name: str | None = None) -> Tensor | None:
        """Stores and returns the file's tensor that is named key, or else its first one. The default key is the file name."""
        if file_name is None:
            raise TypeError("load_tensor_from_safetensor() needs the argument file_name")
        try:
            from safetensors import safe_open

            with safe_open(file_name, "pt") as file:  # type: ignore[no-untyped-call,unused-ignore]
                names = file.keys()
                if key is not None and key not in names:
                    codes.log.warning("mooncake.store: %s has no tensor %r; loading its first one", file_name, key)
                tensor = file.get_tensor(key if key in names else names[0])
        except Exception as err:
            codes.failed(f"cannot load a tensor from {file_name!r}: {err}")
            return None
        return None if self.put_tensor(str(file_name) if key is None else key, tensor) else tensor

    # ---- puts: pub takes a config, upsert replaces, with_tp stores the shards of all ranks, from takes a buffer ----

    def put_tensor(self, key: str, tensor: Tensor) -> int:
        return self._put_tensors([key], [tensor], _whole, None, False)[0]

    def batch_put_tensor(self, keys: Names, tensors_list: Sequence[Tensor]) -> list[int]:
        return self._put_tensors(keys, tensors_list, _whole, None, False)

    def pub_tensor(self, key: str, tensor: Tensor, config: Config = None) -> int:
        return self._put_tensors([key], [tensor], _whole, config, False)[0]

    def batch_pub_tensor(self, keys: Names, tensors_list: Sequence[Tensor], config: Config = None) -> list[int]:
        return self._put_tensors(keys, tensors_list, _whole, config, False)

    def upsert_tensor(self, key: str, tensor: Tensor) -> int:
        return self._put_tensors([key], [tensor], _whole, None, True)[0]

    def batch_upsert_tensor(self, keys: Names, tensors_list: Sequence[Tensor]) -> list[int]:
        return self._put_tensors(keys, tensors_list, _whole, None, True)

    def upsert_pub_tensor(self, key: str, tensor: Tensor, config: Config = None) -> int:
        return self._put_tensors([key], [tensor], _whole, config, True)[0]

    def batch_upsert_pub_tensor(self, keys: Names, tensors_list: Sequence[Tensor], config: Config = None) -> list[int]:
        return self._put_tensors(keys, tensors_list, _whole, config, True)

    def put_tensor_from(self, key: str, buffer_ptr: int, size: int) -> int:
        return self._put_tensors([key], [buffer_ptr], _whole, None, False, [size])[0]

    def batch_put_tensor_from(self, keys: Names, buffer_ptrs: Row, sizes: Row) -> list[int]:
        return self._put_tensors(keys, buffer_ptrs, _whole, None, False, sizes)

    def upsert_tensor_from(self, key: str, buffer_ptr: int, size: int) -> int:
        return self._put_tensors([key], [buffer_ptr], _whole, None, True, [size])[0]

    def batch_upsert_tensor_from(self, keys: Names, buffer_ptrs: Row, sizes: Row) -> list[int]:
        return self._put_tensors(keys, buffer_ptrs, _whole, None, True, sizes)

    def put_tensor_with_tp(self, key: str, tensor: Tensor, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0) -> int:
        return self._put_tensors([key], [tensor], _by_tp(tp_size, split_dim), None, False)[0]

    def batch_put_tensor_with_tp(
        self, base_keys: Names, tensors_list: Sequence[Tensor], tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> list[int]:
        return self._put_tensors(base_keys, tensors_list, _by_tp(tp_size, split_dim), None, False)

    def pub_tensor_with_tp(
        self, key: str, tensor: Tensor, config: Config = None, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> int:
        return self._put_tensors([key], [tensor], _by_tp(tp_size, split_dim), config, False)[0]

    def batch_pub_tensor_with_tp(
        self,
        base_keys: Names,
        tensors_list: Sequence[Tensor],
        config: Config = None,
        tp_rank: int = 0,
        tp_size: int = 1,
        split_dim: int = 0,
    ) -> list[int]:
        return self._put_tensors(base_keys, tensors_list, _by_tp(tp_size, split_dim), config, False)

    def put_tensor_with_tp_from(self, key: str, buffer_ptr: int, size: int, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0) -> int:
        return self._put_tensors([key], [buffer_ptr], _by_tp(tp_size, split_dim), None, False, [size])[0]

    def batch_put_tensor_with_tp_from(
        self, base_keys: Names, buffer_ptrs: Row, sizes: Row, tp_rank: int = 0, tp_size: int = 1, split_dim: int = 0
    ) -> list[int]:
        return self._put_tensors(base_keys, buffer_ptrs, _by_tp(tp_size, split_dim), None, False, sizes)

    def put_tensor_with_parallelism(
        self, key: str, tensor: Tensor, parallelism: Any = None, config: Config = None, writer_partition: Any = None
    ) -> int:
        return self._put_parallel([key], [tensor], None, [parallelism], [writer_partition], config, False)[0]

    def batch_put_tensor_with_parallelism(
        self, keys: Names, tensors_list: Sequence[Tensor], parallelisms: Any = None, config: Config = None, writer_partitions: Any = None
    ) -> list[int]:
        return self._put_parallel(keys, tensors_list, None, parallelisms, writer_partitions, config, False)

    def put_tensor_with_parallelism_from(
        self, key: str, buffer_ptr: int, size: int, parallelism: Any = None, config: Config = None, writer_partition: Any = None
    ) -> int:
        return self._put_parallel([key], [buffer_ptr], [size], [parallelism], [writer_partition], config, False)[0]

    def batch_put_tensor_with_parallelism_from(
        self, keys: Names, buffer_ptrs: Row, sizes: Row, parallelisms: Any = None, config: Config = None, writer_partitions: Any = None
    ) -> list[int]:
        return self._put_parallel(keys, buffer_ptrs, sizes, parallelisms, writer_partitions, config, False)

    def upsert_tensor_with_parallelism(
        self, key: str, tensor: Tensor, parallelism: Any = None, config: Config = None, writer_partition: Any = None
    ) -> int:
        return self._put_parallel([key], [tensor], None, [parallelism], [writer_partition], config, True)[0]

    def batch_upsert_tensor_with_parallelism(
        self, keys: Names, tensors_list: Sequence[Tensor], parallelisms: Any = None, config: Config = None, writer_partitions: Any = None
    ) -> list[int]:
        return self._put_parallel(keys, tensors_list, None, parallelisms, writer_partitions, config, True)

    def upsert_tensor_with_parallelism_from(
        self, key: str, buffer_ptr: int, size: int, parallelism: Any = None, config: Config = None, writer_partition: Any = None
    ) -> int:
        return self._put_parallel([key], [buffer_ptr], [size], [parallelism], [writer_partition], config, True)[0]

    def batch_upsert_tensor_with_parallelism_from(
        self, keys: Names, buffer_ptrs: Row, sizes: Row, parallelisms: Any = None, config: Config = None, writer_partitions: Any = None
    ) -> list[int]:
        return self._put_parallel(keys, buffer_ptrs, sizes, parallelisms, writer_partitions, config, True)
